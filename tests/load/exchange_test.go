package load

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// exchangeLoad counts keys up and remembers what was acknowledged, keeps leases alive, and follows everything from the first revision.
type exchangeLoad struct {
	faults  faults
	client  *clientv3.Client
	working sync.WaitGroup
	stop    context.CancelFunc

	mutex sync.Mutex
	// The value acknowledged at each revision.
	acknowledged map[int64]string
	events       map[int64]string
	newest       atomic.Int64
	leases       []clientv3.LeaseID

	writes, failed atomic.Int64
	// The writes of each writer that have ended.
	ended [exchangeWriters]atomic.Int64
	// The longest time without any acknowledged write, and when the last one was.
	silence, last atomic.Int64
	lastError     atomic.Value
	began         time.Time
}

const exchangeWriters, exchangeLeases, exchangeTTL = 20, 10, 10

func startExchangeLoad(ctx context.Context, t *testing.T, members []*member) *exchangeLoad {
	l := &exchangeLoad{
		client: connectAll(t, members), began: time.Now(),
		acknowledged: make(map[int64]string), events: make(map[int64]string),
	}
	load, stop := context.WithCancel(ctx)
	l.stop = stop
	for range exchangeLeases {
		granted, err := l.client.Grant(ctx, exchangeTTL)
		must(t, err)
		l.leases = append(l.leases, granted.ID)
		answers, err := l.client.KeepAlive(load, granted.ID)
		must(t, err)
		l.working.Go(func() {
			for range answers {
			}
			if load.Err() == nil {
				l.faults.add("leases lost", "%x", granted.ID)
			}
		})
	}
	events := l.client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(1))
	go l.follow(events)
	for i := range exchangeWriters {
		client := connectAll(t, members)
		l.working.Go(func() {
			key, highest := fmt.Sprintf("counter/%02d", i), int64(0)
			for n := 1; load.Err() == nil; n++ {
				reply, err := client.Put(ctx, key, strconv.Itoa(n))
				l.writes.Add(1)
				l.ended[i].Add(1)
				if err != nil {
					l.failed.Add(1)
					l.lastError.Store(err.Error())
					continue
				}
				if reply.Header.Revision <= highest {
					l.faults.add("revisions fell", "%d after %d", reply.Header.Revision, highest)
				}
				highest = reply.Header.Revision
				now := int64(time.Since(l.began))
				if silence := now - l.last.Swap(now); silence > l.silence.Load() {
					l.silence.Store(silence)
				}
				l.mutex.Lock()
				l.acknowledged[highest] = key + "=" + strconv.Itoa(n)
				l.mutex.Unlock()
				time.Sleep(2 * time.Millisecond)
			}
		})
	}
	return l
}

func (l *exchangeLoad) follow(events clientv3.WatchChan) {
	for answer := range events {
		if err := answer.Err(); err != nil {
			l.faults.add("watches ended", "%v", err)
		}
		for _, event := range answer.Events {
			// Each write has a revision of its own.
			if expected := l.newest.Load() + 1; event.Kv.ModRevision != expected && expected > 1 {
				l.faults.add("events missing or doubled", "revision %d instead of %d", event.Kv.ModRevision, expected)
			}
			l.mutex.Lock()
			l.events[event.Kv.ModRevision] = string(event.Kv.Key) + "=" + string(event.Kv.Value)
			l.mutex.Unlock()
			l.newest.Store(event.Kv.ModRevision)
		}
	}
}

// settle waits until all writes that have begun have ended. Some do so only when they time out.
func (l *exchangeLoad) settle() {
	var before [exchangeWriters]int64
	for i := range before {
		before[i] = l.ended[i].Load()
	}
	for i := range before {
		for deadline := time.Now().Add(startMax); l.ended[i].Load() < before[i]+2 && time.Now().Before(deadline); {
			time.Sleep(10 * time.Millisecond)
		}
	}
}

