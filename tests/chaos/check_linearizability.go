package main

import (
	"time"

	"github.com/anishathalye/porcupine"
)

// The limits of the search for one key.
var (
	searchTimeMax  = time.Minute
	searchBytesMax = 512 << 20
)

// checkLinearizability never blames a single member: a stale read at a follower can be the fault of its leader.
func checkLinearizability(h *history) {
	applied, byKey := h.applied(), map[string][]porcupine.Operation{}
	for _, o := range h.operations {
		if o.outcome != acknowledged {
			// The events settle the outcome. Left open, each such write would double the search.
			revisions := applied[o.value]
			if len(revisions) == 0 {
				continue
			}
			o.wrote, o.revision, o.returned = true, revisions[0], h.commits[revisions[0]].seen
		}
		byKey[o.key] = append(byKey[o.key], porcupine.Operation{Input: o, Call: int64(o.sent), Return: int64(o.returned)})
	}
	for _, key := range sortedKeys(byKey) {
		switch result, reached := search(byKey[key]); result {
		case porcupine.Illegal:
			h.violate(linearizability, nil, "the operations on %s have no valid order beyond revision %d", key, reached)
		case porcupine.Unknown:
			h.violate(harness, nil, "the linearizability check is inconclusive: the %d operations on %s need more than %v or %d MiB",
				len(byKey[key]), key, searchTimeMax, searchBytesMax>>20)
		}
	}
}

func search(operations []porcupine.Operation) (result porcupine.CheckResult, reached int64) {
	// Porcupine has no memory limit. It caches a bit set of the operations for each step that the model allows.
	stepsLeft := searchBytesMax / (len(operations)/8 + 128)
	// Its own timeout would return while the search still runs.
	end, isExhausted := time.Now().Add(searchTimeMax), false
	isLinearizable := porcupine.CheckOperations(porcupine.Model{
		Init: func() any { return register{} },
		Step: func(state, input, _ any) (bool, any) {
			if isExhausted = isExhausted || stepsLeft <= 0 || time.Now().After(end); isExhausted {
				return false, state
			}
			next, isLegal := state.(register).apply(input.(operation))
			if isLegal {
				stepsLeft, reached = stepsLeft-1, max(reached, next.revision)
			}
			return isLegal, next
		},
	}, operations)
	switch {
	case isLinearizable:
		return porcupine.Ok, reached
	case isExhausted:
		return porcupine.Unknown, reached
	default:
		return porcupine.Illegal, reached
	}
}

func (r register) apply(o operation) (next register, isLegal bool) {
	if o.kind == swap && o.wrote != (r.revision == o.expected) {
		return r, false
	}
	if o.wrote {
		return register{o.value, o.revision}, o.revision > r.revision
	}
	return r, o.read == r
}
