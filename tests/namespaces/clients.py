"""The clients of the API server that a restore cannot hold back: an operator and a slow watcher."""

import contextlib
import http.client
import json
import socket
import ssl
import threading
import time

from control_plane import DISCONNECTED, Api, ControlPlane
from objects import DATABASES, LISTED, database_dependents

POLL_SECONDS = 0.1
BUSY_SECONDS = 3


class Operator:
    """Creates whatever a database lacks. So it replaces a dependent that comes back later than its owner."""

    def __init__(self, plane: ControlPlane) -> None:
        self.api, self.stopping = Api(plane), threading.Event()
        self.thread = threading.Thread(target=self.operate)
        self.thread.start()
        plane.stack.callback(self.thread.join)
        plane.stack.callback(self.stopping.set)

    def operate(self) -> None:
        while not self.stopping.wait(POLL_SECONDS):
            with contextlib.suppress(AssertionError, *DISCONNECTED):
                self.reconcile()

    def reconcile(self) -> None:
        for database in self.api.items(DATABASES):
            for path, dependent in database_dependents(database).items():
                if "deletionTimestamp" in database or self.api.status(f"{path}/{database['name']}") != 404:
                    continue
                # The dependent may be missing because the database has been deleted since the list.
                if "deletionTimestamp" not in self.api.call("GET", f"{DATABASES}/{database['name']}")["metadata"]:
                    self.api.request("POST", path, dependent)


class Watcher:
    """Follows every collection as an informer does: it lists once, and resumes each watch after the last version it has seen.

    The API server ends the watch of a client that is busy. That client then misses the other changes of the same revision.
    """

    def __init__(self, plane: ControlPlane) -> None:
        self.plane, self.stopping = plane, threading.Event()
        self.context = ssl.create_default_context(cafile=plane.directory / "apiserver.crt")
        self.uids: dict[str, dict[str, str]] = {it: {} for it in LISTED}
        self.busy: set[str] = set()
        self.resumed: list[str] = []
        plane.stack.callback(self.stopping.set)
        for path in LISTED:
            # A read ends only with the API server.
            threading.Thread(target=self.follow, args=[path], daemon=True).start()

    def become_busy(self) -> None:
        """Stops reading each collection for a while after its next new object."""
        self.busy, self.resumed = set(LISTED), []

    def known(self) -> dict[str, str]:
        """The UIDs by path."""
        return {f"{path}/{name}": uid for path in LISTED for name, uid in self.uids[path].copy().items()}

    def get(self, path: str) -> http.client.HTTPResponse:
        with socket.socket() as plain:
            # The segments and buffers of a network link. Those of the loopback device would hold megabytes of events.
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16384)
            plain.connect(("127.0.0.1", self.plane.port))
            connection = http.client.HTTPConnection("127.0.0.1", self.plane.port)
            connection.sock = self.context.wrap_socket(plain, server_hostname="127.0.0.1")
        connection.request("GET", path, headers={"Authorization": f"Bearer {self.plane.token}", "Connection": "close"})
        return connection.getresponse()

    def follow(self, path: str) -> None:
        version = None
        while not self.stopping.wait(POLL_SECONDS if version else 1):
            with contextlib.suppress(*DISCONNECTED):
                version = self.watch(path, version) if version else self.load(path)

    def load(self, path: str) -> str | None:
        with self.get(path) as response:
            if response.status != 200:
                return None
            listed = json.load(response)
        self.uids[path] = {it["metadata"]["name"]: it["metadata"]["uid"] for it in listed["items"]}
        return listed["metadata"]["resourceVersion"]

    def watch(self, path: str, version: str) -> str | None:
        """Returns the version to resume after, or nothing if the API server demands a new list."""
        with self.get(f"{path}?watch=1&resourceVersion={version}") as response, contextlib.suppress(*DISCONNECTED):
            if response.status != 200:
                return None
            for event in (json.loads(it) for it in response if it.endswith(b"\n")):
                if event["type"] == "ERROR":
                    return None
                metadata = event["object"]["metadata"]
                version = metadata["resourceVersion"]
                if event["type"] == "DELETED":
                    self.uids[path].pop(metadata["name"], None)
                else:
                    self.uids[path][metadata["name"]] = metadata["uid"]
                if event["type"] == "ADDED" and path in self.busy:
                    self.busy.remove(path)
                    time.sleep(BUSY_SECONDS)
        self.resumed.append(path)
        return version