// step runs a part of the exchange, and says how long it took and what it cost.
func (l *exchangeLoad) step(t *testing.T, name string, part func()) (failed int64, silence time.Duration) {
	l.silence.Store(0)
	writes, before, began := l.writes.Load(), l.failed.Load(), time.Now()
	part()
	took := time.Since(began)
	time.Sleep(time.Second)
	l.settle()
	failed, silence = l.failed.Load()-before, time.Duration(l.silence.Load())
	t.Logf("%s: %v, %d of %d writes failed, none for %v", name, took.Round(time.Millisecond), failed,
		l.writes.Load()-writes, silence.Round(time.Millisecond))
	if failed > 0 {
		t.Logf("  the last one: %v", l.lastError.Load())
	}
	return failed, silence
}

// compare wants the same data on all members.
func (l *exchangeLoad) compare(ctx context.Context, t *testing.T, members []*member) {
	t.Helper()
	now, err := l.client.Get(ctx, "x")
	must(t, err)
	hashes := make(map[uint32][]string)
	for _, m := range members {
		for deadline := time.Now().Add(startMax); ; time.Sleep(20 * time.Millisecond) {
			reply, err := l.client.HashKV(ctx, "http://"+m.client, now.Header.Revision)
			if err == nil {
				hashes[reply.Hash] = append(hashes[reply.Hash], m.client)
				break
			}
			if time.Now().After(deadline) {
				t.Fatalf("no hash from %s: %v", m.client, err)
			}
		}
	}
	if len(hashes) != 1 {
		l.faults.add("hashes differ", "at revision %d: %v", now.Header.Revision, hashes)
	}
}

func (l *exchangeLoad) finish(ctx context.Context, t *testing.T) {
	for _, lease := range l.leases {
		left, err := l.client.TimeToLive(ctx, lease)
		must(t, err)
		if left.TTL <= 0 {
			l.faults.add("leases gone", "%x", lease)
		}
	}
	l.stop()
	l.working.Wait()
	now, err := l.client.Get(ctx, "x")
	must(t, err)
	for deadline := time.Now().Add(eventMax); l.newest.Load() < now.Header.Revision && time.Now().Before(deadline); {
		time.Sleep(10 * time.Millisecond)
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for revision, value := range l.acknowledged {
		if seen := l.events[revision]; seen != value {
			l.faults.add("acknowledged writes lost", "%s at revision %d, where the watch has %q", value, revision, seen)
		}
	}
	t.Logf("%d writes, %d failed, %d events", l.writes.Load(), l.failed.Load(), len(l.events))
	l.faults.report(t)
}

// former is the upstream etcd whose members are exchanged, and its minor version.
func former(t *testing.T) (path, version string) {
	path = os.Getenv("FORMER_ETCD")
	if path == "" {
		t.Skip("FORMER_ETCD=path names the upstream etcd to come from and go back to")
	}
	text, err := exec.Command(path, "--version").Output()
	must(t, err)
	_, after, _ := strings.Cut(string(text), "etcd Version: ")
	numbers := strings.Split(after, ".")
	return path, numbers[0] + "." + numbers[1]
}

// run starts a member with another program on the same data.
func (m *member) runWith(path string, options ...string) {
	arguments := m.command[1:]
	kept := []string{path}
	for _, argument := range arguments {
		if !strings.HasPrefix(argument, "--cluster-version-max") {
			kept = append(kept, argument)
		}
	}
	m.command = append(kept, options...)
	m.run()
}

// A cluster of upstream etcd is taken over in place, one member after the other, and given back the same way.
func TestExchangeInPlace(t *testing.T) {
	ctx := within(t, 10*time.Minute)
	path, version := former(t)
	ours := *binary
	*binary = path
	members := startCluster(t, 3)
	*binary = ours
	load := startExchangeLoad(ctx, t, members)
	time.Sleep(2 * time.Second)
	for i, m := range members {
		load.step(t, fmt.Sprintf("member %d from %s", i, version), func() {
			m.stop(syscall.SIGTERM)
			m.runWith(ours, "--cluster-version-max="+version)
		})
		load.compare(ctx, t, members)
	}
	// In this time, a newer cluster version would close the way back.
	time.Sleep(5 * time.Second)
	for i, m := range members {
		failed, _ := load.step(t, fmt.Sprintf("member %d back to %s", i, version), func() {
			m.stop(syscall.SIGTERM)
			tool := filepath.Join(filepath.Dir(ours), "etcdutl")
			said, err := exec.Command(tool, "migrate", "--data-dir="+m.data, "--to="+version).CombinedOutput()
			if err != nil {
				t.Fatalf("%v: %s", err, said)
			}
			m.runWith(path)
		})
		if failed > 0 {
			load.faults.add("writes failed", "%d when member %d stopped", failed, i)
		}
		load.compare(ctx, t, members)
	}
	load.finish(ctx, t)
}

// replace removes a member, and adds and starts a new one in its place.
func (l *exchangeLoad) replace(ctx context.Context, t *testing.T, members []*member, m *member, path string, options ...string) {
	// The calls at a member finish before it is removed, if one of this server is asked to remove it.
	var others, asked []*member
	for _, other := range members {
		if other != m {
			others = append(others, other)
		}
		if other.command[0] == *binary {
			asked = append(asked, other)
		}
	}
	if asked == nil {
		asked = others
	}
	client, remover := connectAll(t, others), connectAll(t, asked)
	listed, err := client.MemberList(ctx)
	must(t, err)
	var id uint64
	var cluster []string
	for _, other := range listed.Members {
		if other.PeerURLs[0] == "http://"+m.peer {
			id = other.ID
		}
		cluster = append(cluster, other.Name+"="+other.PeerURLs[0])
	}
	patiently := func(change func(context.Context) error) {
		// A member that has just started does not count for five seconds.
		for deadline := time.Now().Add(startMax); ; time.Sleep(100 * time.Millisecond) {
			short, stop := context.WithTimeout(ctx, 5*time.Second)
			err := change(short)
			stop()
			if err == nil {
				return
			}
			if time.Now().After(deadline) {
				t.Fatal(err)
			}
		}
	}
	patiently(func(ctx context.Context) error {
		_, err := remover.MemberRemove(ctx, id)
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			return nil
		}
		return err
	})
	if !m.process.EndsWithin(stopMax) {
		t.Fatalf("the removed member does not stop")
	}
	must(t, os.RemoveAll(m.data))
	patiently(func(ctx context.Context) error {
		_, err := client.MemberAdd(ctx, []string{"http://" + m.peer})
		return err
	})
	options = append(options, "--initial-cluster-state=existing", "--initial-cluster="+strings.Join(cluster, ","))
	m.runWith(path, options...)
}

