package main

import (
	"fmt"
	"math"
	"path"
	"slices"
	"strings"
	"time"
)

// hold is the time for which a client was told that it has a lock or leads.
type hold struct {
	key string
	// The key existed at this revision.
	revision           int64
	acquired, released time.Duration
	// Where the call succeeded, and where earlier ones with the same lease were given up or failed. Nil for etcdctl.
	member    *member
	abandoned []*member
	// Whether etcdctl ran a command meanwhile.
	hasCommand bool
	// Whether etcdctl ended it, because it considered the lock lost.
	hasGivenUp bool
}

func (h hold) String() string {
	via := fmt.Sprintf("at %v after failed calls at %v", h.member, h.abandoned)
	if h.member == nil {
		via = "by etcdctl"
	}
	return fmt.Sprintf("%s, held from %.3fs to %.3fs %s", h.key, h.acquired.Seconds(), h.released.Seconds(), via)
}

// queued is the life of a key in a queue.
type queued struct {
	key string
	// The revisions. The second is the largest possible if the key still exists.
	created, deleted int64
}

func (h *history) queuedKeys() (all []*queued) {
	present := map[string]*queued{}
	for _, c := range h.changes() {
		switch q := present[c.key]; {
		case !strings.HasPrefix(c.key, queuePrefix):
		case c.isDeletion && q != nil:
			q.deleted = c.revision
			delete(present, c.key)
		case !c.isDeletion && q == nil:
			present[c.key] = &queued{c.key, c.revision, math.MaxInt64}
			all = append(all, present[c.key])
		}
	}
	return all
}

func (held hold) among(keys []*queued) *queued {
	for _, q := range keys {
		if q.key == held.key && q.created <= held.revision && held.revision < q.deleted {
			return q
		}
	}
	return nil
}

// revisionAfter returns a revision that includes everything that was committed by then.
func (h *history) revisionAfter(then time.Duration) int64 {
	revision := int64(math.MaxInt64)
	for _, o := range h.operations {
		if o.outcome == acknowledged && o.sent > then {
			revision = min(revision, o.revision)
		}
	}
	return revision
}

// checkQueues: a holder's key is the oldest of its queue, and only its release or the end of its lease deletes it.
// With checkLockExclusion, which covers the lease, there are never two holders.
func checkQueues(h *history) {
	keys := h.queuedKeys()
	for _, held := range h.holds {
		own := held.among(keys)
		if own == nil {
			h.blameCalls(held, "%v, but it did not exist at revision %d", held, held.revision)
			continue
		}
		revision := h.revisionAfter(held.acquired)
		for _, q := range keys {
			if path.Dir(q.key) == path.Dir(own.key) && q.created < own.created && q.deleted > revision {
				h.blameCalls(held, "%v, but %s was ahead of it at revision %d", held, q.key, revision)
			}
		}
		end, hasEnded := h.commits[own.deleted]
		isExpiry := slices.ContainsFunc(end.changes, func(c change) bool { return strings.HasPrefix(c.key, lockPrefix) })
		if hasEnded && end.seen < held.released && !isExpiry && held.member != nil {
			h.blameCalls(held, "%v, but it was deleted by %.3fs (revision %d), while its lease lived", held, end.seen.Seconds(), own.deleted)
		}
	}
}

// blameCalls allows for etcd and earlier releases, whose cleanup of a failed call races with its repetition.
// One such member at either end is enough.
func (h *history) blameCalls(held hold, format string, arguments ...any) {
	if len(held.abandoned) > 0 && slices.ContainsFunc(append(held.abandoned, held.member), func(m *member) bool { return m.isOther || m.isUpstream }) {
		h.excuse(oneHolder, format, arguments...)
	} else if held.member != nil {
		h.violate(oneHolder, append(held.abandoned, held.member), format, arguments...)
	} else {
		h.violate(oneHolder, nil, format, arguments...)
	}
}

// checkLiveHolders: a command under etcdctl lock does not lose its key if the cluster served renewals and writes in most seconds of the TTL before.
func checkLiveHolders(h *history) {
	keys := h.queuedKeys()
	for _, held := range h.holds {
		own := held.among(keys)
		if own == nil || !held.hasCommand {
			continue
		}
		end, hasEnded := h.commits[own.deleted]
		if !hasEnded || end.seen >= held.released {
			end.seen, hasEnded = held.released, held.hasGivenUp
		}
		if !hasEnded || h.isCrowded(end.seen) {
			continue
		}
		served := 0
		for i := range etcdctlLockSeconds {
			to := end.seen - time.Duration(i)*time.Second
			within := func(sent, returned time.Duration) bool { return to-time.Second <= sent && returned <= to }
			if slices.ContainsFunc(h.promises, func(p promise) bool { return within(p.sent, p.returned) }) &&
				slices.ContainsFunc(h.operations, func(o operation) bool { return o.wrote && o.revision < own.deleted && within(o.sent, o.returned) }) {
				served++
			}
		}
		const format = "%v, but it was lost by %.3fs (deleted at revision %d), although the cluster worked in %d of the %d seconds before"
		arguments := []any{held, end.seen.Seconds(), own.deleted, served, etcdctlLockSeconds}
		switch {
		case 4*served < 3*etcdctlLockSeconds:
		case h.isEtcdctlUpstream:
			// It stays with a member that does not respond, and stops renewing after an outage.
			h.excuse(liveHolders, format, arguments...)
		default:
			h.violate(liveHolders, nil, format, arguments...)
		}
	}
}
