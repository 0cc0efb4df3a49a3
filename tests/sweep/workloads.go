package main

import (
	"bytes"
	"cmp"
	"context"
	crypto "crypto/rand"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sys/unix"
)

var workloads = []workload{
	{"put-140k", 1, 8, "puts of 140 KB", puts(140_000)},
	{"put-1m", 1, 4, "puts of 1.1 MB", puts(1_100_000)},
	{"put-five", 5, 100, "puts of 256 bytes", puts(256)},
	{"get-140k", 1, 8, "one of 300 values of 140 KB", ranges(300, 140_000, 1)},
	{"get-1m", 1, 4, "one of 40 values of 1.1 MB", ranges(40, 1_100_000, 1)},
	{"list-pods", 1, 4, "500 of 10,000 values of 5 KB, written one by one", singly(ranges(10_000, 5000, 500))},
	{"list-batched", 1, 4, "the same, written by transactions of 100", ranges(10_000, 5000, 500)},
	{"list-small", 1, 4, "1,000 of 50,000 values of 500 bytes, written one by one", singly(ranges(50_000, 500, 1000))},
	{"list-old", 1, 4, "500 of 5,000 values of 5 KB, all overwritten since", singly(oldRanges())},
	{"keys-old", 1, 4, "the same, keys only", singly(oldRanges(v3.WithKeysOnly()))},
	{"keys-only", 1, 4, "5,000 of 20,000 keys", ranges(20_000, 256, 5000, v3.WithKeysOnly())},
	{"count-only", 1, 4, "5,000 of 20,000 keys", ranges(20_000, 256, 5000, v3.WithCountOnly())},
	{"sorted", 1, 4, "1,000 of 10,000 values of 2 KB, by revision", singly(ranges(10_000, 2000, 1000, v3.WithSort(v3.SortByModRevision, v3.SortDescend)))},
	{"txn-128-puts", 1, 8, "values of 256 bytes", txns(0, func(k string) v3.Op { return v3.OpPut(k, value(256)) })},
	{"txn-128-gets", 1, 8, "of 20,000 values of 1 KB", txns(20_000, func(k string) v3.Op { return v3.OpGet(k) })},
	{"delete-5000", 1, 1, "ten ranges of 5,000 keys", deletes},
	{"lease-churn", 1, 50, "grant, put, revoke", leaseChurn},
	{"keep-alive", 3, 1, "renewals on a stream to the leader", keepAlive},
	{"lock", 1, 20, "lock and unlock one mutex", lock},
	{"stm", 1, 20, "change two of ten keys", stm},
	{"tls-connect", 1, 4, "/version on a new connection with mutual TLS and RSA", page("/version")},
	{"tls-resume", 1, 4, "the same from a client that resumes sessions, as nginx and Java do", resume},
	{"login", 1, 4, "the same user and password", login},
	{"json-list", 1, 8, "20 values of 500 bytes over HTTP/1", jsonList},
	{"watch-create", 1, 20, "create and cancel", watchCreate},
	{"watch-catch-up", 1, 10, "5,000 past events with prev_kv, among 40,000", catchUp},
	{"watch-1m", 1, 1, "a put of 1.1 MB, until ten watchers with a connection each have it", largeEvents},
	{"metrics", 1, 1, "/metrics with gzip", page("/metrics")},
	{"snapshot", 1, 1, "10,000 values of 5 KB", filled(snapshot)},
	{"hashkv", 1, 1, "10,000 values of 5 KB", filled(func(c *cluster) error { return failure(c.of(0).HashKV(c.ctx, c.urls[0], 0)) })},
	{"compact", 1, 1, "remove 3,000 of 13,000 values of 5 KB, after an earlier compaction", singly(compact)},
	{"idle", 3, 1, "an operation is a second without requests", idle},

	{"x-put-three", 3, 1000, "etcd's published benchmark; use -threads", puts(256)},
	{"x-get-three", 3, 1000, "etcd's published benchmark; use -threads", ranges(1, 256, 1)},
	{"x-get-pods", 1, 100, "one of 10,000 values of 5 KB", ranges(10_000, 5000, 1)},
	{"x-put-watched", 3, 300, "puts of 5 KB under a watch with prev_kv; use -threads", watchedPuts},
	{"x-tls-list-pods", 1, 4, "list-pods with TLS", singly(ranges(10_000, 5000, 500))},
	{"x-list-cached", 1, 4, "all of 500 values of 5 KB", singly(ranges(500, 5000, 500))},
	{"x-sorted-value", 1, 4, "1,000 of 20,000 values of 1 KB", ranges(20_000, 1000, 1000, v3.WithSort(v3.SortByValue, v3.SortAscend))},
	{"x-catch-up-singly", 1, 10, "watch-catch-up on keys written one by one", singly(catchUp)},
	{"x-defragment", 1, 1, "10,000 values of 5 KB", filled(func(c *cluster) error { return failure(c.of(0).Defragment(c.ctx, c.urls[0])) })},
	{"x-compact-batched", 1, 1, "compact, on keys written by transactions", compact},
	{"x-light", 3, 4, "about 200 puts/s of 5 KB; use -time 20s", light},
	{"x-neighbour", 3, 1, "another program's fdatasync beside x-light; use -time 20s", neighbour},
}

