package main

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

// schedule is everything that determines a trial, except for the server and for timing.
type schedule struct {
	seed uint64
	size int
	past past
	// How many stages of the past run on etcd before the cluster is migrated; 0 if none does.
	migration int
	// Indexes of members. The lasting faults aim at the victim, so the others could have a quorum.
	leader, victim, bystander int
	// Both last until the end. The event is brief, and happens meanwhile.
	host, network, event mishap
}

// mishap is a row in a table of faults.
type mishap struct {
	name   string
	weight int
	inject func(*trial)
	// One of the levels is drawn: a delay in milliseconds, or an HTTP status.
	levels []int
	level  int
	// The victim is no longer a true member: clients avoid it, and an operator replaces it in the end.
	ruinsVictim bool
	// It begins before the fault of the network, and ends after it.
	needsNetwork bool
	// The settings of a founder may name only itself.
	aimsAtFounder bool
	delaysSyncs   bool
	// Writes would queue behind each other's syncs, and time out in etcd too.
	hasOneWriter bool
	// A disk cannot be frozen twice.
	freezes bool
}

func (m mishap) share() int { return m.weight }

func (m mishap) String() string {
	if m.level != 0 {
		return fmt.Sprintf("%s(%d)", m.name, m.level)
	}
	return m.name
}

func drawSchedule(seed uint64) schedule {
	random := rand.New(rand.NewPCG(seed, 0))
	s := schedule{seed: seed, size: 3, past: draw(random, pasts, func(p past) int { return p.weight })}
	if random.IntN(8) == 0 {
		s.size = 5
	}
	if stages := len(s.past.stages); random.IntN(3) > 0 {
		// Most clusters are migrated after everything else.
		s.migration = []int{stages, 1 + random.IntN(stages)}[random.IntN(2)]
	}
	if s.host = dealHostFault(seed); len(s.host.levels) > 0 {
		s.host.level = s.host.levels[random.IntN(len(s.host.levels))]
	}
	for isPossible := false; !isPossible; {
		s.network, s.event = draw(random, networkFaults, mishap.share), draw(random, events, mishap.share)
		isPossible = (s.host.inject != nil || s.network.inject != nil) && !(s.host.freezes && s.event.freezes)
	}
	if !s.host.aimsAtFounder {
		s.victim = random.IntN(s.size)
	}
	s.leader, s.bystander = random.IntN(s.size), (s.victim+1+random.IntN(s.size-1))%s.size
	return s
}

// dealHostFault draws without replacement across successive seeds, so that a short range has every fault.
func dealHostFault(seed uint64) mishap {
	deck := deckOf(hostFaults, mishap.share)
	size := uint64(len(deck))
	return deck[rand.New(rand.NewPCG(seed/size, 2)).Perm(len(deck))[seed%size]]
}

func draw[T any](random *rand.Rand, table []T, weight func(T) int) T {
	deck := deckOf(table, weight)
	return deck[random.IntN(len(deck))]
}

func deckOf[T any](table []T, weight func(T) int) (deck []T) {
	for _, row := range table {
		for range weight(row) {
			deck = append(deck, row)
		}
	}
	return deck
}

func (s schedule) String() string {
	var stages []string
	for i, stage := range s.past.stages {
		if stages = append(stages, stage.name); i+1 == s.migration {
			stages = append(stages, "migrate")
		}
	}
	return fmt.Sprintf("seed %d: %d members (%s), leader m%d, victim m%d, bystander m%d; host %v, network %v, event %v",
		s.seed, s.size, strings.Join(stages, ", "), s.leader, s.victim, s.bystander, s.host, s.network, s.event)
}
