package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// callFaults hit a member while a call waits there, and continue at another. Random clients rarely get the timing right.
var callFaults = []fault{
	{"retry-and-win", 3, (*step).retryAndWin},
	{"retry-and-give-up", 1, (*step).retryAndGiveUp},
	{"overwrite", 3, (*step).overwrite},
}

func expectKey(ctx context.Context, m *member, key string, exists bool) error {
	reply, err := m.kv.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
	if err == nil && (reply.Count > 0) != exists {
		return fmt.Errorf("%s exists: %t", key, !exists)
	}
	return err
}

// hasKey is for a member that has a quorum.
func (s *step) hasKey(m *member, key string) (exists bool) {
	s.await(recovery, nil, "a read at "+m.String(), func(ctx context.Context) error {
		reply, err := m.kv.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
		exists = reply.GetCount() > 0
		return err
	})
	return exists
}

// queueUp returns a holder, and a contender whose call waits behind it at m until giveUp. Their leases last until the step ends.
func (s *step) queueUp(m *member) (holder, waiter contender, giveUp func()) {
	lease := stepBase + 2*s.now().Milliseconds()
	holder = contender{services[s.random.IntN(len(services))], fmt.Sprint(queuePrefix, "step-", lease), lease}
	waiter = holder
	waiter.lease++
	for _, c := range []contender{holder, waiter} {
		s.awaitGrant(m, c.lease, daySeconds)
		s.undo.add(func() { s.awaitRevocation(s.members[0], c.lease) })
	}
	// Not through the service, which might clean up after a failed attempt.
	s.await(recovery, nil, holder.key(), func(ctx context.Context) error {
		_, err := m.kv.Put(ctx, &pb.PutRequest{Key: []byte(holder.key()), Lease: holder.lease})
		return err
	})
	ctx, cancel := context.WithCancel(s.ctx)
	var running sync.WaitGroup
	running.Go(func() {
		// An election or a change of users can fail a call.
		for ; ctx.Err() == nil; sleep(ctx, 100*time.Millisecond) {
			if _, _, err := waiter.join(ctx, m); err == nil {
				return
			}
		}
	})
	giveUp = func() { cancel(); running.Wait() }
	s.undo.add(giveUp)
	s.await(recovery, nil, waiter.key(), func(ctx context.Context) error { return expectKey(ctx, m, waiter.key(), true) })
	return holder, waiter, giveUp
}

// retryAndWin: a call is given up at an isolated member, and its repetition succeeds at another. When the first is back,
// long after the request timeout, it must not delete the key.
func (s *step) retryAndWin() {
	m := s.anyone()
	peer := s.peers(m)[0]
	holder, waiter, giveUp := s.queueUp(m)
	s.isolated(m, func() {
		// What it sends to its leader before it notices may be delivered after the partition.
		s.sleep(4*electionTimeout, 5*electionTimeout)
		giveUp()
		end := s.now() + requestTimeout() + 3*time.Second
		s.awaitRevocation(peer, holder.lease)
		s.await(oneHolder, nil, "the repeated call at "+peer.String(), func(ctx context.Context) error {
			_, _, err := waiter.join(ctx, peer)
			return err
		})
		sleep(s.ctx, end-s.now())
	})
	if !s.hasKey(peer, waiter.key()) {
		s.violate(oneHolder, []*member{m}, "%s was acquired at %v, and deleted after %v had come back", waiter.key(), peer, m)
	}
}

// isolated cuts a member off for the time of a function, and then lets it send what it has kept.
func (s *step) isolated(m *member, meanwhile func()) {
	func() {
		partition := &step{round: s.round, random: s.random}
		defer partition.undo.run()
		partition.cut(m, s.peers(m), drop)
		meanwhile()
		s.note("heal")
	}()
	s.awaitRecovery()
	sleep(s.ctx, 2*electionTimeout)
}

// retryAndGiveUp: a member dies under a waiting call, and the repetition is given up. The key must leave the queue,
// or it blocks the others for as long as the client renews its lease.
func (s *step) retryAndGiveUp() {
	m, next := s.victim(), s.anyone()
	_, waiter, giveUp := s.queueUp(m)
	s.note("kill and restart %s", m.name)
	m.kill()
	giveUp()
	m.start()
	// A call that is given up before it waits may leave its key. A wrong server leaves it every time.
	for patience := time.Second; patience <= 8*time.Second; patience *= 2 {
		s.awaitRecovery()
		if _, err := call(s.ctx, patience, func(ctx context.Context) error {
			_, _, err := waiter.join(ctx, next)
			return err
		}); err == nil {
			s.violate(oneHolder, []*member{next}, "%v granted %s while another lease held the lock", next, waiter.key())
			return
		}
		sleep(s.ctx, patience/2)
		if s.awaitRecovery(); !s.hasKey(next, waiter.key()) {
			return
		}
	}
	const format = "%s still blocks its queue after four calls were given up at %v"
	if next.isUpstream && s.hasAuth {
		// Its cleanup has no credentials.
		s.excuse(abandonedKeys, format, waiter.key(), next)
	} else {
		s.violate(abandonedKeys, []*member{next}, format, waiter.key(), next)
	}
}

// overwrite: an isolated leader accepts a write, whose client writes a newer value elsewhere. The call stays open, as it
// seems to if the partition also hides the client. The leader's entry is discarded, and must not come back.
func (s *step) overwrite() {
	m := s.leader()
	peer, older := s.peers(m)[0], fmt.Append(nil, "older/", s.now().Milliseconds())
	var running sync.WaitGroup
	defer running.Wait()
	s.isolated(m, func() {
		running.Go(func() {
			s.attempt("the older write", func(ctx context.Context) error {
				_, err := m.kv.Put(ctx, &pb.PutRequest{Key: older})
				return err
			})
		})
		sleep(s.ctx, electionTimeout/2)
		// A member that had stepped down would rightly keep the write for the next leader.
		_, err := call(s.ctx, electionTimeout, func(ctx context.Context) error {
			status, err := m.status(ctx)
			if err == nil && status.Leader != status.Header.MemberId {
				return errors.New("it has stepped down")
			}
			return err
		})
		s.isSkipped = err != nil
		s.await(recovery, nil, "the newer write at "+peer.String(), func(ctx context.Context) error {
			// Short attempts, so that the older call is still open after the partition.
			ctx, cancel := context.WithTimeout(ctx, electionTimeout)
			defer cancel()
			_, err := peer.kv.Put(ctx, &pb.PutRequest{Key: []byte("probe")})
			return err
		})
	})
	if running.Wait(); !s.isSkipped && s.hasKey(peer, string(older)) {
		s.violate(clientOrder, []*member{m}, "%v accepted %s as an isolated leader, and it was applied after a newer write", m, older)
	}
}
