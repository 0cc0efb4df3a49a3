package main

import (
	"bytes"
	"context"
	"errors"
	"os"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// All servers log these.
const leaderFoundLine, snapshotLine = "elected leader", "receiving database snapshot"

// lagFaults let a member's state machine or disk fall behind its log, and stop the member meanwhile.
var lagFaults = []fault{
	{"slow-apply", 1, aimed((*step).slowApply)},
	{"slow-disk", 1, aimed(func(s *step, m *member) { s.slowDisk(m) })},
	{"stop-in-change", 1, aimed(func(s *step, m *member) { s.withoutWitness(func() { s.stopInChange(m) }) })},
	{"stop-in-log", 3, aimed((*step).stopInLog)},
	{"stop-in-snapshot", 3, aimed((*step).stopInSnapshot)},
	{"stop-learner", 2, aimed(func(s *step, _ *member) { s.withoutWitness(s.stopLearner) })},
}

func aimed(inject func(*step, *member)) func(*step) {
	return func(s *step) { inject(s, s.members[s.random.IntN(len(s.members))]) }
}

// stopInChange stops a member while an addition, a promotion or a removal waits behind a slow transaction.
func (s *step) stopInChange(m *member) {
	verify, txn := s.expectIntact(m), s.slowTxn(m)
	change, id := addition(s.spare, true), uint64(0)
	switch s.random.IntN(3) {
	case 0:
		change, id = promotion, s.joinAsLearner(s.spare)
	case 1:
		change, id = removal, s.reconfigure(s.spare, change)
	}
	s.interruptChange(txn, change, id, func() { s.terminate(m) })
	m.start()
	s.awaitRecovery()
	s.reconfigure(s.spare, change)
	verify()
	s.leave(s.spare)
}

func (s *step) interruptChange(txn *pb.TxnRequest, change memberChange, id uint64, interrupt func()) {
	var running sync.WaitGroup
	defer running.Wait()
	leader := s.leader()
	s.startSlowApply(leader, txn, &running)
	running.Go(func() {
		s.attempt(change.verb+" "+s.spare.name, func(ctx context.Context) error { return change.request(ctx, leader.cluster, id) })
	})
	s.sleep(slowApplyTime/8, slowApplyTime/2)
	interrupt()
}

// stopInLog stops a member while it catches up with a slow transaction and a membership change.
func (s *step) stopInLog(m *member) {
	verify, txn := s.expectIntact(m), s.slowTxn(m)
	// The addition comes first, because it is rejected while a member is down.
	change := removal
	if s.random.IntN(2) == 0 {
		change = promotion
		s.joinAsLearner(s.spare)
	} else {
		s.reconfigure(s.spare, addition(s.spare, true))
	}
	s.terminate(m)
	s.absent = m
	// One attempt: on a busy machine, repeating it after each timeout would never end.
	var running sync.WaitGroup
	peer := s.peers(m)[0]
	s.awaitWrite(peer)
	s.startSlowApply(peer, txn, &running)
	running.Wait()
	s.reconfigure(s.spare, change)
	s.interruptCatchUp(m, false)
	verify()
	s.leave(s.spare)
}

// stopInSnapshot stops a member while it receives a snapshot, and replays a membership change that is older than that.
func (s *step) stopInSnapshot(m *member) {
	verify, txn, change := s.expectIntact(m), s.slowTxn(m), addition(s.spare, true)
	// An orderly stop might apply the change.
	s.interruptChange(txn, change, 0, func() { s.note("kill %s", m.name); m.kill() })
	s.absent = m
	// The addition may have failed. After a write, each member knows.
	for _, peer := range without(s.members, m) {
		s.awaitWrite(peer)
	}
	s.leave(s.spare)
	s.catchUpBySnapshot(m)
	verify()
}

// stopLearner stops a learner that has joined by a snapshot. It learns of its promotion from another.
func (s *step) stopLearner() {
	m := s.spare
	s.outrunLog()
	id := s.joinAsLearner(m)
	s.compareConfigurations()
	verify, leader := s.expectIntact(m), s.leader()
	s.terminate(m)
	// It is rejected once the learner is too far behind.
	s.attempt("promote "+m.name, func(ctx context.Context) error { return promotion.request(ctx, leader.cluster, id) })
	s.catchUpBySnapshot(m)
	s.reconfigure(m, promotion)
	verify()
	s.leave(m)
}

// outrunLog commits entries until the leader has reason to compact what an absent member needs.
func (s *step) outrunLog() {
	// A leader may keep its log for a member that was active recently.
	sleep(s.ctx, 2*electionTimeout)
	const writers = 50
	leader := s.leader()
	var running sync.WaitGroup
	var failures [writers]error
	for i := range writers {
		running.Go(func() {
			failures[i] = try(func() {
				for range (snapshotCount+catchUpEntries)/writers + 2 {
					s.await(recovery, nil, "a deletion at "+leader.String(), func(ctx context.Context) error {
						// An entry without an event, which costs the watchers nothing.
						_, err := leader.kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("missing")})
						return err
					})
				}
			})
		})
	}
	running.Wait()
	must(errors.Join(failures[:]...))
}

