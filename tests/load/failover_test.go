package load

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// workload writes unique keys and keeps leases alive at all members, and checks afterwards what became of them.
type workload struct {
	t       *testing.T
	ctx     context.Context
	members []*member
	client  *clientv3.Client
	faults  faults
	// Keys that were acknowledged.
	written sync.Map
	// Writes that failed although their member was up during the whole call.
	failed faults
	// For each member, how often it was killed plus how often it came back: odd while it is down.
	changes []atomic.Int64
	// The time of the last acknowledgement, and the longest time between two.
	last, gap atomic.Int64
	leases    []clientv3.LeaseID
	stop      func()
}

func failoverServers() []string {
	if *other != "" {
		return []string{*binary, *binary, *other}
	}
	return []string{*binary, *binary, *binary}
}

func startWorkload(t *testing.T, cluster []*linked) *workload {
	const writers, leases, leaseSeconds = 18, 12, 5
	w := &workload{t: t, ctx: within(t, time.Hour), changes: make([]atomic.Int64, len(cluster))}
	for _, m := range cluster {
		m.launch()
		w.members = append(w.members, m.member)
	}
	for _, m := range cluster {
		m.awaitHealth()
	}
	w.client = connectAll(t, w.members)
	load, stop := context.WithCancel(w.ctx)
	var running sync.WaitGroup
	w.stop = func() { stop(); running.Wait() }
	t.Cleanup(w.stop)
	for range leases {
		c := connectAll(t, w.members)
		lease, err := c.Grant(w.ctx, leaseSeconds)
		must(t, err)
		w.leases = append(w.leases, lease.ID)
		renewals, err := c.KeepAlive(t.Context(), lease.ID)
		must(t, err)
		go func() {
			for range renewals {
			}
		}()
	}
	w.last.Store(time.Now().UnixNano())
	for writer := range writers {
		// Each stays with one member, so that a failure can be attributed to it.
		at := writer % len(w.members)
		c := connectAll(t, w.members[at:at+1])
		running.Go(func() {
			for n := 0; load.Err() == nil; n++ {
				key := fmt.Sprint("key/", writer, "/", n)
				changes, began := w.changes[at].Load(), time.Now()
				if _, err := c.Put(w.ctx, key, "x"); err == nil {
					w.written.Store(key, true)
					now := time.Now().UnixNano()
					if gap := now - w.last.Swap(now); gap > w.gap.Load() {
						w.gap.Store(gap)
					}
				} else if changes%2 == 0 && w.changes[at].Load() == changes {
					w.failed.add(err.Error(), "%s at m%d after %v", key, at, time.Since(began))
				}
				time.Sleep(rand.N(10 * time.Millisecond))
			}
		})
	}
	return w
}

func (w *workload) leader() int {
	for ; w.ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
		found := leader(w.ctx, w.client, w.members)
		for i, m := range w.members {
			if m == found {
				return i
			}
		}
	}
	w.t.Fatal("nobody leads")
	return 0
}

func (w *workload) term() (term uint64) {
	for _, endpoint := range w.client.Endpoints() {
		status, err := w.client.Status(w.ctx, endpoint)
		must(w.t, err)
		term = max(term, status.RaftTerm)
	}
	return term
}

