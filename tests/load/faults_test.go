package load

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	registers = 20
	faultTime = 5 * time.Second
	calmTime  = 5 * time.Second
	// How long writes may wait if a new leader has to be elected, and if not. The election timeout is 1 s.
	electionMax = 3 * time.Second
	shortMax    = time.Second
)

// Three members on machines of their own lose their network, their disk, their processor and their lives, one after the
// other. What clients see has to be a single history, without gaps.
func TestFaults(t *testing.T) {
	length := time.Duration(*seconds) * time.Second
	ctx := within(t, length+5*time.Minute)
	machines := startMachines(t, 3, "--auto-compaction-mode=periodic", "--auto-compaction-retention=5m")
	control := connectAll(t, members(machines))
	h := record(ctx, t, machines)
	leading := func() *machine {
		for {
			m := leader(ctx, control, members(machines))
			if i := slices.IndexFunc(machines, func(x *machine) bool { return x.member == m }); i >= 0 {
				return machines[i]
			}
			must(t, ctx.Err())
			time.Sleep(50 * time.Millisecond)
		}
	}
	any := func() *machine { return machines[rand.IntN(len(machines))] }
	wait := func() { time.Sleep(faultTime) }
	// Loses what some machines send to others.
	part := func(from []*machine, to ...*machine) {
		for _, x := range from {
			x.loseWhatGoesTo(to...)
		}
		wait()
		for _, x := range from {
			x.loseNothing(to...)
		}
	}
	isolate := func(x *machine) {
		x.loseWhatGoesTo(machines...)
		part(machines, x)
		x.loseNothing(machines...)
	}
	kinds := []struct {
		name string
		// Time without any write.
		silenceMax time.Duration
		do         func()
	}{
		{"leader isolated", electionMax, func() { isolate(leading()) }},
		{"anyone isolated", electionMax, func() { isolate(any()) }},
		{"leader heard by nobody", electionMax, func() { part([]*machine{leading()}, machines...) }},
		{"leader hears nobody", electionMax, func() { part(machines, leading()) }},
		{"leader loses one follower", shortMax, func() {
			x := leading()
			part([]*machine{x}, others(machines, x)[0])
		}},
		{"everyone loses packets", electionMax, func() {
			for ended := time.Now().Add(faultTime); time.Now().Before(ended); time.Sleep(100 * time.Millisecond) {
				x := any()
				x.loseWhatGoesTo(machines...)
				time.Sleep(30 * time.Millisecond)
				x.loseNothing(machines...)
			}
		}},
		{"leader killed", electionMax, func() { x := leading(); x.stop(syscall.SIGKILL); wait(); x.run() }},
		{"everyone killed", electionMax, func() {
			for _, x := range machines {
				x.stop(syscall.SIGKILL)
			}
			must(t, parallel(len(machines), len(machines), func(i int) error { machines[i].run(); return nil }))
		}},
		{"leader paused", electionMax, func() { x := leading(); x.signal(syscall.SIGSTOP); wait(); x.signal(syscall.SIGCONT) }},
		{"leader's disk frozen", shortMax, func() { thaw := leading().freezeDisk(); wait(); thaw() }},
		{"anyone's disk frozen", shortMax, func() { thaw := any().freezeDisk(); wait(); thaw() }},
		{"leader's disk full", shortMax, func() {
			x := leading()
			clear := x.fillDisk()
			wait()
			clear()
			// It may give up, and a service manager starts it again.
			if x.process.HasEnded() {
				x.run()
			}
		}},
		{"anyone replaced", shortMax, func() { x := any(); x.replace(ctx, connectAll(t, members(others(machines, x)))) }},
	}
	for began, i := time.Now(), 0; time.Since(began) < length; i++ {
		kind := kinds[i%len(kinds)]
		h.silence.Store(0)
		kind.do()
		during := time.Duration(h.silence.Swap(0)).Round(time.Millisecond)
		time.Sleep(calmTime)
		after := time.Duration(h.silence.Load()).Round(time.Millisecond)
		t.Logf("%s: no write for %v, afterwards for %v", kind.name, during, after)
		if max(during, after) > kind.silenceMax {
			t.Errorf("%s: wanted at most %v", kind.name, kind.silenceMax)
		}
		if time.Since(time.Unix(0, h.lastWrite.Load())) > time.Second {
			t.Errorf("%s: %v later there are still no writes", kind.name, calmTime)
		}
	}
	h.check(t)
}

// write is an acknowledged or observed write of a unique value.
type write struct{ key, value, revision int64 }

// history is what 100 writers, watchers of every member, holders of leases and of a lock have seen.
type history struct {
	faults  faults
	ctx     context.Context
	stop    context.CancelFunc
	working sync.WaitGroup
	// The newest revision that a completed call returned. Later calls must not return an older one.
	newest atomic.Int64
	// Nanoseconds.
	lastWrite, silence atomic.Int64
	// Additions to the counter, and those with an unknown result.
	counted, unsure atomic.Int64

	lock    sync.Mutex
	writes  []write
	reads   []write
	heard   [][]write
	took    durations
	control *clientv3.Client
}

