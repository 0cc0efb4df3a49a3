package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// The IDs that the harness chooses are far below those of a server.
const (
	reusedLease = lastingLeases + 1
	// The idle leases of a round follow this one.
	idleBase = 1 << 20
	// Those of lease-crowd follow this one.
	crowdBase = 1 << 30
	// Those of callFaults follow this one.
	stepBase = 1 << 31

	idleLeasesDefault, idleLeasesMax = 100_000, 10_000_000
	// etcd spreads them over 16 s.
	crowdLeases, crowdSeconds = 12_000, 30
	// Outlasts every round.
	daySeconds = 86400
)

func isIdle(lease int64) bool { return idleBase < lease && lease < crowdBase }

// abandonLeases never renews, so that every term has leases that are due.
func (c *client) abandonLeases() {
	for ; c.pace(); sleep(c.load, time.Second) {
		if lease, granted := c.grant(c.target(), 2+c.random.Int64N(7)); granted {
			c.acquire(c.target(), fmt.Sprint(lockPrefix, "abandoned/", lease), lease)
		}
	}
}

// forEach does something for the numbers from 1 to count, many at a time, and returns after how many the context has ended.
func forEach(ctx context.Context, count int64, do func(n int64)) int64 {
	var taken atomic.Int64
	var running sync.WaitGroup
	var failures [256]error
	for i := range failures {
		running.Go(func() {
			failures[i] = try(func() {
				for ctx.Err() == nil {
					n := taken.Add(1)
					if n > count {
						return
					}
					do(n)
				}
			})
		})
	}
	running.Wait()
	must(errors.Join(failures[:]...))
	return min(count, taken.Load())
}

func (r *round) awaitGrant(m *member, lease, ttlSeconds int64) {
	r.await(recovery, nil, "a grant at "+m.String(), func(ctx context.Context) error {
		_, err := m.leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: lease, TTL: ttlSeconds})
		return unless(err, rpctypes.ErrGRPCLeaseExist)
	})
}

func (r *round) awaitRevocation(m *member, lease int64) {
	r.await(recovery, nil, "a revocation at "+m.String(), func(ctx context.Context) error {
		_, err := m.leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
		return unless(err, rpctypes.ErrGRPCLeaseNotFound)
	})
}

func unless(err, expected error) error {
	if errors.Is(err, expected) {
		return nil
	}
	return err
}

func (r *round) grantIdleLeases() {
	forEach(r.ctx, r.idleLeases, func(n int64) { r.awaitGrant(r.members[0], idleBase+n, daySeconds) })
	r.note("granted %d idle leases", r.idleLeases)
}

// awaitExpiry waits until only the leases are left that outlast the round. That includes all idle ones.
func (r *round) awaitExpiry() {
	m := r.members[0]
	r.await(expiry, nil, "abandoned leases to expire", func(ctx context.Context) error {
		reply, err := m.leases.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
		if err != nil {
			return err
		}
		var left []int64
		idle := int64(0)
		for _, l := range reply.Leases {
			if isIdle(l.ID) {
				idle++
			} else if l.ID < 1 || l.ID > reusedLease {
				left = append(left, l.ID)
			}
		}
		for _, lease := range left {
			// Saves a minute after an etcdctl that was killed.
			if status, err := m.leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: lease}); err == nil && status.GrantedTTL == electSeconds {
				_, _ = m.leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
			}
		}
		if len(left) > 0 || idle != r.idleLeases {
			sleep(ctx, time.Second)
			return fmt.Errorf("left: %x, and %d of %d idle ones", left, idle, r.idleLeases)
		}
		return nil
	})
}

// leaseCrowd lets a new leader spread the deadlines of many leases. One of them is then renewed, and must end at its TTL.
func (s *step) leaseCrowd() {
	leader := s.leader()
	began := s.now()
	granting, cancel := context.WithTimeout(s.ctx, crowdSeconds*time.Second/2)
	defer cancel()
	count := forEach(granting, crowdLeases, func(n int64) { s.awaitGrant(leader, crowdBase+n, crowdSeconds) })
	// The longer TTL puts it at the end of the crowd.
	lease, isGranted := s.grant(leader, crowdSeconds+1)
	key := fmt.Sprint(lockPrefix, "crowd/", lease)
	isHeld := isGranted && s.acquire(leader, key, lease)
	s.transfer(s.peers(s.leader())[0])
	// Otherwise it would take over after the renewal.
	if i := slices.IndexFunc(s.members, func(m *member) bool { return m.priority > 0 }); i >= 0 {
		s.transfer(s.members[i])
	}
	leader = s.leader()
	s.awaitWrite(leader)
	_, err := s.keepAlive(leader, lease)
	s.note("renewed one of %d leases: %t", count, isHeld && err == nil)
	fmt.Printf("  a crowd of %d leases\n", count)
	// Otherwise their expiry would be a reason for delay.
	forEach(s.ctx, count, func(n int64) { s.awaitRevocation(leader, crowdBase+n) })
	s.crowds = append(s.crowds, span{began, s.now()})
	s.await(expiry, nil, key+" to expire", func(ctx context.Context) error { return expectKey(ctx, leader, key, false) })
}

// reuseLease uses a lease ID as a lock: after many short turns, it expires while several clients try to grant it.
func (s *step) reuseLease() {
	const turns, ttlSeconds, rivals = 200, 3, 8
	leader := s.leader()
	grant := func(ttlSeconds int64) error {
		_, err := call(s.ctx, requestTimeout(), func(ctx context.Context) error {
			_, err := leader.leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: reusedLease, TTL: ttlSeconds})
			return err
		})
		return err
	}
	for turn, end := 0, s.now()+30*time.Second; turn < turns && s.now() < end; turn++ {
		// No retries: a revocation that has failed may still be applied.
		result, _ := call(s.ctx, requestTimeout(), func(ctx context.Context) error {
			_, err := leader.leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: reusedLease})
			return unless(err, rpctypes.ErrGRPCLeaseNotFound)
		})
		if s.isSkipped = result != acknowledged || grant(ttlSeconds) != nil; s.isSkipped {
			return
		}
	}
	due, before := s.now()+ttlSeconds*time.Second, s.countExpiries(leader)
	sleep(s.ctx, due-200*time.Millisecond-s.now())
	var winners atomic.Int64
	end := s.now() + 1500*time.Millisecond
	forEach(s.ctx, rivals, func(int64) {
		for s.now() < end && s.ctx.Err() == nil {
			if grant(daySeconds) == nil {
				winners.Add(1)
				return
			}
		}
	})
	if winners.Load() > 1 {
		s.violate(lockExclusion, []*member{leader}, "%v granted lease %x for a day to %d clients", leader, reusedLease, winners.Load())
	}
	// Whether a surplus revocation hits the winner is a race. The other clients have far fewer leases than this.
	if count := s.countExpiries(leader) - before; count > turns/2 {
		s.violate(lockExclusion, []*member{leader}, "%v made %v revocations when lease %x expired", leader, count, reusedLease)
	}
}

func (s *step) countExpiries(m *member) (count float64) {
	s.await(recovery, []*member{m}, "the metrics of "+m.String(), func(ctx context.Context) error {
		metrics, err := m.metrics(ctx)
		count = metrics["etcd_debugging_server_lease_expired_total"]
		return err
	})
	return count
}
