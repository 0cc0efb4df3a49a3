package main

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
)

const (
	pageBytes = 4096
	// Above this, the key space is loaded first, and no random request covers all of it.
	manyKeys = 20_000
)

// unusedKey is never written.
var unusedKey = []byte("unused")

// workload is what a seed draws once. Each feature is absent from some seeds, so that it cannot mask the others.
type workload struct {
	keys, keyPadding, nameBytes, txnOpsMax int
	patterns                               []kind
	isMixed, prefersOld                    bool
	usesAuth, usesAlarms, nestsDeeply      bool
	usesLargeValues, usesUnknownEnums      bool
}

func (w workload) String() string {
	if w.isMixed {
		return fmt.Sprintf("mixed cluster, %d keys", w.keys)
	}
	return fmt.Sprintf("side by side, %d keys", w.keys)
}

// generator draws requests. They depend only on the seed and on the reference's responses.
type generator struct {
	*rand.Rand
	workload
	reached             coverage
	revision, compacted int64
	// Number of values generated; position of sequential writes; index of the busy key.
	values, cursor, busy int
}

func newGenerator(seed int) *generator {
	g := &generator{Rand: rand.New(rand.NewPCG(uint64(seed), 0)), reached: coverage{}, revision: 1}
	g.workload = workload{
		keys:       pick(g.Rand, 5, 60, g.logUniform(20, 300), g.logUniform(100, 3000), g.logUniform(300, manyKeys), g.near(46*16)),
		keyPadding: pick(g.Rand, 0, 0, 0, 7, 56, 120),
		nameBytes:  pick(g.Rand, 0, 0, pageBytes/4, pageBytes/3, pageBytes/2, pageBytes, 32_000),
		txnOpsMax:  pick(g.Rand, 128, 128, 128, 512),
		isMixed:    seed%4 == 3, prefersOld: seed%4 == 1,
		usesAuth: g.oneIn(2), usesAlarms: g.oneIn(2), nestsDeeply: g.oneIn(2),
		usesLargeValues: g.oneIn(2), usesUnknownEnums: g.oneIn(2),
	}
	for range 1 + g.IntN(3) {
		g.patterns = append(g.patterns, pick(g.Rand, uniform, zipf, busyBesideQuiet, busyBesideQuiet, queue, ascending, shuffled))
	}
	// By number instead of by chance, so that a run's cost is predictable.
	switch {
	case seed%longRunSeeds == 100:
		g.keys, g.keyPadding, g.txnOpsMax = 1_000_000, 0, 2048
	case seed%49 == 0:
		g.keys, g.keyPadding = g.logUniform(1<<15, 1<<17), 0
	}
	g.busy = g.IntN(g.keys)
	return g
}

func pick[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func (g *generator) oneIn(n int) bool { return g.IntN(n) == 0 }

func (g *generator) between(low, high int64) int64 { return low + g.Int64N(high-low+1) }

func (g *generator) logUniform(low, high int) int {
	return int(float64(low) * math.Pow(float64(high+1)/float64(low), g.Float64()))
}

// near returns a size around a boundary, far enough on either side to cover headers and keys.
func (g *generator) near(boundary int) int {
	return max(0, boundary+pick(g.Rand, -1, 1)*(g.logUniform(1, min(boundary/4+1, 200))-1))
}

// enum returns one of an enum's values, or rarely an unknown one.
func (g *generator) enum(values int32) int32 {
	if g.usesUnknownEnums && g.oneIn(15) {
		g.reached[unknownEnums]++
		return pick(g.Rand, values, -1, 1000)
	}
	return g.Int32N(values)
}

// keyAt returns keys in ascending order: paths, flat names, and binary keys.
func (g *generator) keyAt(index int) []byte {
	padding := strings.Repeat("x", g.keyPadding)
	switch index * 3 / g.keys {
	case 0:
		return fmt.Appendf(nil, "a/%s%05d/%02d", padding, index/100, index%100)
	case 1:
		return fmt.Appendf(nil, "a%07d%s", index, padding[:index%(len(padding)+1)])
	default:
		return []byte{'b', byte(index >> 16), byte(index >> 8), byte(index), 0xff}
	}
}

// value returns a value that, unless it is very short, no other write has.
func (g *generator) value(size int) []byte {
	g.values++
	unique := fmt.Sprint(g.values, "-")
	return []byte(strings.Repeat(unique, size/len(unique)+1)[:size])
}

// source yields key indexes in a pattern, each with whether to delete the key.
type source struct {
	pattern kind
	next    func() (int, bool)
}

func (g *generator) source(patterns ...kind) source {
	pattern := pick(g.Rand, patterns...)
	return source{pattern, g.writes(pattern)}
}

func (g *generator) writes(pattern kind) func() (int, bool) {
	deleteOneIn := pick(g.Rand, 3, 20, 1000)
	switch pattern {
	case zipf:
		ranks := rand.NewZipf(g.Rand, 1.05+g.Float64(), 1, uint64(g.keys-1))
		return func() (int, bool) { return (g.busy + int(ranks.Uint64())) % g.keys, g.oneIn(deleteOneIn) }
	case busyBesideQuiet:
		busyKeys, quietOneIn := g.logUniform(1, 30), g.logUniform(100, 3000)
		return func() (int, bool) {
			if g.oneIn(quietOneIn) {
				return (g.busy + g.IntN(2*busyKeys+20)) % g.keys, g.oneIn(deleteOneIn)
			}
			return (g.busy + 2*g.IntN(busyKeys)) % g.keys, false
		}
	case queue:
		length, consumes := g.logUniform(1, min(g.keys-1, 1000)), true
		return func() (int, bool) {
			if consumes = !consumes; consumes {
				return (g.cursor + g.keys - length) % g.keys, true
			}
			g.cursor++
			return g.cursor % g.keys, false
		}
	case ascending:
		return func() (int, bool) {
			g.cursor++
			return g.cursor % g.keys, false
		}
	case shuffled:
		order := g.Perm(g.keys)
		return func() (int, bool) {
			g.cursor++
			return order[g.cursor%g.keys], false
		}
	default:
		return func() (int, bool) { return g.IntN(g.keys), g.oneIn(deleteOneIn) }
	}
}