// leadByOurs moves the lead to a member of this server, if there is one.
func (l *exchangeLoad) leadByOurs(ctx context.Context, t *testing.T, members []*member, ours string) {
	led := leader(ctx, l.client, members)
	if led == nil || led.command[0] == ours {
		return
	}
	for _, next := range members {
		if next.command[0] != ours {
			continue
		}
		status, err := l.client.Status(ctx, "http://"+next.client)
		must(t, err)
		_, err = connectAll(t, []*member{led}).MoveLeader(ctx, status.Header.MemberId)
		must(t, err)
		l.settle()
		return
	}
}

// The same by removing and adding members, without their data.
func TestExchangeRolling(t *testing.T) {
	ctx := within(t, 10*time.Minute)
	path, version := former(t)
	ours := *binary
	*binary = path
	members := startCluster(t, 3)
	*binary = ours
	load := startExchangeLoad(ctx, t, members)
	time.Sleep(2 * time.Second)
	exchange := func(path, direction string, options ...string) {
		for i, m := range members {
			load.leadByOurs(ctx, t, members, ours)
			led := leader(ctx, load.client, members)
			isOurs := led != nil && led.command[0] == ours
			who := map[bool]string{true: "ours", false: "Go"}[isOurs]
			if led == m {
				who += ", itself"
			}
			failed, silence := load.step(t, fmt.Sprintf("member %d %s %s, led by %s", i, direction, version, who), func() {
				load.replace(ctx, t, members, m, path, options...)
			})
			if isOurs && (failed > 5 || silence > 500*time.Millisecond) {
				load.faults.add("writes failed or waited", "%d, %v, member %d %s", failed, silence, i, direction)
			}
			load.compare(ctx, t, members)
		}
	}
	exchange(ours, "from", "--cluster-version-max="+version)
	exchange(path, "back to")
	load.finish(ctx, t)
}
