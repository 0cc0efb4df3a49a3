"""kube-apiserver and Patroni run through a CA rotation and a rolling restart of three members, without a restart of their own."""

import json
import os
import pathlib
import subprocess
import tempfile
import time
import unittest

import yaml
from kubernetes_test import ApiServer, free_port
from patroni_test import TTL, Node

SYSTEMCTL = pathlib.Path(__file__).resolve().parent.parent / "it/setup/systemctl"
WAIT_MAX = 90  # seconds


class Host:
    """A directory in place of /, with a stand-in for systemd."""

    def __init__(self, root):
        self.root, self.client_port = root, free_port()
        for directory in ["etc/etcd/config", "etc/etcd/pki", "var/lib/etcd", "run/etcd-pki", "bin"]:
            (root / directory).mkdir(parents=True)
        (root / "bin/systemctl").symlink_to(SYSTEMCTL)
        client_url = f"http://127.0.0.1:{self.client_port}"
        (root / "etc/etcd/config/etcd.conf").write_text(
            f"ETCD_NAME={root.name}\nETCD_DATA_DIR={root}/var/lib/etcd\nETCD_BCRYPT_COST=4\n"
            f"ETCD_LISTEN_CLIENT_URLS={client_url}\nETCD_ADVERTISE_CLIENT_URLS={client_url}\n"
            f"ETCD_LISTEN_PEER_URLS=http://127.0.0.1:{free_port()}\n"
        )

    def run(self, *command):
        variables = {"PATH": f"{self.root}/bin:/usr/bin:/bin", "ETCDROOT": self.root, "ETCD_PROGRAM": os.environ["ETCD_PROGRAM"]}
        return subprocess.run(command, env=variables, stdout=subprocess.PIPE, text=True, check=True).stdout

    def etcd(self, *arguments):
        return json.loads(self.run(os.environ["ETCD_PROGRAM"], *arguments, "-w", "json"))

    def is_ready(self):
        return self.run(SYSTEMCTL, "show", "--value", "--property", "ActiveState", "etcd.service") == "active\n"


class Rotation(unittest.TestCase):
    def wait(self, what, condition):
        deadline = time.monotonic() + WAIT_MAX
        while not condition():
            self.assertLess(time.monotonic(), deadline, what)
            time.sleep(0.2)

    def start_cluster(self, directory):
        hosts = [Host(directory / name) for name in "abc"]
        for host in hosts:
            for unit in ["etcd.service", "etcd-pki.service"]:
                self.addCleanup(host.run, SYSTEMCTL, "stop", unit)
        token = hosts[0].etcd("cluster", "init", "--address", "127.0.0.1")["token"]
        for host in hosts[1:]:
            host.etcd("cluster", "join", token, "--address", "127.0.0.1")
        return hosts

    def test_running_clients_keep_working(self):
        temporary = tempfile.TemporaryDirectory(prefix="etcd-rotation-")
        self.addCleanup(temporary.cleanup)
        directory = pathlib.Path(temporary.name)
        hosts = self.start_cluster(directory)
        kube, patroni = directory / "kube", directory / "patroni"

        def issue():
            hosts[0].etcd("cert", "issue", "kube", "--for", "kubernetes", "--out", kube)
            hosts[0].etcd("cert", "issue", "patroni", "--for", "json", "--prefix", "/service/", "--out", patroni)

        issue()
        endpoints = ",".join(f"https://127.0.0.1:{host.client_port}" for host in hosts)
        files = [f"--etcd-cafile={kube}/ca.crt", f"--etcd-certfile={kube}/client.crt", f"--etcd-keyfile={kube}/client.key"]
        api = ApiServer(directory, [f"--etcd-servers={endpoints}", *files])
        self.addCleanup(api.stop)
        node = Node("one", directory, yaml.safe_load((patroni / "patroni.yml").read_text())["etcd3"])
        node.start()
        self.addCleanup(node.stop)
        api.wait_until_ready()
        self.wait("Patroni leads", node.leads)

        def creates_namespace():
            try:
                return api.call("POST", "/api/v1/namespaces", {"metadata": {"generateName": "n"}})
            except OSError:
                return False

        def check(stage):
            self.wait(f"kube-apiserver writes {stage}", creates_namespace)
            self.assertTrue(node.leads(), f"Patroni leads {stage}")

        self.assertFalse(hosts[0].etcd("cert", "rotate-ca")["finished"])
        check("during the rotation")
        issue()
        self.assertTrue(hosts[0].etcd("cert", "rotate-ca", "--finish")["finished"])
        check("after the rotation")
        for host in hosts:
            host.run(SYSTEMCTL, "stop", "etcd.service")
            host.run(SYSTEMCTL, "start", "--no-block", "etcd.service")
            self.wait("the member is ready", host.is_ready)
        # Patroni only stays the leader if it renews its lease.
        time.sleep(TTL + 1)
        check("after the rolling restart")
        self.assertNotIn("demot", node.log.read_text().lower())


if __name__ == "__main__":
    unittest.main(verbosity=2)