const callMax = 4 * time.Second

func record(ctx context.Context, t *testing.T, machines []*machine) *history {
	h := &history{heard: make([][]write, len(machines)), control: connectAll(t, members(machines))}
	h.ctx, h.stop = context.WithCancel(ctx)
	t.Cleanup(func() { h.stop(); h.working.Wait() })
	h.lastWrite.Store(time.Now().UnixNano())
	for i := range machines {
		c := connectAll(t, members(machines[i:i+1]))
		go h.watch(ctx, i, c)
	}
	for i := range 100 {
		// Half of them know all members, the others one each: those with a healthy one must not notice anything.
		known := machines
		if only := i % (2 * len(machines)); only < len(machines) {
			known = machines[only : only+1]
		}
		c := connectAll(t, members(known))
		h.working.Go(func() { h.write(c, int64(i)) })
	}
	for i := range 20 {
		c := connectAll(t, members(machines))
		must(t, h.keepLease(c, i))
		h.working.Go(func() { h.dropLeases(c, i) })
	}
	for range 5 {
		c := connectAll(t, members(machines))
		h.working.Go(func() { h.count(c) })
	}
	return h
}

// write puts and gets in turn.
func (h *history) write(c *clientv3.Client, writer int64) {
	for n := int64(1); h.ctx.Err() == nil; n++ {
		key, value := rand.Int64N(registers), n<<10|writer
		name := fmt.Sprintf("register/%d", key)
		ctx, done := context.WithTimeout(context.Background(), callMax)
		before, began := h.newest.Load(), time.Now()
		if n%3 == 2 {
			reply, err := c.Get(ctx, name)
			if err == nil {
				seen := write{key: key, revision: reply.Header.Revision}
				if len(reply.Kvs) > 0 {
					seen.value, _ = strconv.ParseInt(string(reply.Kvs[0].Value), 10, 64)
				}
				h.completed(before, seen.revision, "read")
				h.lock.Lock()
				h.reads = append(h.reads, seen)
				h.lock.Unlock()
			}
		} else if reply, err := c.Put(ctx, name, strconv.FormatInt(value, 10)); err == nil {
			h.completed(before+1, reply.Header.Revision, "write")
			now := time.Now()
			h.took.add(now.Sub(began))
			if silence := now.UnixNano() - h.lastWrite.Swap(now.UnixNano()); silence > h.silence.Load() {
				h.silence.Store(silence)
			}
			h.lock.Lock()
			h.writes = append(h.writes, write{key, value, reply.Header.Revision})
			h.lock.Unlock()
		}
		done()
		time.Sleep(time.Duration(rand.IntN(200)) * time.Millisecond)
	}
}

// completed notes the revision of a call that started when `least` was the oldest it may return.
func (h *history) completed(least, revision int64, kind string) {
	if revision < least {
		h.faults.add("stale "+kind, "revision %d after %d", revision, least)
	}
	for {
		newest := h.newest.Load()
		if revision <= newest || h.newest.CompareAndSwap(newest, revision) {
			return
		}
	}
}

func (h *history) watch(ctx context.Context, member int, c *clientv3.Client) {
	last := int64(0)
	for reply := range c.Watch(ctx, "register/", clientv3.WithPrefix(), clientv3.WithRev(1)) {
		if err := reply.Err(); err != nil {
			if ctx.Err() == nil {
				h.faults.add("watches ended", "%v", err)
			}
			return
		}
		h.lock.Lock()
		for _, event := range reply.Events {
			if event.Kv.ModRevision <= last {
				h.faults.add("events out of order", "revision %d after %d", event.Kv.ModRevision, last)
			}
			last = event.Kv.ModRevision
			key, _ := strconv.ParseInt(string(event.Kv.Key[len("register/"):]), 10, 64)
			value, _ := strconv.ParseInt(string(event.Kv.Value), 10, 64)
			h.heard[member] = append(h.heard[member], write{key, value, last})
		}
		h.lock.Unlock()
	}
}

// keepLease renews a lease all the time. It must never expire.
func (h *history) keepLease(c *clientv3.Client, i int) error {
	grant, err := c.Grant(h.ctx, 30)
	if err != nil {
		return err
	}
	renewals, err := c.KeepAlive(h.ctx, grant.ID)
	if err != nil {
		return err
	}
	<-renewals
	h.working.Go(func() {
		last := time.Now()
		for range renewals {
			last = time.Now()
		}
		if h.ctx.Err() == nil {
			h.faults.add("leases lost", "%d, renewed %v ago", i, time.Since(last))
		}
	})
	return nil
}