var noise = func() string { b := make([]byte, 4<<20); crypto.Read(b); return string(b) }()

func value(size int) string               { return noise[rand.N(len(noise)-size):][:size] }
func key(n int) string                    { return fmt.Sprintf("/registry/things/default/%08d", n) }
func failure[T any](_ T, err error) error { return err }

// scaled returns the number of keys to store. A workload that stores none is not repeated at a larger scale.
func (c *cluster) scaled(keys int) int {
	c.isScaled = c.isScaled || keys > 0
	return keys * c.scale
}

// fill writes keys in random order, as a store has them after some time in use. It returns the last revision.
func (c *cluster) fill(keys, size int) int64 {
	order, step, writers := rand.Perm(keys), min(128, max(1, 500_000/size)), 4
	if c.fillsSingly {
		step, writers = 1, 200
	}
	must(drive(writers, func() bool { return false }, func(_, n int) error {
		if n*step >= keys {
			return errDone
		}
		var ops []v3.Op
		for _, k := range order[n*step : min(keys, (n+1)*step)] {
			ops = append(ops, v3.OpPut(key(k), value(size)))
		}
		return failure(c.of(0).Txn(c.ctx).Then(ops...).Commit())
	}))
	return must(c.of(0).Get(c.ctx, "ready")).Header.Revision
}

// singly gives each key a revision of its own, as Kubernetes does. Otherwise a fill uses transactions, which is faster.
func singly(prepare func(*cluster) operation) func(*cluster) operation {
	return func(c *cluster) operation {
		c.fillsSingly = true
		return prepare(c)
	}
}

func puts(size int) func(*cluster) operation {
	return func(c *cluster) operation {
		return func(client, n int) error {
			if n*size > 300<<20 { // etcd keeps all of it in memory.
				return errDone
			}
			return failure(c.of(client).Put(c.ctx, key(rand.N(10_000)), value(size)))
		}
	}
}

func (c *cluster) reads(keys, count int, options []v3.OpOption) operation {
	return func(client, _ int) error {
		first, end := rand.N(keys-count+1), ""
		if count > 1 {
			end = key(first + count)
		}
		response, err := c.of(client).Get(c.ctx, key(first), append([]v3.OpOption{v3.WithRange(end)}, options...)...)
		if err == nil && response.Count != int64(count) {
			return fmt.Errorf("%d keys instead of %d", response.Count, count)
		}
		return err
	}
}

func ranges(keys, size, count int, options ...v3.OpOption) func(*cluster) operation {
	return func(c *cluster) operation {
		c.fill(c.scaled(keys), size)
		return c.reads(c.scaled(keys), count, options)
	}
}