// check ends the load. No acknowledged write is missing, none was applied twice, and all leases are alive.
func (w *workload) check() {
	w.stop()
	for _, m := range w.members {
		reply, err := m.connect().Get(w.ctx, "key/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
		must(w.t, err)
		found := map[string]bool{}
		for _, kv := range reply.Kvs {
			found[string(kv.Key)] = true
			if kv.Version != 1 {
				w.faults.add("applied twice", "%s has version %d", kv.Key, kv.Version)
			}
		}
		acknowledged := 0
		for key := range w.written.Range {
			if acknowledged++; !found[key.(string)] {
				w.faults.add("lost", "%s", key)
			}
		}
		if acknowledged == 0 {
			w.t.Error("no write was acknowledged")
		}
		w.t.Logf("%d writes acknowledged, %d applied", acknowledged, len(found))
	}
	for _, lease := range w.leases {
		left, err := w.client.TimeToLive(w.ctx, lease)
		must(w.t, err)
		if left.TTL < 0 {
			w.faults.add("lease expired", "%x", lease)
		}
	}
	w.faults.report(w.t)
}

// checkNoWriteFailed only logs the failures in a mixed cluster, where a member cannot know that a proposal is lost.
func (w *workload) checkNoWriteFailed() {
	if *other == "" {
		w.failed.report(w.t)
		return
	}
	w.t.Logf("writes that failed at surviving members: %v", w.failed.count)
}

// The leader is killed 100 times under load. No write fails at the other members.
func TestFailoverAfterKills(t *testing.T) {
	cluster := prepareLinked(t, failoverServers(), "http://", 2*time.Millisecond)
	w := startWorkload(t, cluster)
	var gaps durations
	for range 100 {
		// A member that was dead within the last election timeout does not count towards a quick election.
		time.Sleep(1300*time.Millisecond + rand.N(100*time.Millisecond))
		leader := w.leader()
		m := cluster[leader]
		w.gap.Store(0)
		w.changes[leader].Add(1)
		m.link.refuse()
		m.stop(syscall.SIGKILL)
		time.Sleep(200 * time.Millisecond)
		for killed := time.Now().UnixNano(); w.last.Load() < killed && w.ctx.Err() == nil; {
			time.Sleep(5 * time.Millisecond)
		}
		gaps.add(time.Duration(w.gap.Load()))
		m.link.open()
		m.run()
		w.changes[leader].Add(1)
	}
	t.Logf("times without writes: %v", &gaps)
	w.check()
	w.checkNoWriteFailed()
}

// Leadership is transferred 100 times under load. No write fails.
func TestFailoverByTransfers(t *testing.T) {
	cluster := prepareLinked(t, failoverServers(), "http://", 2*time.Millisecond)
	w := startWorkload(t, cluster)
	var clients []*client
	var ids []uint64
	for _, m := range w.members {
		c := m.connect()
		status, err := c.Status(w.ctx, c.Endpoints()[0])
		must(t, err)
		clients, ids = append(clients, c), append(ids, status.Header.MemberId)
	}
	for transfers := 0; transfers < 100; {
		time.Sleep(200*time.Millisecond + rand.N(200*time.Millisecond))
		from := w.leader()
		to := (from + 1 + rand.N(len(ids)-1)) % len(ids)
		ctx, cancel := context.WithTimeout(w.ctx, 10*time.Second)
		if _, err := clients[from].MoveLeader(ctx, ids[to]); err == nil {
			transfers++
		} else {
			t.Logf("the transfer from m%d to m%d does not count: %v", from, to, err)
		}
		cancel()
	}
	w.check()
	w.checkNoWriteFailed()
}

// Connections are reset and refused for a minute each, while the leader is healthy.
func TestFailoverIsNotCausedByResets(t *testing.T) {
	// The members whose proxies restart; they cannot be dialled, but can dial. With those of the leader and a follower, that
	// follower has no connection with the leader in either direction.
	for name, broken := range map[string]func(leader int) []int{
		"one follower's connections": func(leader int) []int { return []int{leader, (leader + 1) % 3} },
		"the leader's proxy":         func(leader int) []int { return []int{leader} },
		"all proxies":                func(int) []int { return []int{0, 1, 2} },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := prepareLinked(t, failoverServers(), "http://", 2*time.Millisecond)
			w := startWorkload(t, cluster)
			leader, term := w.leader(), w.term()
			for end := time.Now().Add(time.Minute); time.Now().Before(end); {
				time.Sleep(300*time.Millisecond + rand.N(300*time.Millisecond))
				for _, i := range broken(leader) {
					cluster[i].link.close()
				}
				time.Sleep(rand.N(250 * time.Millisecond))
				for _, i := range broken(leader) {
					cluster[i].link.open()
				}
			}
			if now := w.term(); now != term {
				t.Errorf("the term went from %d to %d", term, now)
			}
			w.check()
		})
	}
}
