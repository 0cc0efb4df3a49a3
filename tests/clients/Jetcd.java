// Keys, transactions, leases, locks, elections, watches and logins with jetcd, a Java client for the gRPC API.

import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.auth.Permission;
import io.etcd.jetcd.common.exception.CompactedException;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.election.NoLeaderException;
import io.etcd.jetcd.election.NotLeaderException;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

public class Jetcd {
    static final String USER = System.getenv("ETCD_USER");
    static final String PASSWORD = System.getenv("ETCD_PASSWORD");
    static final long TTL = 2; // seconds, the shortest that etcd grants
    static final long EXPIRY_DELAY_MAX = 3; // seconds after the end of a lease
    static final String LOGIN_FAILED = "UNAUTHENTICATED"; // The client does not pass on what the server said.
    static final long CALL_DURATION_MAX = 10; // seconds

    static final Client client = connect(USER, PASSWORD);
    static int failed = 0;

    public static void main(String[] arguments) {
        // No timeout: the first call loads most of the client's classes, which is slow on a busy machine.
        check("connection", () -> client.getKVClient().get(bytes("missing")).get());
        check("keys", Jetcd::keys);
        check("transactions", Jetcd::transactions);
        check("leases", Jetcd::leases);
        check("locks", Jetcd::locks);
        check("elections", Jetcd::elections);
        check("watches", Jetcd::watches);
        if (USER != null) {
            check("logins", Jetcd::logins);
        }
        System.exit(failed == 0 ? 0 : 1); // The client's threads would go on.
    }

    static void keys() throws Exception {
        KV kv = client.getKVClient();
        for (int number = 0; number < 12; number++) {
            done(kv.put(bytes("keys/" + number), bytes("" + number)));
        }
        equal("7", value(kv, "keys/7"), "keys/7");
        equal(null, value(kv, "keys/none"), "a missing key");
        var newest = GetOption.builder().isPrefix(true).withLimit(2)
            .withSortField(GetOption.SortTarget.MOD).withSortOrder(GetOption.SortOrder.DESCEND).build();
        var found = done(kv.get(bytes("keys/"), newest));
        equal(12L, found.getCount(), "count");
        equal("11", found.getKvs().get(0).getValue().toString(), "the newest value");
        equal(2, found.getKvs().size(), "limit");

        long revision = found.getHeader().getRevision();
        done(kv.put(bytes("keys/7"), ByteSequence.EMPTY));
        equal("", value(kv, "keys/7"), "an empty value");
        var earlier = done(kv.get(bytes("keys/7"), GetOption.builder().withRevision(revision).build()));
        equal("7", earlier.getKvs().get(0).getValue().toString(), "an earlier revision");
        var all = DeleteOption.builder().isPrefix(true).withPrevKV(true).build();
        equal(12, done(kv.delete(bytes("keys/"), all)).getPrevKvs().size(), "deleted");
    }

    static void transactions() throws Exception {
        KV kv = client.getKVClient();
        ByteSequence key = bytes("txn/a");
        for (boolean first : new boolean[] {true, false}) {
            var response = done(kv.txn()
                .If(new Cmp(key, Cmp.Op.EQUAL, CmpTarget.createRevision(0)))
                .Then(Op.put(key, bytes("1"), PutOption.DEFAULT), Op.get(key, GetOption.DEFAULT))
                .Else(Op.txn(
                    new Cmp[] {new Cmp(key, Cmp.Op.EQUAL, CmpTarget.value(bytes("1")))},
                    new Op[] {Op.delete(key, DeleteOption.DEFAULT)},
                    new Op[] {}))
                .commit());
            equal(first, response.isSucceeded(), "the key did not exist");
            if (first) {
                equal("1", response.getGetResponses().get(0).getKvs().get(0).getValue().toString(), "reads its own put");
            } else {
                equal(1L, response.getTxnResponses().get(0).getDeleteResponses().get(0).getDeleted(), "deleted");
            }
        }
    }

