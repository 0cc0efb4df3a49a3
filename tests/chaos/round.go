package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"tests/launch"
)

// round is the life of one cluster: it starts, suffers one fault after the other under load, and ends.
type round struct {
	plan
	*history
	ctx context.Context
	// The spare joins only during a fault, and has no clients.
	members  []*member
	spare    *member
	watchers []*watcher
	// Only with a witness.
	store   *store
	cleanup deferred
	// Whether the keys for slow transactions have been written.
	hasBallast bool
	// Whether authentication has been enabled.
	needsLogin atomic.Bool
	etcdctlLog *os.File
	// Then no other user of the machine's disk can delay a sync.
	hasDisksInMemory bool
	// Only in a trial. Without it, an exit needs a reason.
	units *units
}

// abort is the panic that ends a round early.
type abort struct{ error }

func must(err error) {
	if err != nil {
		panic(abort{err})
	}
}

// try returns the error with which a function aborts.
func try(do func()) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			aborted, is := cause.(abort)
			if !is {
				panic(cause)
			}
			err = aborted.error
		}
	}()
	do()
	return nil
}

// deferred runs functions in reverse order, even if some abort.
type deferred []func()

func (d *deferred) add(do func()) { *d = append(*d, do) }

func (d *deferred) run() {
	for _, do := range *d {
		defer do()
	}
	*d = nil
}

func playRound(ctx context.Context, p plan, directory string) *history {
	r := &round{plan: p, history: newHistory(), ctx: ctx}
	err := try(func() {
		defer r.cleanup.run()
		must(os.Mkdir(directory, 0o755))
		r.createCluster(directory)
		r.play()
	})
	if err != nil && !errors.Is(err, errRecorded) {
		r.violate(harness, nil, "%v", err)
	}
	for _, m := range r.everyone {
		r.repairs[m] = m.repairs()
		for _, term := range m.termsLed() {
			r.leaders[term] = append(r.leaders[term], m)
		}
	}
	return r.history
}

func (r *round) createCluster(directory string) {
	random := rand.New(rand.NewPCG(r.seed, 0))
	others, otherCount := split(*otherServers), 0
	if len(others) > 0 && *otherMembers > 0 {
		otherCount = min(*otherMembers, r.size)
	} else if len(others) > 0 && r.size > 1 {
		otherCount = 1 + random.IntN(r.size-1)
	}
	r.etcdctlLog, r.isEtcdctlUpstream = checked(os.Create(filepath.Join(directory, "etcdctl.log"))), isUpstream(etcdctl())
	r.cleanup.add(func() { must(r.etcdctlLog.Close()) })
	r.createBridge()
	for i := range r.size + 1 {
		m := newMember(i, *server, directory)
		if i < otherCount || otherCount == r.size {
			m.program, m.isOther = others[random.IntN(len(others))], true
		}
		m.isUpstream = isUpstream(m.program)
		r.createHost(m)
	}
	r.members, r.spare = r.everyone[:r.size:r.size], r.everyone[r.size]
	if hasWitness() {
		r.createStore(directory)
	}
	if random.IntN(3) == 0 {
		r.members[random.IntN(r.size)].priority = 1
	}
	hasSmallBudget := random.IntN(2) == 0
	for _, m := range r.everyone {
		m.hasSmallBudget = hasSmallBudget && !m.isOther
		m.repairsItself = r.hasDamage() && !m.isOther
	}
	fmt.Printf("round with seed %d: %v for %v, authentication %t, %d idle leases\n", r.seed, r.members, r.length, r.hasAuth, r.idleLeases)
	for _, m := range r.members {
		r.note("start %s: %s, priority %d, small budget %t", m, m.program, m.priority, m.hasSmallBudget)
		m.bootstrap = []string{launch.InitialCluster(r.members...)}
		m.start()
	}
}

func (r *round) createHost(m *member) {
	r.createNetwork(m)
	r.createDisk(m)
	m.connection = r.dial(m)
	r.cleanup.add(func() { m.Close(); m.kill() })
	r.everyone = append(r.everyone, m)
}

func (r *round) play() {
	r.awaitRecovery()
	if r.store != nil {
		r.addWitness()
	}
	if r.hasAuth {
		r.enableAuth()
	}
	r.grantIdleLeases()
	watching, stopWatching := context.WithCancel(r.ctx)
	load, stopLoad := context.WithCancel(r.ctx)
	var watchers, clients sync.WaitGroup
	defer func() { stopLoad(); stopWatching(); clients.Wait(); watchers.Wait() }()
	r.startWatchers(watching, &watchers)
	r.startClients(load, &clients)
	r.injectFaults()
	stopLoad()
	clients.Wait()
	r.note("the clients have stopped")
	// These read the whole history from storage.
	r.startWatchers(watching, &watchers)
	r.awaitExpiry()
	r.readFinalStates()
	r.readHashes()
	r.awaitWatchers(r.watchers, r.awaitRecovery())
	r.isComplete = true
	r.readStates()
	r.compareConfigurations()
}

