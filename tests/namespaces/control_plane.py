"""One member, an API server and supervised controller managers, without nodes."""

import base64
import contextlib
import http.client
import json
import secrets
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

type Json = dict[str, Any]

WAIT_SECONDS_MAX = 900
START_SECONDS_MAX = 180
# What a client of the API server must expect when a connection breaks.
DISCONNECTED = (OSError, http.client.HTTPException)


@dataclass(frozen=True)
class Programs:
    etcd: Path
    etcdctl: Path
    kubernetes: Path


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def becomes_true(condition: Callable[[], object], seconds: int) -> bool:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(*DISCONNECTED):
            if condition():
                return True
        time.sleep(0.5)
    return False


def wait_for(what: str, condition: Callable[[], object], seconds: int = WAIT_SECONDS_MAX) -> None:
    if not becomes_true(condition, seconds):
        raise TimeoutError(f"waited {seconds} s for {what}")


class Api:
    """A client of the API server, for one thread."""

    def __init__(self, plane: ControlPlane) -> None:
        self.port, self.token, self.certificate = plane.port, plane.token, plane.directory / "apiserver.crt"
        self.connection: http.client.HTTPSConnection | None = None
        self.used_at = 0.0

    def request(self, method: str, path: str, body: Json | None = None, *, is_list: bool = False) -> tuple[int, bytes]:
        """Returns only metadata, where the resource supports that."""
        connection, self.connection = self.connection, None
        # The API server closes idle connections.
        if not connection or time.monotonic() - self.used_at > 30:
            context = ssl.create_default_context(cafile=self.certificate)
            connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=120, context=context)
        kind = "PartialObjectMetadataList" if is_list else "PartialObjectMetadata"
        headers = {
            "Authorization": f"Bearer {self.token}",
            "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
            "Accept": f"application/json;as={kind};g=meta.k8s.io;v=v1,application/json",
        }
        connection.request(method, path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        content = response.read()
        self.connection, self.used_at = connection, time.monotonic()
        return response.status, content

    def status(self, path: str) -> int:
        return self.request("GET", path)[0]

    def serves(self, collection: str) -> bool:
        return self.request("GET", collection, is_list=True)[0] == 200

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        status, content = self.request(method, path, body)
        assert status < 300, f"{method} {path}: {content[:500]!r}"
        return json.loads(content)

    def items(self, path: str) -> list[Json]:
        """The metadata of a collection's objects. One whose definition is gone has none."""
        for _ in range(30):
            status, content = self.request("GET", path, is_list=True)
            # The cache of a new custom resource is not ready at once.
            if status != 429:
                break
            time.sleep(1)
        if status == 404:
            return []
        assert status == 200, f"GET {path}: {content[:500]!r}"
        return [it["metadata"] for it in json.loads(content)["items"] or []]


class Supervisor:
    """Starts a program again whenever it exits, as a kubelet does."""

    def __init__(self, start: Callable[[], subprocess.Popen[bytes]]) -> None:
        self.restarts = 0
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.supervise, args=[start])
        self.thread.start()

    def supervise(self, start: Callable[[], subprocess.Popen[bytes]]) -> None:
        process = start()
        while not self.stopping.wait(1):
            if process.poll() is not None:
                process = start()
                self.restarts += 1
        process.kill()
        process.wait()

    def stop(self) -> None:
        self.stopping.set()
        self.thread.join()


class ControlPlane:
    """`stack` stops the programs."""

    def __init__(self, programs: Programs, directory: Path, stack: contextlib.ExitStack) -> None:
        self.programs, self.directory, self.stack = programs, directory, stack
        self.port, self.token = free_port(), secrets.token_hex()
        self.endpoint = f"http://127.0.0.1:{free_port()}"
        self.api = Api(self)
        self.controllers: list[Supervisor] = []
        subprocess.run(["openssl", "genrsa", "-out", directory / "accounts.key", "2048"], check=True, capture_output=True)
        (directory / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        peer = f"http://127.0.0.1:{free_port()}"
        self.start(
            programs.etcd,
            "--data-dir=data",
            f"--listen-client-urls={self.endpoint}",
            f"--advertise-client-urls={self.endpoint}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
        )

    def spawn(self, name: str, program: Path, *flags: str) -> subprocess.Popen[bytes]:
        with (self.directory / f"{name}.log").open("ab") as log:
            return subprocess.Popen([program, *flags], cwd=self.directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def start(self, program: Path, *flags: str) -> None:
        process = self.spawn(program.name, program, *flags)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)

    def start_api_server(self, prefix: str, encrypted: str | None) -> None:
        key = {"name": "one", "secret": base64.b64encode(secrets.token_bytes(32)).decode()}
        encryption = {
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{"resources": [encrypted], "providers": [{"aesgcm": {"keys": [key]}}]}],
        }
        (self.directory / "encryption.json").write_text(json.dumps(encryption))
        self.start(
            self.programs.kubernetes / "kube-apiserver",
            f"--etcd-servers={self.endpoint}",
            f"--etcd-prefix={prefix}",
            # The cluster's history is the source of the restore.
            "--etcd-compaction-interval=0",
            "--bind-address=127.0.0.1",
            f"--secure-port={self.port}",
            "--advertise-address=127.0.0.1",
            # The reconciler refuses to publish a loopback address.
            "--endpoint-reconciler-type=none",
            "--cert-dir=.",
            "--token-auth-file=tokens.csv",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--service-account-issuer=test",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            *(["--encryption-provider-config=encryption.json"] if encrypted else []),
        )
        wait_for("the API server", lambda: self.api.status("/readyz") == 200, START_SECONDS_MAX)

    def start_controllers(self, has_election: bool) -> None:
        """Starts two controller managers that elect a leader, or a single one that does not."""
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": "apiserver.crt"}
        kubeconfig = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
        }
        (self.directory / "kubeconfig").write_text(json.dumps(kubeconfig))
        program = self.programs.kubernetes / "kube-controller-manager"
        flags = [
            "--kubeconfig=kubeconfig",
            f"--leader-elect={json.dumps(has_election)}",
            "--secure-port=0",
            "--service-account-private-key-file=accounts.key",
            "--root-ca-file=apiserver.crt",
            # At the default of 20, the garbage collector takes minutes to delete a few hundred objects.
            "--kube-api-qps=200",
            "--kube-api-burst=200",
        ]
        for number in range(2 if has_election else 1):
            supervisor = Supervisor(partial(self.spawn, f"{program.name}-{number}", program, *flags))
            self.controllers.append(supervisor)
            self.stack.callback(supervisor.stop)

    def stop_controllers(self) -> None:
        for supervisor in self.controllers:
            supervisor.stop()

    def etcdctl(self, *arguments: str) -> subprocess.CompletedProcess[bytes]:
        command = [str(self.programs.etcdctl), f"--endpoints={self.endpoint}", "--command-timeout=60s", *arguments]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=WAIT_SECONDS_MAX, check=False)

    def output(self, *arguments: str) -> bytes:
        result = self.etcdctl(*arguments)
        assert result.returncode == 0, f"etcdctl {' '.join(arguments)}: {result.stderr.decode().strip()}"
        return result.stdout

    def revision(self) -> int:
        return json.loads(self.output("get", "none", "-w", "json"))["header"]["revision"]

    def keys(self, prefix: str) -> set[str]:
        """Leaves out events, which come and go by themselves."""
        keys = self.output("get", "--prefix", "--keys-only", f"{prefix}/").decode().split()
        return {it for it in keys if not it.startswith(f"{prefix}/events/")}
