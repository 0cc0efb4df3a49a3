package main

import (
	"cmp"
	"slices"
	"time"
)

// A server may read its clock a little before the request arrives.
const timerTolerance = 100 * time.Millisecond

// checkClientOrder: a write that was refused before the request timeout is not applied after the client's next
// acknowledged one. The member that refused it has promised that, whatever its peers do.
func checkClientOrder(h *history) {
	applied, pending := h.applied(), map[int][]operation{}
	for _, o := range h.operations {
		if o.kind != get && o.outcome == refused && o.returned-o.sent < requestTimeout()-timerTolerance {
			pending[o.client] = append(pending[o.client], o)
		}
		if !o.wrote {
			continue
		}
		for _, failed := range pending[o.client] {
			if revisions := applied[failed.value]; len(revisions) > 0 && revisions[0] > o.revision {
				h.violate(clientOrder, []*member{failed.member}, "%v, but applied at revision %d, after %v", failed, revisions[0], o)
			}
		}
		delete(pending, o.client)
	}
}

func checkAtMostOnce(h *history) {
	applied := h.applied()
	for _, value := range sortedKeys(applied) {
		if len(applied[value]) > 1 {
			h.violate(atMostOnce, nil, "%q was applied at the revisions %v", value, applied[value])
		}
	}
}

// checkDurability: the events agree with every response to a write, and add up to the final state of every member.
func checkDurability(h *history) {
	applied, changes := h.applied(), h.changes()
	for _, o := range h.operations {
		revisions := applied[o.value]
		if o.wrote && !slices.Contains(revisions, o.revision) || o.outcome == acknowledged && !o.wrote && len(revisions) > 0 {
			h.violate(durability, nil, "%v, but its events have the revisions %v", o, revisions)
		}
	}
	for _, state := range h.finalStates {
		keys := map[string]change{}
		for _, c := range changes {
			if c.revision > state.revision {
				break
			}
			if keys[c.key] = c; c.isDeletion {
				delete(keys, c.key)
			}
		}
		if text := differences(state.keys, keys); text != "" {
			h.violate(durability, nil, "%s at revision %d and the sum of the events differ in %s", state.member, state.revision, text)
		}
	}
}

// checkHashes: the members have the same history, including the revisions that no client has read.
func checkHashes(h *history) {
	if len(h.hashes) > 1 {
		h.violate(equalHashes, nil, "the hashes differ: %v", h.hashes)
	}
}

// checkRevisionOrder: revisions follow real time across keys, which Porcupine sees one at a time.
func checkRevisionOrder(h *history) {
	bySending := slices.DeleteFunc(slices.Clone(h.operations), func(o operation) bool { return o.outcome != acknowledged })
	byReturn := slices.Clone(bySending)
	slices.SortFunc(bySending, func(a, b operation) int { return cmp.Compare(a.sent, b.sent) })
	slices.SortFunc(byReturn, func(a, b operation) int { return cmp.Compare(a.returned, b.returned) })
	var newest operation
	for _, o := range bySending {
		for ; len(byReturn) > 0 && byReturn[0].returned < o.sent; byReturn = byReturn[1:] {
			if byReturn[0].revision > newest.revision {
				newest = byReturn[0]
			}
		}
		if o.revision < newest.revision || o.wrote && o.revision == newest.revision {
			h.violate(revisionOrder, nil, "%v, after %v", o, newest)
		}
	}
}
