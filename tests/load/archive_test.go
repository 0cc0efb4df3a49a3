package load

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"tests/launch"
)

const (
	archiveWriters, archiveKeys = 8, 25
	archivePause                = 5 * time.Millisecond
	archiveMoments              = 100
	// A first snapshot may be gigabytes.
	archiveStartMax = 10 * time.Minute
	// How much may be missing at the end.
	archiveLossMax = 10 * time.Second
)

// change is what was asked for. Between begun and done, it may have been made or not.
type change struct {
	key, value  string // No value: deleted.
	begun, done time.Time
}

// era is the time from the beginning of a cluster, or from its restore, to its end.
type era struct {
	lock    sync.Mutex
	changes map[string][]change
	// Of these moments, every one can be restored.
	first, last time.Time
	stopping    atomic.Bool
	writers     sync.WaitGroup
}

// startEra writes to a cluster that has these keys already.
func startEra(ctx context.Context, t *testing.T, members []*member, state map[string]string) *era {
	e := &era{changes: make(map[string][]change)}
	for key, value := range state {
		e.changes[key] = []change{{key: key, value: value}}
	}
	for i := range archiveWriters {
		client := connectAll(t, members)
		e.writers.Go(func() { e.write(ctx, client, i) })
	}
	return e
}

// do repeats a change until it is acknowledged or the cluster has ended.
func (e *era) do(ctx context.Context, key, value string, request func(context.Context) error) {
	e.lock.Lock()
	at := len(e.changes[key])
	e.changes[key] = append(e.changes[key], change{key: key, value: value, begun: time.Now()})
	e.lock.Unlock()
	for ctx.Err() == nil && !e.stopping.Load() {
		call, stop := context.WithTimeout(ctx, 5*time.Second)
		err := request(call)
		stop()
		if err == nil {
			e.lock.Lock()
			e.changes[key][at].done = time.Now()
			e.lock.Unlock()
			return
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// write changes keys of its own, one after the other. One of them belongs to a lease, and ends with it.
func (e *era) write(ctx context.Context, c *clientv3.Client, writer int) {
	leased, lease := fmt.Sprintf("%d/leased", writer), clientv3.LeaseID(0)
	for n := 0; ctx.Err() == nil && !e.stopping.Load(); n++ {
		key, value := fmt.Sprintf("%d/%02d", writer, n*7%archiveKeys), fmt.Sprint(time.Now().UnixNano())
		put := func(ctx context.Context) error {
			_, err := c.Put(ctx, key, value)
			return err
		}
		switch {
		case n%50 == 10:
			e.do(ctx, leased, value, func(ctx context.Context) error {
				granted, err := c.Grant(ctx, 3600)
				if err != nil {
					return err
				}
				lease = granted.ID
				_, err = c.Put(ctx, leased, value, clientv3.WithLease(lease))
				return err
			})
		case n%50 == 40:
			e.do(ctx, leased, "", func(ctx context.Context) error {
				_, err := c.Revoke(ctx, lease)
				if errors.Is(err, rpctypes.ErrLeaseNotFound) {
					return nil
				}
				return err
			})
		case n/archiveKeys%4 == 3:
			e.do(ctx, key, "", func(ctx context.Context) error {
				_, err := c.Delete(ctx, key)
				return err
			})
		default:
			e.do(ctx, key, value, put)
		}
		time.Sleep(archivePause)
	}
}

// differs names a key whose value is none that it can have had at that moment.
func (e *era) differs(state map[string]string, at time.Time) string {
	e.lock.Lock()
	defer e.lock.Unlock()
	for key := range state {
		if e.changes[key] == nil {
			return fmt.Sprintf("%s was never written", key)
		}
	}
	for key, changes := range e.changes {
		possible := []string{""}
		for _, made := range changes {
			switch {
			case !made.begun.Before(at.Add(time.Millisecond)):
			case made.done.After(at) || made.done.IsZero() && !made.begun.IsZero():
				possible = append(possible, made.value)
			default:
				possible = []string{made.value}
			}
		}
		if !slices.Contains(possible, state[key]) {
			return fmt.Sprintf("%s is %q instead of %q", key, state[key], possible)
		}
	}
	return ""
}

// end stops the writers and finds the moment of a state, which is the last that was archived.
func (e *era) end(t *testing.T, state func() map[string]string) map[string]string {
	t.Helper()
	ended := time.Now()
	e.stopping.Store(true)
	e.writers.Wait()
	latest := state()
	for e.last = ended; e.differs(latest, e.last) != ""; e.last = e.last.Add(-time.Millisecond) {
		if ended.Sub(e.last) > archiveLossMax {
			t.Fatalf("the latest state is of none of the last %v: %s", archiveLossMax, e.differs(latest, e.last))
		}
	}
	t.Logf("%v are missing at the end", ended.Sub(e.last))
	return latest
}

// archive is a place for one, and the process that writes there.
type archive struct {
	t         *testing.T
	place     string
	variables []string
	// Make the place unavailable and available.
	leave, comeBack func()
	// Where the archiver keeps what waits, and its log.
	scratch, log string
	process      *launch.Process
}

func (a *archive) tool(name string, arguments ...string) *exec.Cmd {
	command := exec.Command(filepath.Join(filepath.Dir(*binary), name), arguments...)
	command.Env = append(os.Environ(), a.variables...)
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command
}

// start runs an archiver, and waits for its next snapshot if it is to take one.
func (a *archive) start(members []*member, takesSnapshot bool) {
	var endpoints []string
	for _, m := range members {
		endpoints = append(endpoints, m.client)
	}
	before := a.snapshots()
	archiver := a.tool("etcdctl", "snapshot", "archive", a.place, "--endpoints="+strings.Join(endpoints, ","))
	archiver.Env = append(archiver.Env, "STATE_DIRECTORY="+a.scratch)
	process, err := launch.Start(archiver, a.log)
	must(a.t, err)
	a.process = process
	for deadline := time.Now().Add(archiveStartMax); takesSnapshot && a.snapshots() == before; time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			a.t.Fatal("no snapshot")
		}
	}
}

func (a *archive) snapshots() int {
	log, _ := os.ReadFile(a.log)
	return strings.Count(string(log), "saved ")
}

func (a *archive) stop(signal syscall.Signal) {
	a.process.Signal(signal)
	<-a.process.Alive.Done()
}

// restore writes the state of a moment to a directory; none: of the latest.
func (a *archive) restore(at time.Time, data string, options ...string) {
	arguments := append([]string{"snapshot", "restore", "--from=" + a.place, "--data-dir=" + data}, options...)
	if !at.IsZero() {
		arguments = append(arguments, "--at="+at.UTC().Format("2006-01-02T15:04:05.000Z"))
	}
	if said, err := a.tool("etcdutl", arguments...).CombinedOutput(); err != nil {
		a.t.Fatalf("%v: %s", err, said)
	}
}

// state restores a moment, and has a member serve it.
func (a *archive) state(ctx context.Context, at time.Time) map[string]string {
	data, err := os.MkdirTemp(a.t.TempDir(), "")
	must(a.t, err)
	defer os.RemoveAll(data)
	data = filepath.Join(data, "restored")
	a.restore(at, data)
	address := freeAddress(a.t)
	member, err := launch.Start(a.tool("etcd", "--data-dir="+data, "--listen-client-urls=http://"+address, "--log-level=error",
		"--advertise-client-urls=http://"+address, "--listen-peer-urls=http://"+freeAddress(a.t)), "")
	must(a.t, err)
	defer member.Stop(syscall.SIGKILL, stopMax)
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()})
	must(a.t, err)
	defer c.Close()
	for deadline := time.Now().Add(startMax); ; time.Sleep(20 * time.Millisecond) {
		call, stop := context.WithTimeout(ctx, time.Second)
		reply, err := c.Get(call, "", clientv3.WithPrefix())
		stop()
		if err != nil && time.Now().Before(deadline) {
			continue
		}
		must(a.t, err)
		state := make(map[string]string)
		for _, pair := range reply.Kvs {
			state[string(pair.Key)] = string(pair.Value)
			if isLeased := strings.HasSuffix(string(pair.Key), "leased"); isLeased != (pair.Lease != 0) {
				a.t.Errorf("%s belongs to lease %x", pair.Key, pair.Lease)
			}
			if pair.Lease != 0 {
				left, err := c.TimeToLive(ctx, clientv3.LeaseID(pair.Lease))
				must(a.t, err)
				if left.TTL <= 0 {
					a.t.Errorf("%s outlived its lease", pair.Key)
				}
			}
		}
		return state
	}
}

