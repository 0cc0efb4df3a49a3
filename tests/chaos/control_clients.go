package main

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	writePause = time.Second
	// A member serves once it has acknowledged all writes for this long, and at least this many.
	streakLength, streakWrites = 4 * time.Second, 4

	keptLease, keptLeaseSeconds           = 1, 15
	abandonedLease, abandonedLeaseSeconds = 2, 4

	// More than a member's files have room for.
	growthWrites, growthBytes = 16, 900_000
)

// trusted returns the members that clients use.
func (t *trial) trusted() []*member {
	if t.host.ruinsVictim {
		return without(t.members, t.chosen)
	}
	return t.members
}

func (t *trial) grantLeases() {
	t.awaitGrant(t.members[0], keptLease, keptLeaseSeconds)
	t.awaitGrant(t.members[0], abandonedLease, abandonedLeaseSeconds)
}

// writtenAt returns the members that have a writer.
func (t *trial) writtenAt() []*member {
	if t.host.hasOneWriter {
		return without(without(t.members, t.chosen), t.members[t.bystander])[:1]
	}
	return t.trusted()
}

// startClients starts the writers, a watcher at each member, and the holder of a lease, which lasts as long as the watchers.
func (t *trial) startClients(load context.Context, writers *sync.WaitGroup, watching context.Context, watchers *sync.WaitGroup) {
	for _, m := range t.trusted() {
		w := newWatcher(t.history, m)
		t.watchers = append(t.watchers, w)
		watchers.Go(func() { w.run(watching) })
	}
	for i, m := range t.writtenAt() {
		c := &client{round: t.round, id: 1 + i, home: m}
		writers.Go(func() {
			for ; load.Err() == nil; sleep(load, writePause) {
				c.perform(operation{kind: put, key: "ordered/" + m.name}, requestTimeout()+time.Second)
			}
		})
	}
	watchers.Go(func() {
		for i, members := 0, t.trusted(); watching.Err() == nil; i++ {
			_, _ = t.keepAlive(members[i%len(members)], keptLease)
			sleep(watching, time.Second)
		}
	})
}

// growData makes full disks matter: small writes fit into preallocated files for a long time.
func (t *trial) growData() {
	c, failures := &client{round: t.round}, 0
	for c.writes-failures < growthWrites && failures < t.size {
		t.tick()
		c.home = t.members[(t.schedule.leader+failures)%t.size]
		if !c.perform(operation{kind: put, key: "large", value: strings.Repeat("x", growthBytes)}, requestTimeout()).wrote {
			failures++
		}
		sleep(t.ctx, 100*time.Millisecond)
	}
	t.note("%d of %d large writes have failed", failures, c.writes)
}

// servingMembers returns the members with a streak of acknowledged writes that were sent after a time.
func servingMembers(operations []operation, since time.Duration) (serving []*member) {
	streaks := map[*member][]operation{}
	for _, o := range operations {
		if o.sent < since {
			continue
		}
		streak := append(streaks[o.member], o)
		if !o.wrote {
			streak = nil
		}
		streaks[o.member] = streak
		if len(streak) >= streakWrites && o.returned-streak[0].sent >= streakLength && !slices.Contains(serving, o.member) {
			serving = append(serving, o.member)
		}
	}
	return serving
}

func (t *trial) checkLeases() {
	t.await(expiry, nil, "the abandoned lease to expire", func(ctx context.Context) error {
		reply, err := t.members[0].leases.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
		has := func(lease int64) bool {
			return slices.ContainsFunc(reply.Leases, func(l *pb.LeaseStatus) bool { return l.ID == lease })
		}
		if err != nil || has(abandonedLease) {
			return errors.Join(err, errors.New("it may still exist"))
		}
		if !has(keptLease) {
			t.violate(renewedLease, nil, "it has expired")
		}
		return nil
	})
}
