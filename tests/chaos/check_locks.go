package main

import (
	"slices"
	"strings"
)

// checkLockExclusion: a lock is only taken while it is free, and is not freed while its holder may rely on it, which is for
// the acknowledged TTL from the sending of a grant or keep-alive.
func checkLockExclusion(h *history) {
	holders, ends := map[string]int64{}, map[int64]commit{}
	for _, c := range h.changes() {
		switch {
		case !strings.HasPrefix(c.key, lockPrefix):
		case c.isDeletion:
			ends[holders[c.key]] = h.commits[c.revision]
			delete(holders, c.key)
		default:
			if holder, isHeld := holders[c.key]; isHeld {
				h.violate(lockExclusion, nil, "lease %x took %s from lease %x at revision %d", c.lease, c.key, holder, c.revision)
			}
			holders[c.key] = c.lease
		}
	}
	// Each promise is judged alone, so that an excuse for the last does not cover earlier ones.
	for _, p := range h.promises {
		if end, hasEnded := ends[p.lease]; hasEnded && end.seen < p.sent+p.ttl {
			suspects := h.leaseSuspects(p, end)
			h.violate(lockExclusion, suspects,
				"%s was free at %.3fs (revision %d, term %d), %v early: %v acknowledged %v for lease %x, sent at %.3fs in term %d; suspects: %v",
				end.changes[0].key, end.seen.Seconds(), end.changes[0].revision, end.term, p.sent+p.ttl-end.seen,
				p.member, p.ttl, p.lease, p.sent.Seconds(), p.term, suspects)
		}
	}
}

// leaseSuspects returns the member that answered, and every leader from the promise to the lease's end. A successor must
// allow for the two election timeouts in which a deposed leader still renews, but cannot allow for one whose timer stood still.
func (h *history) leaseSuspects(p promise, end commit) []*member {
	if len(h.leaders[p.term]) != 1 {
		return h.everyone
	}
	leader := h.leaders[p.term][0]
	if leader.isOther && end.term > p.term && slices.ContainsFunc(h.stalls, func(s stall) bool {
		return s.member == leader && s.began+2*electionTimeout < p.sent && p.sent < s.ended+2*electionTimeout
	}) {
		return []*member{leader}
	}
	suspects := []*member{p.member}
	for term := min(p.term, end.term); term <= max(p.term, end.term); term++ {
		for _, m := range h.leaders[term] {
			if !slices.Contains(suspects, m) {
				suspects = append(suspects, m)
			}
		}
	}
	return suspects
}
