"""Debian 12's etcdctl 3.4, the program that the variable ETCDCTL names.

`endpoint status` and `defrag` send the endpoint's whole URL as :authority, which is not a URI authority.
"""

import hashlib
import json
import os
import pathlib
import subprocess
import tempfile
import threading
import unittest

COMMAND_DURATION_MAX = 20  # seconds

ADDRESSES = os.environ["ETCD_ADDRESSES"].split(",")
URLS = [f"http://{address}" for address in ADDRESSES]
USER = os.environ.get("ETCD_USER")


def command(*arguments, endpoints=URLS[:1], root=False):
    login = []
    if USER:
        user, password = ("root", os.environ["ETCD_ROOT_PASSWORD"]) if root else (USER, os.environ["ETCD_PASSWORD"])
        login = [f"--user={user}", f"--password={password}"]
    return [os.environ["ETCDCTL"], f"--endpoints={','.join(endpoints)}", *login, *arguments]


def run(*arguments, **options):
    # An empty environment keeps the user's ETCDCTL_* variables out.
    return subprocess.run(
        command(*arguments, **options), env={}, capture_output=True, text=True, timeout=COMMAND_DURATION_MAX, check=False
    )


class Etcdctl(unittest.TestCase):
    def output(self, *arguments, **options):
        result = run(*arguments, **options)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout

    def put(self, key, value):
        return json.loads(self.output("put", key, value, "--write-out=json"))["header"]["revision"]

    def test_put_and_get(self):
        self.assertEqual(self.output("put", "greeting", "hello"), "OK\n")
        self.assertEqual(self.output("get", "greeting", endpoints=ADDRESSES), "greeting\nhello\n")

    def test_watch(self):
        arguments = command("watch", "watched", f"--rev={self.put('watched', 'past')}")
        with subprocess.Popen(arguments, env={}, stdout=subprocess.PIPE, text=True) as watch:
            deadline = threading.Timer(COMMAND_DURATION_MAX, watch.kill)
            deadline.start()
            try:
                self.assertEqual([watch.stdout.readline() for _ in range(3)], ["PUT\n", "watched\n", "past\n"])
                self.put("watched", "new")
                self.assertEqual([watch.stdout.readline() for _ in range(3)], ["PUT\n", "watched\n", "new\n"])
            finally:
                deadline.cancel()
                watch.kill()

    def test_endpoint_status(self):
        revision = self.put("status", "value")
        for endpoints in [URLS[:1], ADDRESSES]:
            with self.subTest(endpoints):
                rows = json.loads(self.output("endpoint", "status", "--write-out=json", endpoints=endpoints, root=True))
                self.assertEqual([row["Endpoint"] for row in rows], endpoints)
                for status in [row["Status"] for row in rows]:
                    self.assertEqual(status["header"]["revision"], revision)
                    self.assertEqual(status["leader"], status["header"]["member_id"])

    def test_defrag(self):
        self.put("kept", "value")
        self.assertEqual(self.output("defrag", root=True), f"Finished defragmenting etcd member[{URLS[0]}]\n")
        self.assertEqual(self.output("get", "kept"), "kept\nvalue\n")

    def test_snapshot_save(self):
        self.put("saved", "a value to find in the snapshot")
        with tempfile.TemporaryDirectory() as directory:
            path = pathlib.Path(directory, "snapshot.db")
            self.assertIn(f"Snapshot saved at {path}", self.output("snapshot", "save", path, root=True))
            snapshot = path.read_bytes()
        database, checksum = snapshot[:-32], snapshot[-32:]
        self.assertEqual(hashlib.sha256(database).digest(), checksum)
        self.assertTrue(b"a value to find in the snapshot" in database, "the snapshot lacks the last put")

    @unittest.skipUnless(USER, "without authentication")
    def test_permissions(self):
        result = run("put", "~forbidden", "value")
        self.assertNotEqual(result.returncode, 0)
        self.assertIn("permission denied", result.stderr)


if __name__ == "__main__":
    unittest.main(verbosity=2)