// run archives a cluster while everything fails in turn, restores it, goes on, and then compares moments with what was acknowledged.
func (a *archive) run() {
	t, away := a.t, time.Duration(*seconds)*time.Second
	if help, _ := a.tool("etcdctl", "snapshot", "archive", "--help").Output(); !strings.Contains(string(help), "--keep-hourly") {
		t.Skip("the etcdctl beside this etcd does not archive")
	}
	ctx := within(t, away+20*time.Minute)
	members := startCluster(t, 3)
	a.scratch = t.TempDir()
	a.log = filepath.Join(a.scratch, "log")
	a.start(members, true)
	before := startEra(ctx, t, members, nil)
	// Names of snapshots have whole seconds.
	time.Sleep(2 * time.Second)
	before.first = time.Now()
	kill := func(m *member) {
		m.stop(syscall.SIGKILL)
		time.Sleep(2 * time.Second)
		m.run()
		time.Sleep(3 * time.Second)
	}
	for _, m := range members {
		kill(m)
		a.stop(syscall.SIGKILL)
		time.Sleep(2 * time.Second)
		a.start(members, false)
	}
	a.leave()
	time.Sleep(away / 2)
	// What waits for the store outlasts the archiver.
	a.stop(syscall.SIGKILL)
	a.start(members, false)
	time.Sleep(away / 2)
	a.comeBack()
	new(exchangeLoad).replace(ctx, t, members, members[0], *binary)
	kill(members[1])
	time.Sleep(2 * archiveLossMax)
	// A disaster.
	for _, m := range members {
		m.signal(syscall.SIGKILL)
	}
	a.stop(syscall.SIGKILL)
	latest := before.end(t, func() map[string]string { return a.state(ctx, time.Time{}) })

	must(t, parallel(len(members), len(members), func(i int) error {
		m := members[i]
		<-m.process.Alive.Done()
		must(t, os.RemoveAll(m.data))
		a.restore(time.Time{}, m.data, fmt.Sprintf("--name=m%d", i), launch.InitialCluster(members...),
			"--initial-advertise-peer-urls=http://"+m.peer, "--bump-revision=1000000000", "--mark-compacted")
		m.run()
		return nil
	}))
	after := startEra(ctx, t, members, latest)
	a.start(members, true)
	time.Sleep(2 * time.Second)
	after.first = time.Now()
	kill(members[2])
	time.Sleep(2 * archiveLossMax)
	a.stop(syscall.SIGKILL)
	after.end(t, func() map[string]string { return a.state(ctx, time.Time{}) })

	var faults faults
	must(t, parallel(archiveMoments, 2, func(i int) error {
		e := []*era{before, after}[i%2]
		// The last archived state may have lasted a little longer than the archive can prove.
		at := e.first.Add(rand.N(e.last.Sub(e.first) - time.Second)).Truncate(time.Millisecond)
		if wrong := e.differs(a.state(ctx, at), at); wrong != "" {
			faults.add("wrong states", "at %v: %s", at, wrong)
		}
		return nil
	}))
	faults.report(t)
	for _, command := range []string{"list", "verify"} {
		said, err := a.tool("etcdutl", "backup", command, "--from="+a.place).CombinedOutput()
		t.Logf("%s", said)
		must(t, err)
	}
	changes := 0
	for _, e := range []*era{before, after} {
		for made := range maps.Values(e.changes) {
			changes += len(made)
		}
	}
	t.Logf("%d changes, %d moments", changes, archiveMoments)
}

