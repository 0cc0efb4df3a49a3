package load

import (
	"context"
	"fmt"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"

	"tests/launch"
)

// connectAll makes a client that knows all members.
func connectAll(t *testing.T, members []*member) *clientv3.Client {
	t.Helper()
	var endpoints []string
	for _, m := range members {
		endpoints = append(endpoints, "http://"+m.client)
	}
	c, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	must(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// leader is the member that leads, and nil while there is none.
func leader(ctx context.Context, c *clientv3.Client, members []*member) *member {
	for _, m := range members {
		status, err := c.Status(ctx, "http://"+m.client)
		if err == nil && status.Leader == status.Header.MemberId {
			return m
		}
	}
	return nil
}

// The leader is stopped, again and again, under 300 writers and as many watchers. No write fails or waits for long.
func TestHandOver(t *testing.T) {
	const writers, rounds, exitMax, gapMax = 300, 5, 1500 * time.Millisecond, 100 * time.Millisecond
	ctx := within(t, 4*time.Minute)
	members := startCluster(t, 3)
	c := connectAll(t, members)
	var (
		faults  faults
		took    durations
		last    atomic.Int64
		gap     atomic.Int64
		working sync.WaitGroup
	)
	began := time.Now()
	load, stop := context.WithCancel(ctx)
	defer stop()
	for i := range writers {
		client := c
		if i%10 != 0 {
			client = connectAll(t, members)
		}
		go func() {
			for range client.Watch(clientv3.WithRequireLeader(load), fmt.Sprintf("%d", i)) {
			}
		}()
		working.Go(func() {
			for load.Err() == nil {
				sent := time.Now()
				_, err := client.Put(ctx, fmt.Sprintf("%d", i), "x")
				if err != nil {
					faults.add("write", "after %v: %v", time.Since(sent), err)
				}
				took.add(time.Since(sent))
				now := int64(time.Since(began))
				if silence := now - last.Swap(now); silence > gap.Load() {
					gap.Store(silence)
				}
			}
		})
	}
	for range rounds {
		time.Sleep(2 * time.Second)
		m := leader(ctx, c, members)
		if m == nil {
			t.Fatal("nobody leads")
		}
		gap.Store(0)
		before := time.Now()
		m.stop(syscall.SIGTERM)
		exit := time.Since(before)
		time.Sleep(time.Second)
		silence := time.Duration(gap.Load())
		t.Logf("exit after %v, no write for %v", exit.Round(time.Millisecond), silence.Round(time.Millisecond))
		if exit > exitMax || silence > gapMax {
			faults.add("hand-overs too slow", "wanted %v and %v", exitMax, gapMax)
		}
		m.run()
	}
	stop()
	working.Wait()
	t.Logf("writes: %v", &took)
	faults.report(t)
}

// The load of TestSteady on three members, whose leader is stalled and then killed every minute. No key disappears, and no event is
// missing.
func TestSteadyCluster(t *testing.T) {
	// The client creates the watchers of a stream one after the other, also after it has lost a member.
	const streams = 50
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(clientBytesMax))
	length := time.Duration(*seconds) * time.Second
	ctx := within(t, length+5*time.Minute)
	members := startCluster(t, 3, "--auto-compaction-mode=periodic", "--auto-compaction-retention=5m")
	c := connectAll(t, members)
	var faults faults
	var loads [streams]*steadyLoad
	for i := range loads {
		// The client has a stream for each set of headers.
		stream := metadata.AppendToOutgoingContext(ctx, "stream", strconv.Itoa(i))
		load, err := prepareSteady(stream, &client{Client: c}, fmt.Sprintf("%02d/", i), steadyKeys/streams)
		must(t, err)
		load.faults = &faults
		loads[i] = load
	}
	var took durations
	put := func(n int) { took.add(loads[n%streams].putThrough(ctx, n/streams)) }
	// A clientv3 watcher that has not received anything starts over, including earlier events.
	must(t, parallel(steadyKeys, 256, func(i int) error { put(i); return nil }))
	t.Logf("before the first kill: %v", &took)
	took = durations{}

	check := func() {
		for _, load := range loads {
			load.checkLeases(ctx)
		}
	}
	stall := func(m *member) {
		m.signal(syscall.SIGSTOP)
		time.Sleep(pauseTime)
		m.signal(syscall.SIGCONT)
	}
	kill := func(m *member) {
		m.stop(syscall.SIGKILL)
		time.Sleep(pauseTime)
		m.run()
	}
	var troubles sync.WaitGroup
	troubles.Go(func() {
		for began := time.Now(); time.Since(began) < length-time.Minute; {
			for _, trouble := range []func(*member){stall, kill} {
				time.Sleep(time.Minute/2 - pauseTime)
				check()
				if m := leader(ctx, c, members); m != nil {
					trouble(m)
				} else {
					faults.add("nobody leads", "after %v", time.Since(began))
				}
			}
		}
	})
	atRate(length, putsPerSecond, func(n int) { put(steadyKeys + n) })
	troubles.Wait()
	check()
	for _, load := range loads {
		load.checkSilence()
	}
	t.Logf("puts: %v", &took)
	for _, m := range members {
		t.Logf("%d MiB", m.memory())
	}
	faults.report(t)
}

// putThrough repeats a put until a member acknowledges it, waits for its event, and returns the time of the put. It may also hear of
// puts that failed, and of the key's creation if the watcher's member was behind.
func (l *steadyLoad) putThrough(ctx context.Context, n int) time.Duration {
	i, value, began := n*7919%len(l.leases), strconv.Itoa(n), time.Now()
	var revision int64
	for revision == 0 {
		reply, err := l.client.Put(ctx, l.key(i), value, clientv3.WithLease(l.leases[i]))
		if err == nil {
			revision = reply.Header.Revision
			break
		}
		l.failed.Store(value, true)
		if time.Since(began) > eventMax {
			l.faults.add("puts failed", "%v after %v", err, time.Since(began))
			return time.Since(began)
		}
		time.Sleep(10 * time.Millisecond)
	}
	took := time.Since(began)
	late := time.After(eventMax)
	for heard := int64(0); heard != revision; {
		select {
		case answer := <-l.events[i]:
			if len(answer.Events) == 0 {
				l.faults.add("watches ended", "%s: %v", l.key(i), answer.Err())
				return took
			}
			for _, event := range answer.Events {
				_, other := l.failed.Load(string(event.Kv.Value))
				if !other && !event.IsCreate() && event.Kv.ModRevision != revision {
					l.faults.add("wrong events", "put %s at revision %d: %+v", value, revision, event)
				}
				if heard != revision {
					heard = event.Kv.ModRevision
				}
			}
		case <-late:
			l.faults.add("events missing", "put %s of %s at revision %d", value, l.key(i), revision)
			return took
		}
	}
	return took
}

// A member joins and receives 2 GiB, which must not cost the leader much memory. Reports how much it delays puts.
func TestJoin(t *testing.T) {
	const values, valueBytes, alone = 200_000, 10 << 10, 20 * time.Second
	ctx := within(t, 10*time.Minute)
	m := start(t, "--quota-backend-bytes=8589934592")
	c := m.connect()
	must(t, fill(ctx, c, "many/", values, strings.Repeat("x", valueBytes)))
	joining := prepare(t, nil, "new", "--quota-backend-bytes=8589934592", "--initial-cluster-state=existing")
	joining.command = append(joining.command, launch.InitialCluster(m, joining))
	// Another machine has a disk of its own.
	other, err := os.MkdirTemp("/dev/shm", "join")
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(other) })
	joining.command = append(joining.command, "--data-dir="+other)
	// Lets the last checkpoint end, and the system write what it has cached.
	time.Sleep(5 * time.Second)
	syscall.Sync()
	var before, during durations
	puts := func(length time.Duration, took *durations) {
		atRate(length, putsPerSecond, func(i int) {
			began := time.Now()
			_, err := c.Put(ctx, fmt.Sprint(i%1000), "value")
			must(t, err)
			took.add(time.Since(began))
		})
	}
	puts(alone, &before)
	memory, most := m.memory(), 0
	_, err = c.MemberAddAsLearner(ctx, []string{"http://" + joining.peer})
	must(t, err)
	began, joined := time.Now(), make(chan time.Duration)
	go func() {
		joining.run()
		direct := connectAll(t, []*member{joining})
		for {
			own, err := direct.Status(ctx, "http://"+joining.client)
			if err == nil && own.Header.Revision > values/100 {
				joined <- time.Since(began)
				return
			}
			time.Sleep(50 * time.Millisecond)
		}
	}()
	for took := time.Duration(0); took == 0; {
		puts(time.Second, &during)
		most = max(most, m.memory())
		select {
		case took = <-joined:
			t.Logf("joined after %v", took.Round(time.Millisecond))
		default:
		}
	}
	t.Logf("puts: %v; while the member joins: %v", &before, &during)
	t.Logf("leader: %d MiB before, at most %d MiB", memory, most)
	t.Logf("p99 of puts is %.2f times that before; target: at most 2", float64(during.of(0.99))/float64(before.of(0.99)))
	if most > memory+100 {
		t.Errorf("the leader needs %d MiB more", most-memory)
	}
}