    static void leases() throws Exception {
        KV kv = client.getKVClient();
        var leases = client.getLeaseClient();
        long ttl = 10; // A busy JVM needs seconds until its first keep-alive.
        long lease = grant(ttl);
        done(kv.put(bytes("lease/a"), bytes("1"), PutOption.builder().withLeaseId(lease).build()));
        var keys = done(leases.timeToLive(lease, LeaseOption.builder().withAttachedKeys().build())).getKeys();
        equal(List.of("lease/a"), keys.stream().map(ByteSequence::toString).toList(), "keys of the lease");

        var answers = new LinkedBlockingQueue<Long>();
        try (var keepAlive = leases.keepAlive(lease, Observers.observer(answer -> answers.add(answer.getTTL())))) {
            Thread.sleep(2 * ttl * 1000);
            equal("1", value(kv, "lease/a"), "the client keeps its lease alive");
            equal(ttl, answers.poll(), "TTL in the answer");
        }
        long started = System.nanoTime();
        while (value(kv, "lease/a") != null) {
            expect(secondsSince(started) < ttl + EXPIRY_DELAY_MAX, "the key of a dead lease is still there");
            Thread.sleep(100);
        }
        refused("lease not found", leases.keepAliveOnce(lease));
        refused("lease not found", leases.revoke(lease));
    }

    static void locks() throws Exception {
        var locks = client.getLockClient();
        ByteSequence name = bytes("job");
        var first = done(locks.lock(name, grant(60)));
        long dying = grant(TTL);
        var second = locks.lock(name, dying);
        pending(second, "the first one has the lock");
        done(locks.unlock(first.getKey()));
        done(second);

        done(client.getLeaseClient().keepAliveOnce(dying));
        long started = System.nanoTime();
        var third = done(locks.lock(name, grant(60)));
        double lasted = secondsSince(started);
        expect(lasted > TTL - 0.5, "the lock was lost after " + lasted + " s, before its lease had ended");
        expect(lasted < TTL + EXPIRY_DELAY_MAX, "a dead holder kept its lock for " + lasted + " s");
        done(locks.unlock(third.getKey()));
    }

    static void elections() throws Exception {
        var elections = client.getElectionClient();
        ByteSequence name = bytes("leader");
        fails(NoLeaderException.class, elections.leader(name));
        var seen = new LinkedBlockingQueue<String>();
        elections.observe(name, new Election.Listener() {
            public void onNext(LeaderResponse response) {
                seen.add(response.getKv().getValue().toString());
            }

            public void onError(Throwable error) {
                seen.add(error.toString());
            }

            public void onCompleted() {
                seen.add("completed");
            }
        });
        var first = done(elections.campaign(name, grant(60), bytes("first"))).getLeader();
        equal("first", next(seen), "observed");
        var second = elections.campaign(name, grant(60), bytes("second"));
        pending(second, "the first one leads");
        done(elections.proclaim(first, bytes("first, renamed")));
        equal("first, renamed", next(seen), "observed");
        done(elections.resign(first));
        var leader = done(second).getLeader();
        equal("second", next(seen), "observed");
        equal("second", done(elections.leader(name)).getKv().getValue().toString(), "leader");
        fails(NotLeaderException.class, elections.proclaim(first, bytes("again")));
        done(elections.resign(leader));
    }

    static void watches() throws Exception {
        KV kv = client.getKVClient();
        ByteSequence key = bytes("watch/a");
        long revision = done(kv.put(key, bytes("0"))).getHeader().getRevision();
        var seen = new LinkedBlockingQueue<String>();
        var options = WatchOption.builder().isPrefix(true).withPrevKV(true).withRevision(revision).build();
        Watch.Watcher watcher = client.getWatchClient().watch(bytes("watch/"), options, response -> {
            for (var event : response.getEvents()) {
                ByteSequence value = event.getKeyValue().getValue();
                seen.add(event.getEventType() + " " + value + " " + event.getPrevKV().getValue());
            }
        });
        for (int number = 1; number < 200; number++) {
            done(kv.put(key, bytes("" + number)));
        }
        long last = done(kv.delete(key)).getHeader().getRevision();
        equal("PUT 0 ", next(seen), "event");
        for (int number = 1; number < 200; number++) {
            equal("PUT " + number + " " + (number - 1), next(seen), "event");
        }
        equal("DELETE  199", next(seen), "event");
        watcher.close();
        done(kv.put(key, bytes("after")));
        equal(null, seen.poll(500, TimeUnit.MILLISECONDS), "an event after the watch was closed");

        if (USER == null) { // Only root may compact.
            done(kv.compact(last));
            var error = new CompletableFuture<Throwable>();
            client.getWatchClient().watch(key, options, Watch.listener(response -> {}, error::complete));
            Throwable compacted = done(error);
            expect(compacted instanceof CompactedException, "a watch on compacted revisions ends with " + compacted);
            equal(last, ((CompactedException) compacted).getCompactedRevision(), "compacted revision");
        }
    }

