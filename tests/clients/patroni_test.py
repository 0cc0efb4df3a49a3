"""Two PostgreSQL servers, of which Patroni makes one the leader and the other its replica, by a key in etcd.

The leader is killed, as if its machine had failed; the other one must take over when the leader's lease ends.
"""

import glob
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import time
import unittest
import urllib.error
import urllib.parse
import urllib.request

import psycopg

TTL = 20  # seconds, the shortest that Patroni allows
LOOP_WAIT = 10  # seconds between two refreshes of the lease
PROMOTION_DURATION_MAX = 5  # seconds
START_DURATION_MAX = 60  # seconds

PROGRAMS = pathlib.Path(sys.executable).parent
# Debian keeps the server's programs out of the path.
POSTGRESQL = max(glob.glob("/usr/lib/postgresql/*/bin"), default="")


def not_as_root(*command):
    """PostgreSQL refuses to run as root. In a user namespace, root is called nobody and can still use its files."""
    if os.geteuid() != 0:
        return command
    return ["unshare", "--user", "--map-user=65534", "--map-group=65534", "--", *command]


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


class Node:
    """Patroni and its PostgreSQL server."""

    def __init__(self, name, directory, etcd=None):
        self.name = name
        self.data = directory / name
        self.log = directory / f"{name}.log"
        self.configuration = directory / f"{name}.yml"
        self.api = f"127.0.0.1:{free_port()}"
        self.port = free_port()
        self.process = None
        etcd = etcd or {"hosts": urllib.parse.urlsplit(os.environ["ETCD_URL"]).netloc}
        if "ETCD_USER" in os.environ:
            etcd |= {"username": os.environ["ETCD_USER"], "password": os.environ["ETCD_PASSWORD"]}
        address = f"127.0.0.1:{self.port}"
        configuration = {
            "scope": "accounts",
            "name": name,
            "etcd3": etcd,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {
                "dcs": {"ttl": TTL, "loop_wait": LOOP_WAIT, "retry_timeout": 5, "postgresql": {"use_pg_rewind": True}},
                "initdb": ["data-checksums", {"encoding": "UTF8"}, {"locale": "C"}],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.data),
                "bin_dir": POSTGRESQL,
                "pgpass": str(directory / f"{name}.pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": ["local all all trust", "host all,replication all 127.0.0.1/32 trust"],
                "parameters": {"unix_socket_directories": str(directory), "shared_buffers": "16MB"},
            },
        }
        self.configuration.write_text(json.dumps(configuration))  # JSON is YAML.

    def start(self):
        with self.log.open("ab") as log:
            command = not_as_root(PROGRAMS / "patroni", self.configuration)
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()
        postmaster = self.data / "postmaster.pid"
        if postmaster.exists():
            os.kill(int(postmaster.read_text().split()[0]), signal.SIGKILL)

    def stop(self):
        self.process.terminate()
        self.process.wait(timeout=START_DURATION_MAX)

    def has_role(self, role):
        try:
            with urllib.request.urlopen(f"http://{self.api}/{role}", timeout=5):
                return True
        except OSError:
            return False

    def leads(self):
        return self.has_role("primary") and self.execute("SELECT pg_is_in_recovery()") == [(False,)]

    def follows(self):
        return self.has_role("replica")

    def execute(self, statement):
        with psycopg.connect(host="127.0.0.1", port=self.port, user="postgres", autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def has_accounts(self, *names):
        try:
            return self.execute("SELECT name FROM accounts") == [(name,) for name in names]
        except (psycopg.errors.UndefinedTable, psycopg.OperationalError):
            return False  # A replica may be restarted before it follows.


class Patroni(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory(prefix="patroni-")
        self.addCleanup(directory.cleanup)
        self.finished = False
        self.nodes = [Node(name, pathlib.Path(directory.name)) for name in ["one", "two"]]

    def tearDown(self):
        for node in self.nodes:
            if node.process and node.process.poll() is None:
                node.stop()
            if node.process and not self.finished:
                print(f"Last lines of {node.name}'s log:", *node.log.read_text().splitlines()[-20:], sep="\n    ")

    def wait(self, what, condition, wait_max=START_DURATION_MAX):
        started = time.monotonic()
        while not condition():
            self.assertLess(time.monotonic() - started, wait_max, f"{what}: not within {wait_max} s")
            time.sleep(0.1)
        lasted = time.monotonic() - started
        print(f"{what}: {lasted:.1f} s", flush=True)
        return lasted

    def test_a_killed_leader_is_replaced(self):
        one, two = self.nodes
        one.start()
        self.wait("one leads", one.leads)
        two.start()
        self.wait("two follows", two.follows)
        one.execute("CREATE TABLE accounts AS SELECT 'before' AS name")
        self.wait("two has the row", lambda: two.has_accounts("before"))

        command = [PROGRAMS / "patronictl", "-c", two.configuration, "list", "--format", "json"]
        members = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
        self.assertEqual({member["Member"]: member["Role"] for member in members}, {"one": "Leader", "two": "Replica"})

        one.kill()
        lasted = self.wait("two leads", two.leads, TTL + PROMOTION_DURATION_MAX)
        self.assertGreater(lasted, TTL - LOOP_WAIT - 1, "the leader's lease ended early")
        two.execute("INSERT INTO accounts VALUES ('after')")

        one.start()
        self.wait("one follows", one.follows)
        self.wait("one has both rows", lambda: one.has_accounts("before", "after"))

        two.stop()  # It deletes its key, so that nobody has to wait for the end of its lease.
        self.wait("one leads again", one.leads, PROMOTION_DURATION_MAX)
        one.stop()
        self.finished = True


if __name__ == "__main__":
    unittest.main(verbosity=2)
