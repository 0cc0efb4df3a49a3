package main

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// step is one fault from its injection to its end. It starts with a healthy cluster.
type step struct {
	*round
	random *rand.Rand
	undo   deferred
	// Set by a fault that is not possible in this cluster.
	isSkipped bool
	// A stopped member that membership changes do not wait for.
	absent *member
	// The victim, if a schedule has chosen it.
	chosen *member
}

func (s *step) perform(f fault) {
	defer s.undo.run()
	// Otherwise the implementation that wins elections would nearly always be the one that leads.
	// The other servers come first in the list, and get an extra share.
	if next := s.anyone(); s.members[0].isOther && s.random.IntN(4) == 0 {
		s.transfer(s.members[0])
	} else if s.random.IntN(3) > 0 {
		s.transfer(next)
	}
	s.sleep(500*time.Millisecond, 2*time.Second)
	s.note("fault %s", f.name)
	s.injected[f.name]++
	if f.inject(s); s.isSkipped {
		s.note("skipped")
		s.injected[f.name]--
		return
	}
	// In tenths of an election timeout: around one, between one and the request timeout, and beyond that.
	lengths := [][2]time.Duration{{2, 15}, {15, 30}, {15, 30}, {30, 60}, {60, 90}}
	length := lengths[s.random.IntN(len(lengths))]
	s.sleep(length[0]*electionTimeout/10, length[1]*electionTimeout/10)
	s.note("heal")
}

func (s *step) sleep(least, most time.Duration) {
	sleep(s.ctx, least+time.Duration(s.random.Int64N(int64(most-least))))
	must(s.ctx.Err())
}

func sleep(ctx context.Context, length time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(length):
	}
}

func (s *step) anyone() *member { return s.members[s.random.IntN(len(s.members))] }

func (s *step) leader() (leader *member) {
	s.await(recovery, nil, "a leader", func(ctx context.Context) error {
		for _, m := range s.everyone {
			if status, err := m.status(ctx); err == nil && status.Leader == status.Header.MemberId {
				leader = m
				return nil
			}
		}
		return errors.New("nobody leads")
	})
	return leader
}

// victim is the leader more often than not.
func (s *step) victim() *member {
	if s.chosen != nil {
		return s.chosen
	}
	if m := s.anyone(); s.random.IntN(3) == 0 {
		return m
	}
	return s.leader()
}

// peers returns the other members in random order.
func (s *step) peers(m *member) []*member {
	peers := without(s.members, m)
	s.random.Shuffle(len(peers), func(i, j int) { peers[i], peers[j] = peers[j], peers[i] })
	return peers
}

func without(members []*member, m *member) []*member {
	return slices.DeleteFunc(slices.Clone(members), func(x *member) bool { return x == m })
}

func (s *step) verdict() string { return []string{drop, reject}[s.random.IntN(2)] }

// transfer makes one attempt, which may fail.
func (s *step) transfer(next *member) {
	leader := s.leader()
	if leader == next {
		return
	}
	result, err := call(s.ctx, 3*electionTimeout, func(ctx context.Context) error {
		status, err := next.status(ctx)
		if err == nil {
			_, err = leader.maintenance.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: status.Header.MemberId})
		}
		return err
	})
	s.note("transfer from %s to %s: %s %s", leader.name, next.name, result, errorText(err))
}

// stop ends processes until the end of the step.
func (s *step) stop(signal syscall.Signal, members ...*member) {
	s.note("%v: %v", signal, members)
	s.restartExited()
	for _, m := range members {
		m.Signal(signal)
	}
	for _, m := range members {
		if !m.EndsWithin(hangMax) {
			s.violate(recovery, []*member{m}, "%s does not stop", m)
			m.kill()
		}
		s.undo.add(m.start)
	}
}

// pause suspends a process until the end of the step.
func (s *step) pause(m *member) {
	s.note("pause %s", m.name)
	s.recordStall(m)
	m.Signal(syscall.SIGSTOP)
	s.undo.add(func() { m.Signal(syscall.SIGCONT) })
}

// recordStall notes that a member's election timer may stand still from now until the end of the step.
func (s *step) recordStall(m *member) {
	began := s.now()
	s.undo.add(func() { s.stalls = append(s.stalls, stall{m, began, s.now()}) })
}