// catchUpBySnapshot starts a member after the leader has compacted its log.
func (s *step) catchUpBySnapshot(m *member) {
	s.outrunLog()
	if s.random.IntN(3) > 0 {
		s.interruptCatchUp(m, true)
		return
	}
	// A restart hides what the installation has left wrong in memory, so sometimes the comparison comes first.
	s.note("start %s, and let it catch up", m.name)
	m.start()
	s.absent = nil
	s.awaitCatchUp(m)
	s.compareConfigurations()
	s.terminate(m)
	m.start()
}

// interruptCatchUp starts a member, stops it soon after it has found the leader, and starts it again.
func (s *step) interruptCatchUp(m *member, needsSnapshot bool) {
	leaders, snapshots := m.countInLog(leaderFoundLine), m.countInLog(snapshotLine)
	s.note("start %s", m.name)
	m.start()
	s.await(recovery, nil, m.String()+" to find the leader", func(ctx context.Context) error {
		for ; ctx.Err() == nil && m.countInLog(leaderFoundLine) == leaders; sleep(ctx, 20*time.Millisecond) {
			s.requireRunning(m)
		}
		return ctx.Err()
	})
	heal, window := func() {}, slowApplyTime
	if s.random.IntN(3) == 0 {
		heal, window = s.slowDisk(m), 5*slowApplyTime
	}
	if needsSnapshot {
		// None may come: etcd keeps its log for a while after it has sent one.
		for end := s.now() + 2*electionTimeout; s.now() < end && m.countInLog(snapshotLine) == snapshots; {
			s.sleep(10*time.Millisecond, 20*time.Millisecond)
		}
		// Receiving and installing it can take a few milliseconds, or wait for the replay.
		window >>= s.random.IntN(6)
	}
	s.sleep(window/8, window)
	s.terminate(m)
	heal()
	path := "without a snapshot"
	if m.countInLog(snapshotLine) > snapshots {
		path = "with a snapshot"
	}
	s.note("start %s, which was catching up %s", m.name, path)
	s.catchUps[path]++
	m.start()
	s.absent = nil
}

func (m *member) countInLog(text string) int {
	log, err := os.ReadFile(m.log)
	must(err)
	return bytes.Count(log, []byte(text))
}

func (r *round) requireRunning(m *member) {
	if m.HasEnded() {
		r.violate(crashes, nil, "%s has ended: %v", m, m.State())
		must(errRecorded)
	}
}

// terminate stops a member with SIGTERM.
func (s *step) terminate(m *member) {
	s.note("terminate %s", m.name)
	s.requireRunning(m)
	if !m.Stop(syscall.SIGTERM, hangMax) {
		s.violate(orderlyStop, []*member{m}, "%s does not stop", m)
	} else if state := m.State(); !state.Success() && state.Sys().(syscall.WaitStatus).Signal() != syscall.SIGTERM {
		s.violate(orderlyStop, []*member{m}, "%s has ended after SIGTERM: %v", m, state)
	}
}

// identity is what an orderly stop must not change.
type identity struct {
	id      uint64
	repairs []string
}

// expectIntact precedes orderly stops of a member. Its result checks the member once it has been started again.
func (s *step) expectIntact(m *member) (verify func()) {
	identify := func() identity {
		id := s.awaitCatchUp(m).Header.MemberId
		return identity{id, m.repairs()}
	}
	before := identify()
	return func() {
		s.checkIntact(m, before, identify())
		// Now, because the next snapshot or replacement would hide a wrong one.
		s.compareConfigurations()
	}
}

func (h *history) checkIntact(m *member, before, after identity) {
	if after.id != before.id {
		h.violate(orderlyStop, nil, "%s was replaced: its ID was %x, and is %x", m, before.id, after.id)
	}
	if repairs := after.repairs[len(before.repairs):]; len(repairs) > 0 {
		h.violate(orderlyStop, nil, "%s has made the repairs %v", m, repairs)
	}
}