    static void logins() throws Exception {
        refused("user name is empty", connect(null, null).getKVClient().get(bytes("a")));
        refused(LOGIN_FAILED, connect(USER, "wrong").getKVClient().get(bytes("a")));
        refused("permission denied", client.getKVClient().put(bytes("~secret"), bytes("1")));
        refused("permission denied", client.getLockClient().lock(bytes("~secret"), grant(60)));
        refused("permission denied", client.getElectionClient().campaign(bytes("~secret"), grant(60), bytes("1")));
        refused("permission denied", client.getAuthClient().userAdd(bytes("intruder"), bytes("1")));

        var auth = connect("root", System.getenv("ETCD_ROOT_PASSWORD")).getAuthClient();
        ByteSequence reader = bytes("reader");
        done(auth.userAdd(reader, bytes("first")));
        done(auth.roleAdd(reader));
        done(auth.roleGrantPermission(reader, bytes("public/"), bytes("public0"), Permission.Type.READ));
        done(auth.userGrantRole(reader, reader));
        equal(List.of("reader"), done(auth.userGet(reader)).getRoles(), "roles");
        equal(List.of("reader", "root", USER), done(auth.userList()).getUsers(), "users");
        equal(Permission.Type.READ, done(auth.roleGet(reader)).getPermissions().get(0).getPermType(), "permission");

        done(client.getKVClient().put(bytes("public/a"), bytes("1")));
        KV kv = connect("reader", "first").getKVClient();
        equal("1", value(kv, "public/a"), "public/a");
        refused("permission denied", kv.put(bytes("public/a"), bytes("2")));
        // The server forgets the token; the client must log in again by itself, which fails with the old password.
        done(auth.userChangePassword(reader, bytes("second")));
        refused(LOGIN_FAILED, kv.get(bytes("public/a")));
        equal("1", value(connect("reader", "second").getKVClient(), "public/a"), "public/a");
        done(auth.userDelete(reader));
        done(auth.roleDelete(reader));

        done(auth.authDisable());
        equal("1", value(connect(null, null).getKVClient(), "public/a"), "public/a");
    }

    static Client connect(String user, String password) {
        ClientBuilder builder = Client.builder().endpoints(System.getenv("ETCD_URL"));
        return (user == null ? builder : builder.user(bytes(user)).password(bytes(password))).build();
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    static long grant(long ttl) throws Exception {
        return done(client.getLeaseClient().grant(ttl)).getID();
    }

    static String value(KV kv, String key) throws Exception {
        var pairs = done(kv.get(bytes(key))).getKvs();
        return pairs.isEmpty() ? null : pairs.get(0).getValue().toString();
    }

    static <T> T done(CompletableFuture<T> call) throws Exception {
        return call.get(CALL_DURATION_MAX, TimeUnit.SECONDS);
    }

    static <T> T next(BlockingQueue<T> queue) throws Exception {
        return queue.poll(CALL_DURATION_MAX, TimeUnit.SECONDS);
    }

    static double secondsSince(long started) {
        return (System.nanoTime() - started) / 1e9;
    }

    interface Check {
        void run() throws Exception;
    }

    static void check(String name, Check check) {
        long started = System.nanoTime();
        try {
            check.run();
            System.out.printf("%s: ok, %.1f s%n", name, secondsSince(started));
        } catch (Exception | AssertionError error) {
            failed++;
            System.out.println(name + ": FAILED");
            error.printStackTrace(System.out);
        }
    }

    static void expect(boolean condition, String otherwise) {
        if (!condition) {
            throw new AssertionError(otherwise);
        }
    }

    static void equal(Object expected, Object actual, String what) {
        expect(Objects.equals(expected, actual), what + ": expected " + expected + ", got " + actual);
    }

    static void pending(CompletableFuture<?> call, String because) throws Exception {
        Thread.sleep(1000);
        expect(!call.isDone(), "it should wait: " + because);
    }

    static Throwable failure(CompletableFuture<?> call, String expected) throws Exception {
        try {
            throw new AssertionError("expected " + expected + ", got " + done(call));
        } catch (ExecutionException error) {
            return error;
        }
    }

    static void refused(String message, CompletableFuture<?> call) throws Exception {
        Throwable failure = failure(call, message);
        expect(failure.toString().contains(message), "expected " + message + ", got " + failure);
    }

    static void fails(Class<?> kind, CompletableFuture<?> call) throws Exception {
        Throwable failure = failure(call, kind.getName()).getCause();
        expect(kind.isInstance(failure), "expected " + kind.getName() + ", got " + failure);
    }
}