// Every moment is restored as it was acknowledged, whatever fails. The store is away for the given number of seconds.
func TestArchiveInDirectory(t *testing.T) {
	place := filepath.Join(t.TempDir(), "archive")
	must(t, os.Mkdir(place, 0o700))
	a := &archive{t: t, place: place}
	a.leave = func() {
		must(t, os.Rename(place, place+".away"))
		// Leads nowhere, which is an error like that of a network file system.
		must(t, os.Symlink(place, place))
	}
	a.comeBack = func() {
		must(t, os.Remove(place))
		must(t, os.Rename(place+".away", place))
	}
	a.run()
}

// The same in a real object store.
func TestArchiveInObjectStore(t *testing.T) {
	program := os.Getenv("MINIO")
	if _, err := os.Stat(program); err != nil {
		t.Skip("MINIO=path names the object store; packaging/deps minio installs it")
	}
	address, data := freeAddress(t), t.TempDir()
	must(t, os.Mkdir(filepath.Join(data, "bucket"), 0o700))
	a := &archive{t: t, place: "s3://bucket/etcd", variables: []string{
		"AWS_ENDPOINT_URL=http://" + address, "AWS_ACCESS_KEY_ID=archiver", "AWS_SECRET_ACCESS_KEY=correct-horse-battery",
		"ETCD_BACKUP_ALLOW_UNENCRYPTED=true",
	}}
	var store *launch.Process
	a.comeBack = func() {
		server := exec.Command(program, "server", "--quiet", "--address="+address, "--console-address="+freeAddress(t), data)
		server.Env = []string{"MINIO_ROOT_USER=archiver", "MINIO_ROOT_PASSWORD=correct-horse-battery", "MINIO_UPDATE=off", "HOME=" + data}
		process, err := launch.Start(server, "")
		must(t, err)
		store = process
	}
	a.leave = func() { store.Stop(syscall.SIGKILL, stopMax) }
	a.comeBack()
	t.Cleanup(func() { a.leave() })
	a.run()
}
