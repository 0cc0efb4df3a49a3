"""Runs the commands of docs/kubernetes-past.md as they are printed, except for the time and the flag for encryption."""

import base64
import os
import re
import subprocess
import textwrap
import time
from pathlib import Path

from control_plane import START_SECONDS_MAX, ControlPlane, wait_for
from objects import NAME, NAMESPACES, SECRETS

PAGE = Path(__file__).resolve().parents[2] / "docs/kubernetes-past.md"
EXAMPLE_TIME = "2026-12-23 10:15:30"
ENCRYPTION_FLAG = "--encryption-provider-config"
PASSWORD = b"of an earlier moment"
# An archive beside upstream etcd knows the time of a change only roughly.
MARGIN_SECONDS = 3


def block(name: str) -> str:
    found = re.search(rf"<!-- past {name} -->\s*```sh\n(.*?) *```\s*<!-- end -->", PAGE.read_text(), re.DOTALL)
    assert found, f"{PAGE.name} has no block 'past {name}'"
    return textwrap.dedent(found[1])


def replace(text: str, old: str, new: str) -> str:
    assert text.count(old) == 1, f"{PAGE.name} must have {old!r} once in: {text}"
    return text.replace(old, new)


def archive_deletion(plane: ControlPlane, archive: Path) -> str:
    """Returns a time at which the secret existed."""
    flags = [f"--endpoints={plane.endpoint}", "snapshot", "archive", str(archive), "--wal-dir=data/member/wal"]
    plane.start(plane.programs.etcdctl, *flags)
    wait_for("the first snapshot", lambda: any(archive.rglob("*.db")), START_SECONDS_MAX)
    plane.api.call("POST", NAMESPACES, {"metadata": {"name": NAME}})
    plane.api.call("POST", SECRETS, {"metadata": {"name": "db"}, "stringData": {"password": PASSWORD.decode()}})
    time.sleep(MARGIN_SECONDS)
    moment = time.strftime("%Y-%m-%d %H:%M:%S")
    time.sleep(MARGIN_SECONDS)
    plane.api.call("DELETE", f"{SECRETS}/db")
    log = [str(plane.programs.etcdctl.with_name("etcdutl")), "log", f"--from={archive}", f"--key=/registry/secrets/{NAME}/db"]
    wait_for("the archiver", lambda: b"delete" in subprocess.run(log, capture_output=True, timeout=60, check=False).stdout, 60)
    return moment


def run(plane: ControlPlane) -> list[str]:
    """Returns what is wrong."""
    print(f"guide: {PAGE.name}", flush=True)
    assert ENCRYPTION_FLAG in PAGE.read_text(), f"{PAGE.name} does not name {ENCRYPTION_FLAG}"
    plane.start_api_server("/registry", "secrets")
    archive, scratch, home = (plane.directory / it for it in ["archive", "scratch", "home"])
    scratch.mkdir()
    home.mkdir()
    moment = archive_deletion(plane, archive)
    encryption = f"{ENCRYPTION_FLAG}={plane.directory}/encryption.json"
    # The shell that the guide starts reads the following lines from the same pipe, as it would from a terminal.
    typed = [
        "set -e",
        replace(block("restore"), EXAMPLE_TIME, moment),
        block("shell"),
        "set -e",
        replace(block("servers"), "--etcd-servers", f"{encryption} --etcd-servers"),
        block("kubectl"),
        'echo "mode $(stat -c %a .)"; echo "network $(readlink /proc/self/ns/net)"',
        "exit",
        block("cleanup"),
    ]
    path = os.pathsep.join([str(plane.programs.etcdctl.parent), str(plane.programs.kubernetes), os.environ["PATH"]])
    environment = {"PATH": path, "HOME": str(home), "TMPDIR": str(scratch), "ETCD_BACKUP_TO": str(archive)}
    environment |= {it: os.environ[it] for it in ["TZ"] if it in os.environ}
    with (plane.directory / "guide.log").open("w+b") as log:
        status = subprocess.run(
            ["bash"], input="\n".join(typed).encode(), cwd=home, env=environment, stdout=log, stderr=log, timeout=300, check=False
        ).returncode
        log.seek(0)
        output = log.read().decode()
    assert status == 0, f"the commands have failed with exit status {status}"
    networks = {it.readlink() for it in Path("/proc").glob("[0-9]*/ns/net") if it.exists()}
    expectations = {
        "kubectl does not show the deleted secret": base64.b64encode(PASSWORD).decode() in output,
        "other users can open the copy": "mode 700\n" in output,
        "the copy shares the cluster's network": f"network {Path('/proc/self/ns/net').readlink()}\n" not in output,
        "a server of the copy still runs": len(networks) == 1,
        "files are left": not any(scratch.iterdir()) and not any(home.iterdir()),
        "the secret is back in the cluster": plane.api.status(f"{SECRETS}/db") == 404,
    }
    faults = [fault for fault, holds in expectations.items() if not holds]
    return [*faults, output] if faults else []