func oldRanges(options ...v3.OpOption) func(*cluster) operation {
	return func(c *cluster) operation {
		revision := c.fill(c.scaled(5000), 5000)
		c.fill(c.scaled(5000), 5000)
		return c.reads(c.scaled(5000), 500, append(options, v3.WithRev(revision)))
	}
}

func txns(keys int, op func(key string) v3.Op) func(*cluster) operation {
	return func(c *cluster) operation {
		c.fill(c.scaled(keys), 1000)
		return func(client, _ int) error {
			ops := make([]v3.Op, 128)
			for i := range ops {
				ops[i] = op(key(i*150*c.scale + rand.N(150*c.scale)))
			}
			return failure(c.of(client).Txn(c.ctx).Then(ops...).Commit())
		}
	}
}

func deletes(c *cluster) operation {
	c.fill(c.scaled(50_000), 100)
	return func(_, n int) error {
		if n == 10 {
			return errDone
		}
		return failure(c.of(0).Delete(c.ctx, key(n*5000), v3.WithRange(key(n*5000+5000))))
	}
}

func compact(c *cluster) operation {
	must(c.of(0).Compact(c.ctx, c.fill(c.scaled(10_000), 5000), v3.WithCompactPhysical()))
	revision := c.fill(c.scaled(3000), 5000)
	return func(_, n int) error {
		if n == 1 {
			return errDone
		}
		return failure(c.of(0).Compact(c.ctx, revision, v3.WithCompactPhysical()))
	}
}

func leaseChurn(c *cluster) operation {
	return func(client, n int) error {
		lease, err := c.of(client).Grant(c.ctx, 60)
		if err != nil {
			return err
		}
		return cmp.Or(failure(c.of(client).Put(c.ctx, key(n), "", v3.WithLease(lease.ID))), failure(c.of(client).Revoke(c.ctx, lease.ID)))
	}
}

func keepAlive(c *cluster) operation {
	request := &pb.LeaseKeepAliveRequest{ID: int64(must(c.of(0).Grant(c.ctx, 60)).ID)}
	stream := must(pb.NewLeaseClient(c.of(0).ActiveConnection()).LeaseKeepAlive(c.ctx))
	return func(_, _ int) error { return cmp.Or(stream.Send(request), failure(stream.Recv())) }
}

func lock(c *cluster) operation {
	var mutexes []*concurrency.Mutex
	for client := range 10 * len(c.connections) {
		mutexes = append(mutexes, concurrency.NewMutex(must(concurrency.NewSession(c.of(client))), "/lock"))
	}
	return func(client, _ int) error { return cmp.Or(mutexes[client].Lock(c.ctx), mutexes[client].Unlock(c.ctx)) }
}

func stm(c *cluster) operation {
	c.fill(10, 100)
	return func(client, _ int) error {
		a, b := key(rand.N(5)), key(5+rand.N(5))
		return failure(concurrency.NewSTM(c.of(client), func(s concurrency.STM) error {
			first, second := s.Get(a), s.Get(b)
			s.Put(a, second)
			s.Put(b, first)
			return nil
		}))
	}
}

func login(c *cluster) operation {
	must(c.of(0).UserAdd(c.ctx, "root", "sweep"))
	must(c.of(0).UserGrantRole(c.ctx, "root", "root"))
	must(c.of(0).AuthEnable(c.ctx))
	return func(client, _ int) error { return failure(c.of(client).Authenticate(c.ctx, "root", "sweep")) }
}

func (c *cluster) fetches(method, path string, body []byte) operation {
	client := http.Client{Transport: &http.Transport{TLSClientConfig: c.tls, DisableKeepAlives: c.tls != nil, MaxIdleConnsPerHost: 100}}
	return func(_, _ int) error {
		response, err := client.Do(must(http.NewRequestWithContext(c.ctx, method, c.urls[0]+path, bytes.NewReader(body))))
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %s", path, response.Status)
		}
		return failure(io.Copy(io.Discard, response.Body))
	}
}