// injectFaults draws without replacement, so that a round has as many different faults as fit.
func (r *round) injectFaults() {
	var deck []fault
	for i, end := uint64(1), r.now()+r.length; r.now() < end || i == 1; i++ {
		// A generator for each step, so that timing cannot change the choices of later ones.
		s := &step{round: r, random: rand.New(rand.NewPCG(r.seed, i))}
		if len(deck) == 0 {
			deck = slices.Clone(r.faults)
		}
		drawn := s.random.IntN(len(deck))
		s.perform(deck[drawn])
		deck = slices.Delete(deck, drawn, drawn+1)
		// A member that has restarted may have lost tokens, and would reject what others forward with them.
		for _, m := range r.everyone {
			m.logOut()
		}
		r.awaitWatchers(r.watchers, r.awaitRecovery())
	}
}

var errRecorded = errors.New("a violation has ended the round")

// await repeats an attempt until it succeeds. A hang violates a check and ends the round.
func (r *round) await(check string, suspects []*member, what string, attempt func(context.Context) error) {
	for end := time.Now().Add(hangMax); ; time.Sleep(100 * time.Millisecond) {
		must(r.ctx.Err())
		if r.units != nil {
			r.units.supervise()
		}
		_, err := call(r.ctx, requestTimeout()+time.Second, attempt)
		if err == nil {
			return
		}
		if time.Now().After(end) {
			r.violate(check, suspects, "waited %v for %s: %v", hangMax, what, err)
			must(errRecorded)
		}
	}
}

// awaitRecovery waits until every member has acknowledged a write, and returns the last revision.
func (r *round) awaitRecovery() (revision int64) {
	for _, m := range r.members {
		r.await(recovery, nil, "a write at "+m.String(), func(ctx context.Context) error {
			r.restartExited()
			reply, err := m.kv.Put(ctx, &pb.PutRequest{Key: []byte("probe")})
			revision = reply.GetHeader().GetRevision()
			return err
		})
	}
	for _, m := range r.members {
		m.mayExit = false
	}
	return revision
}

// hasAuthStorePanic reports whether a log of etcd ends with the panic of a permission check in a closed database.
func hasAuthStorePanic(log []byte) bool {
	stack := log[bytes.LastIndex(log, []byte("\n{"))+1:]
	return bytes.Contains(stack, []byte("bbolt.(*Tx).Bucket(")) && bytes.Contains(stack, []byte("auth.(*authStore)."))
}

func (r *round) restartExited() {
	if r.units != nil {
		return
	}
	for _, m := range r.members {
		if !m.HasEnded() {
			continue
		}
		if m.isUpstream && hasAuthStorePanic(checked(os.ReadFile(m.log))) {
			r.excuse(crashes, "%s has read its users from the database that a snapshot replaced", m)
		} else if !m.mayExit || m.exitsCleanly && m.State().ExitCode() != exitFailure {
			// The server under test must not panic at a full disk. Anyone is a suspect: a peer's message can crash a member.
			r.violate(crashes, nil, "%s has ended: %v", m, m.State())
			must(errRecorded)
		}
		r.note("restart %s after %v", m.name, m.State())
		m.start()
	}
}

func (r *round) readFinalStates() {
	for _, m := range r.members {
		r.await(recovery, nil, "a read at "+m.String(), func(ctx context.Context) error {
			reply, err := m.kv.Range(ctx, &pb.RangeRequest{Key: allKeys, RangeEnd: allKeys})
			if err == nil {
				state := finalState{m, reply.Header.Revision, map[string]change{}}
				for _, kv := range reply.Kvs {
					state.keys[string(kv.Key)] = changeOf(kv, false)
				}
				r.finalStates = append(r.finalStates, state)
			}
			return err
		})
	}
}

// readHashes has every member hash its history up to the same revision.
func (r *round) readHashes() {
	revision := r.awaitRecovery()
	for _, m := range r.members {
		r.await(recovery, nil, "a hash at "+m.String(), func(ctx context.Context) error {
			reply, err := m.maintenance.HashKV(ctx, &pb.HashKVRequest{Revision: revision})
			if err == nil {
				r.hashes[reply.Hash] = append(r.hashes[reply.Hash], m)
			}
			return err
		})
	}
}