// dropLeases lets leases expire, which must not happen early.
func (h *history) dropLeases(c *clientv3.Client, i int) {
	const ttl = 3 * time.Second
	key := fmt.Sprintf("dropped/%d", i)
	for h.ctx.Err() == nil {
		ctx, done := context.WithTimeout(h.ctx, callMax)
		began := time.Now()
		grant, err := c.Grant(ctx, int64(ttl/time.Second))
		var put *clientv3.PutResponse
		if err == nil {
			put, err = c.Put(ctx, key, "", clientv3.WithLease(grant.ID))
		}
		done()
		if err != nil {
			continue
		}
		ctx, done = context.WithTimeout(h.ctx, time.Minute)
		for reply := range c.Watch(ctx, key, clientv3.WithRev(put.Header.Revision+1)) {
			if len(reply.Events) > 0 {
				if lived := time.Since(began); lived < ttl {
					h.faults.add("leases expired early", "after %v", lived)
				}
				break
			}
		}
		if ctx.Err() != nil && h.ctx.Err() == nil {
			h.faults.add("leases that do not expire", "%d", grant.ID)
		}
		done()
	}
}

// count adds one to a counter while holding a lock.
func (h *history) count(c *clientv3.Client) {
	for h.ctx.Err() == nil {
		err := func() error {
			ctx, done := context.WithTimeout(h.ctx, 30*time.Second)
			defer done()
			session, err := concurrency.NewSession(c, concurrency.WithTTL(10), concurrency.WithContext(ctx))
			if err != nil {
				return err
			}
			defer session.Close()
			mutex := concurrency.NewMutex(session, "lock")
			if err := mutex.Lock(ctx); err != nil {
				return err
			}
			counter, err := c.Get(ctx, "counter")
			if err != nil {
				return err
			}
			value := int64(0)
			if len(counter.Kvs) > 0 {
				value, _ = strconv.ParseInt(string(counter.Kvs[0].Value), 10, 64)
			}
			reply, err := c.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpPut("counter", strconv.FormatInt(value+1, 10))).Commit()
			if err != nil {
				h.unsure.Add(1)
				return err
			}
			if reply.Succeeded {
				h.counted.Add(1)
			}
			return mutex.Unlock(ctx)
		}()
		if err != nil {
			time.Sleep(100 * time.Millisecond)
		}
	}
}

// check compares what everyone has seen with what the watchers have heard.
func (h *history) check(t *testing.T) {
	t.Helper()
	h.stop()
	h.working.Wait()
	ctx := within(t, time.Minute)
	end, err := h.control.Put(ctx, "register/0", "-1")
	must(t, err)
	for member := range h.heard {
		for h.lastHeard(member) < end.Header.Revision {
			if ctx.Err() != nil {
				t.Fatalf("the watcher of member %d has stopped at revision %d of %d", member, h.lastHeard(member), end.Header.Revision)
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
	h.lock.Lock()
	defer h.lock.Unlock()
	events := h.heard[0]
	for member, heard := range h.heard[1:] {
		if !slices.Equal(heard, events) {
			t.Errorf("the watchers of members 0 and %d have heard different events: %d and %d", member+1, len(events), len(heard))
		}
	}
	written, values := map[int64]write{}, map[int64]bool{}
	for _, event := range events {
		if values[event.value] {
			h.faults.add("writes done twice", "%+v", event)
		}
		written[event.revision], values[event.value] = event, true
	}
	for _, acknowledged := range h.writes {
		if written[acknowledged.revision] != acknowledged {
			h.faults.add("writes lost", "%+v; there is %+v", acknowledged, written[acknowledged.revision])
		}
	}
	slices.SortFunc(h.reads, func(a, b write) int { return cmp.Compare(a.revision, b.revision) })
	current, next := map[int64]int64{}, 0
	for _, read := range h.reads {
		for ; next < len(events) && events[next].revision <= read.revision; next++ {
			current[events[next].key] = events[next].value
		}
		if current[read.key] != read.value {
			h.faults.add("wrong reads", "%+v; it was %d", read, current[read.key])
		}
	}
	counter, err := h.control.Get(ctx, "counter")
	must(t, err)
	count, _ := strconv.ParseInt(string(counter.Kvs[0].Value), 10, 64)
	if certain := h.counted.Load(); count < certain || count > certain+h.unsure.Load() {
		t.Errorf("the counter is %d after %d certain and %d uncertain additions", count, certain, h.unsure.Load())
	}
	t.Logf("%d writes, %d reads, %d events, counted to %d; writes: %v", len(h.writes), len(h.reads), len(events), count, &h.took)
	h.faults.report(t)
}

func (h *history) lastHeard(member int) int64 {
	h.lock.Lock()
	defer h.lock.Unlock()
	if heard := h.heard[member]; len(heard) > 0 {
		return heard[len(heard)-1].revision
	}
	return 0
}