func page(path string) func(*cluster) operation {
	return func(c *cluster) operation { return c.fetches("GET", path, nil) }
}

func resume(c *cluster) operation {
	c.tls = c.tls.Clone()
	c.tls.ClientSessionCache = tls.NewLRUClientSessionCache(1)
	return page("/version")(c)
}

func jsonList(c *cluster) operation {
	c.fill(20, 500)
	return c.fetches("POST", "/v3/kv/range", must(json.Marshal(map[string][]byte{"key": []byte(key(0)), "range_end": []byte(key(20))})))
}

func watchCreate(c *cluster) operation {
	return func(client, n int) error {
		ctx, cancel := context.WithCancel(c.ctx)
		defer cancel()
		if response := <-c.of(client).Watch(ctx, key(n), v3.WithPrefix(), v3.WithCreatedNotify()); !response.Created {
			return fmt.Errorf("no watch: %v", response.Err())
		}
		return nil
	}
}

func catchUp(c *cluster) operation {
	c.fill(c.scaled(20_000), 500)
	c.fill(c.scaled(20_000), 500)
	return func(client, _ int) error {
		ctx, cancel := context.WithCancel(c.ctx)
		defer cancel()
		first, events := rand.N(20_000*c.scale-2500), 0
		for response := range c.of(client).Watch(ctx, key(first), v3.WithRange(key(first+2500)), v3.WithRev(1), v3.WithPrevKV()) {
			if events += len(response.Events); events == 5000 {
				return nil
			}
		}
		return fmt.Errorf("the watch ended after %d events", events)
	}
}

func largeEvents(c *cluster) operation {
	var watches []v3.WatchChan
	for range 10 {
		c.connections = append(c.connections, c.connect(c.urls[0]))
		watch := c.connections[len(c.connections)-1].Watch(c.ctx, "/", v3.WithPrefix(), v3.WithCreatedNotify())
		<-watch
		watches = append(watches, watch)
	}
	put := puts(1_100_000)(c)
	return func(client, n int) error {
		if err := put(client, n); err != nil {
			return err
		}
		for _, watch := range watches {
			if response := <-watch; len(response.Events) != 1 {
				return fmt.Errorf("%d events: %v", len(response.Events), response.Err())
			}
		}
		return nil
	}
}

func watchedPuts(c *cluster) operation {
	c.fill(c.scaled(10_000), 5000)
	watch := c.of(0).Watch(c.ctx, "/", v3.WithPrefix(), v3.WithPrevKV())
	go func() {
		for range watch {
		}
	}()
	return puts(5000)(c)
}

func filled(op func(*cluster) error) func(*cluster) operation {
	return func(c *cluster) operation {
		c.fill(c.scaled(10_000), 5000)
		return func(_, _ int) error { return op(c) }
	}
}

func snapshot(c *cluster) error {
	stream, err := pb.NewMaintenanceClient(c.of(0).ActiveConnection()).Snapshot(c.ctx, &pb.SnapshotRequest{})
	for err == nil {
		_, err = stream.Recv()
	}
	if err == io.EOF {
		return nil
	}
	return err
}

func idle(c *cluster) operation {
	c.settle()
	c.pause = time.Nanosecond
	return func(_, _ int) error { time.Sleep(time.Second); return nil }
}

func light(c *cluster) operation {
	c.pause = 18 * time.Millisecond
	return puts(5000)(c)
}

func neighbour(c *cluster) operation {
	ticks := time.Tick(5 * time.Millisecond)
	go drive(10, func() bool { <-ticks; return c.ctx.Err() != nil }, puts(5000)(c))
	c.pause = 5 * time.Millisecond
	file, block := must(os.Create(dir+"/data/neighbour")), make([]byte, 8192)
	return func(_, _ int) error { return cmp.Or(failure(file.WriteAt(block, 0)), unix.Fdatasync(int(file.Fd()))) }
}
