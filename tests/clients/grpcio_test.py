"""gRPC's C core, on which the clients for Python, C++, Ruby and PHP are built.

It derives :authority from the target, which gives no URI authority for a list of addresses or the path of a socket.
"""

import os
import pathlib
import queue
import sys
import unittest

import grpc

# grpcio-tools compiles the definitions on import.
sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "proto"))
messages, services = grpc.protos_and_services("etcdserverpb/rpc.proto")

CALL_DURATION_MAX = 10  # seconds

USER = os.environ.get("ETCD_USER")


class Calls:
    """The tests for each target."""

    def setUp(self):
        self.channel = grpc.insecure_channel(self.target, [("grpc.enable_http_proxy", 0), *self.channel_options])
        self.addCleanup(self.channel.close)
        self.kv = services.KVStub(self.channel)
        self.key = self.id().encode()
        self.options = {"timeout": CALL_DURATION_MAX}
        if USER:
            login = messages.AuthenticateRequest(name=USER, password=os.environ["ETCD_PASSWORD"])
            token = services.AuthStub(self.channel).Authenticate(login, **self.options).token
            self.options["metadata"] = [("token", token)]

    def put(self, value):
        return self.kv.Put(messages.PutRequest(key=self.key, value=value), **self.options).header.revision

    def test_many_puts_and_gets(self):
        # Later calls refer to :authority in HPACK's dynamic table.
        for number in range(100):
            value = str(number).encode()
            revision = self.put(value)
            found = self.kv.Range(messages.RangeRequest(key=self.key), **self.options).kvs
            self.assertEqual([(pair.value, pair.mod_revision) for pair in found], [(value, revision)])

    def test_a_value_of_many_frames(self):
        value = os.urandom(1 << 20)
        self.put(value)
        found = self.kv.Range(messages.RangeRequest(key=self.key), **self.options).kvs
        self.assertTrue(found[0].value == value, "the value has changed")

    def test_watch(self):
        requests = queue.SimpleQueue()
        self.addCleanup(requests.put, None)
        create = messages.WatchCreateRequest(key=self.key, start_revision=self.put(b"past"))
        requests.put(messages.WatchRequest(create_request=create))
        responses = services.WatchStub(self.channel).Watch(iter(requests.get, None), **self.options)
        self.assertTrue(next(responses).created)
        self.assertEqual([event.kv.value for event in next(responses).events], [b"past"])
        self.put(b"new")
        self.assertEqual([event.kv.value for event in next(responses).events], [b"new"])

    @unittest.skipUnless(USER, "without authentication")
    def test_permissions(self):
        with self.assertRaises(grpc.RpcError) as refused:
            self.kv.Put(messages.PutRequest(key=b"~forbidden"), **self.options)
        self.assertEqual(refused.exception.details(), "etcdserver: permission denied")


class SeveralAddresses(Calls, unittest.TestCase):
    target = f"ipv4:{os.environ['ETCD_ADDRESSES']}"
    # By default, only the first address would be used.
    channel_options = (("grpc.lb_policy_name", "round_robin"),)


@unittest.skipUnless("ETCD_SOCKET" in os.environ, "proxies listen on TCP only")
class UnixSocket(Calls, unittest.TestCase):
    target = f"unix:{os.environ.get('ETCD_SOCKET')}"
    channel_options = ()


if __name__ == "__main__":
    unittest.main(verbosity=2)
