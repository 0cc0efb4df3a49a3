"""Kubernetes' API server, the program that the variable KUBE_APISERVER names, with its objects in etcd."""

import base64
import json
import os
import pathlib
import secrets
import socket
import ssl
import subprocess
import tempfile
import time
import unittest
import urllib.error
import urllib.parse
import urllib.request

START_DURATION_MAX = 90  # seconds
CALL_DURATION_MAX = 20  # seconds
LOG_LINES_SHOWN = 10


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def is_in_etcd(key):
    request = json.dumps({"key": base64.b64encode(key.encode()).decode()}).encode()
    with urllib.request.urlopen(f"{os.environ['ETCD_DIRECT_URL']}/v3/kv/range", request, CALL_DURATION_MAX) as response:
        return "kvs" in json.load(response)


class ApiServer:
    def __init__(self, directory, etcd_options=None):
        port, key, tokens = free_port(), directory / "service-accounts.key", directory / "tokens.csv"
        self.url = f"https://127.0.0.1:{port}"
        self.token = secrets.token_hex()
        self.certificate = directory / "apiserver.crt"
        self.log = directory / "log"
        tokens.write_text(f"{self.token},admin,admin,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        endpoints = [f"http://{address}" for address in os.environ["ETCD_ADDRESSES"].split(",")]
        command = [
            os.environ["KUBE_APISERVER"],
            *(etcd_options or [f"--etcd-servers={','.join(endpoints)}"]),
            "--bind-address=127.0.0.1",
            f"--secure-port={port}",
            "--advertise-address=127.0.0.1",
            # The reconciler refuses to publish a loopback address.
            "--endpoint-reconciler-type=none",
            f"--cert-dir={directory}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--service-account-issuer={self.url}",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        ]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def wait_until_ready(self):
        deadline = time.monotonic() + START_DURATION_MAX
        while self.process.poll() is None and time.monotonic() < deadline:
            try:
                return self.open("GET", "/readyz").close()
            except OSError:
                time.sleep(0.5)
        lines = self.log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
        raise AssertionError("\n    ".join(["The API server does not become ready:", *lines]))

    def stop(self):
        self.process.kill()
        self.process.wait()

    def open(self, method, path, body=None, **query):
        request = urllib.request.Request(
            f"{self.url}{path}?{urllib.parse.urlencode(query)}",
            json.dumps(body).encode() if body else None,
            {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"},
            method=method,
        )
        context = ssl.create_default_context(cafile=self.certificate)
        return urllib.request.urlopen(request, timeout=CALL_DURATION_MAX, context=context)

    def call(self, method, path, body=None, **query):
        with self.open(method, path, body, **query) as response:
            return json.load(response)


class Kubernetes(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        directory = tempfile.TemporaryDirectory(prefix="etcd-kubernetes-")
        cls.addClassCleanup(directory.cleanup)
        cls.api = ApiServer(pathlib.Path(directory.name))
        cls.addClassCleanup(cls.api.stop)
        cls.api.wait_until_ready()

    def config_maps(self, namespace):
        """Creates a namespace, and returns the path of its config maps."""
        self.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        return f"/api/v1/namespaces/{namespace}/configmaps"

    def create(self, path, name):
        return self.api.call("POST", path, {"metadata": {"name": name}, "data": {"color": "red"}})

    def assert_refused(self, status, *call):
        with self.assertRaises(urllib.error.HTTPError) as refused:
            self.api.call(*call)
        self.assertEqual(refused.exception.code, status)

    def test_create_update_and_delete(self):
        path = self.config_maps("objects")
        created = self.create(path, "paint")
        self.assertTrue(is_in_etcd("/registry/configmaps/objects/paint"))
        self.assertEqual(self.api.call("GET", f"{path}/paint"), created)
        self.assert_refused(409, "POST", path, {"metadata": {"name": "paint"}})
        self.api.call("PUT", f"{path}/paint", created | {"data": {"color": "blue"}})
        self.assert_refused(409, "PUT", f"{path}/paint", created | {"data": {"color": "stale"}})
        self.assertEqual(self.api.call("GET", f"{path}/paint")["data"], {"color": "blue"})
        self.api.call("DELETE", f"{path}/paint")
        self.assert_refused(404, "GET", f"{path}/paint")
        self.assertFalse(is_in_etcd("/registry/configmaps/objects/paint"))

    def test_the_pages_of_a_list_show_one_revision(self):
        path = self.config_maps("pages")
        for name in "abcde":
            self.create(path, name)
        first = self.api.call("GET", path, limit=3)
        self.api.call("DELETE", f"{path}/e")
        second = self.api.call("GET", path, limit=3, **{"continue": first["metadata"]["continue"]})
        pages = [first, second, self.api.call("GET", path)]
        names = ["".join(item["metadata"]["name"] for item in page["items"]) for page in pages]
        self.assertEqual(names, ["abc", "de", "abcd"])

    def test_watch(self):
        path = self.config_maps("watched")
        version = self.api.call("GET", path)["metadata"]["resourceVersion"]
        with self.api.open("GET", path, watch="true", resourceVersion=version) as watch:
            created = self.create(path, "paint")
            self.api.call("PUT", f"{path}/paint", created | {"data": {"color": "blue"}})
            self.api.call("DELETE", f"{path}/paint")
            events = [json.loads(watch.readline()) for _ in range(3)]
        seen = [(event["type"], event["object"]["data"]["color"]) for event in events]
        self.assertEqual(seen, [("ADDED", "red"), ("MODIFIED", "blue"), ("DELETED", "blue")])


if __name__ == "__main__":
    unittest.main(verbosity=2)
