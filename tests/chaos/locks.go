package main

import (
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	lockPrefix = "lock/"
	// So that leases end during faults. The server raises it to its minimum, one and a half election timeouts.
	leaseSeconds = 2
)

// holdLocks takes a lock, renews its lease for a while, and abandons it. Nothing is revoked, so every end is an expiry.
// Roaming clients compete for one lock. The others have their own, so that every member has a holder when a fault begins.
func (c *client) holdLocks() {
	for c.pace() {
		lease, granted := c.grant(c.target(), leaseSeconds)
		key := lockPrefix + "shared"
		if c.home != nil {
			key = fmt.Sprint(lockPrefix, c.home.name, "/", lease)
		}
		isHeld, end := false, c.now()+time.Duration(5+c.random.IntN(25))*time.Second
		// Most give up at the first failure: renewing after a short fault would hide that the lease was about to end early.
		isPersistent := c.random.IntN(4) == 0
		for granted && c.now() < end && c.pace() {
			if ttl, err := c.keepAlive(c.target(), lease); err == nil && ttl <= 0 || err != nil && !isPersistent {
				break
			}
			isHeld = isHeld || c.acquire(c.target(), key, lease)
		}
	}
}

func (r *round) grant(m *member, ttlSeconds int64) (lease int64, granted bool) {
	sent := r.now()
	_, err := call(r.ctx, 2*electionTimeout, func(ctx context.Context) error {
		reply, err := m.leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: ttlSeconds})
		if err == nil {
			lease = reply.ID
			r.recordPromise(m, sent, reply.Header, lease, reply.TTL)
		}
		return err
	})
	return lease, err == nil
}

func (r *round) acquire(m *member, key string, lease int64) (isHeld bool) {
	_, _ = call(r.ctx, electionTimeout/2, func(ctx context.Context) error {
		reply, err := m.kv.Txn(ctx, putIfUnchanged(&pb.PutRequest{Key: []byte(key), Lease: lease}, 0))
		isHeld = reply.GetSucceeded()
		return err
	})
	return isHeld
}

func (r *round) keepAlive(m *member, lease int64) (ttlSeconds int64, err error) {
	sent := r.now()
	_, err = call(r.ctx, electionTimeout, func(ctx context.Context) error {
		stream, err := m.leases.LeaseKeepAlive(ctx)
		if err != nil {
			return err
		}
		if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: lease}); err != nil {
			return err
		}
		reply, err := stream.Recv()
		if err != nil {
			return err
		}
		if ttlSeconds = reply.TTL; ttlSeconds > 0 {
			r.recordPromise(m, sent, reply.Header, lease, reply.TTL)
		}
		return nil
	})
	if err != nil {
		r.lock.Lock()
		defer r.lock.Unlock()
		r.doubtful[lease] = true
	}
	return ttlSeconds, err
}

func (h *history) recordPromise(m *member, sent time.Duration, header *pb.ResponseHeader, lease, ttlSeconds int64) {
	p := promise{lease, m, header.GetRaftTerm(), sent, h.now(), time.Duration(ttlSeconds) * time.Second}
	h.lock.Lock()
	defer h.lock.Unlock()
	h.promises = append(h.promises, p)
}
