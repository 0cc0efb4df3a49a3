package main

import (
	"math"
	"slices"
	"strings"
	"time"
)

// A leader may acknowledge this many writes after a lease's deadline, one after the other and with pauses between them.
// That is 6 s at least, in which etcd repeats a revocation that was dropped. On a busy machine, it is longer.
const overdueWrites, overduePause = 24, 250 * time.Millisecond

// checkLeaseEnds: a lease ends at its TTL. Only the progress of a leader counts as delay, so neither faults nor load cause any.
func checkLeaseEnds(h *history) {
	// Only leases with keys have a visible end.
	ends, holders := map[int64]int64{}, map[string]int64{}
	for _, c := range h.changes() {
		if c.isDeletion && holders[c.key] != 0 {
			ends[holders[c.key]] = c.revision
		} else if !c.isDeletion && strings.HasPrefix(c.key, lockPrefix) {
			holders[c.key], ends[c.lease] = c.lease, math.MaxInt64
		}
	}
	last := map[int64]promise{}
	for _, p := range h.promises {
		if _, hasKey := ends[p.lease]; hasKey && !h.doubtful[p.lease] && p.returned >= last[p.lease].returned {
			last[p.lease] = p
		}
	}
	for _, term := range sortedKeys(h.leaders) {
		leader := h.leaders[term][0]
		writes := slices.DeleteFunc(slices.Clone(h.operations), func(o operation) bool {
			return !o.wrote || o.member != leader || o.term != term
		})
		for _, lease := range sortedKeys(last) {
			// A new leader may postpone the deadlines of a crowd, until the next renewal.
			if p := last[lease]; (p.ttl < crowdSeconds*time.Second || p.term == term) && h.isOverdue(p, ends[lease], writes) {
				h.violate(expiry, []*member{leader}, "lease %x, last acknowledged at %.3fs for %v, was overdue for more than %v while %v led term %d",
					lease, p.returned.Seconds(), p.ttl, overdueWrites*overduePause, leader, term)
			}
		}
	}
}

func (h *history) isCrowded(then time.Duration) bool {
	return slices.ContainsFunc(h.crowds, func(s span) bool { return s.began < then && then < s.ended })
}

// isOverdue takes the writes that a leader has acknowledged in one term, in the order of their responses.
func (h *history) isOverdue(last promise, end int64, writes []operation) bool {
	// A time by which the leader had applied everything that was committed before the given one.
	caughtUp := func(then time.Duration) time.Duration {
		if i := slices.IndexFunc(writes, func(o operation) bool { return o.sent > then }); i >= 0 {
			return writes[i].returned
		}
		return math.MaxInt64 / 2
	}
	if len(writes) == 0 {
		return false
	}
	// A new leader restarts the TTL, and adds less than three election timeouts.
	next, count := max(caughtUp(last.returned), caughtUp(writes[0].returned)+3*electionTimeout)+last.ttl, 0
	for _, o := range writes {
		if o.sent > next && o.revision < end && !h.isCrowded(o.sent) {
			next, count = o.returned+overduePause, count+1
		}
	}
	return count > overdueWrites
}
