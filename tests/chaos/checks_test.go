package main

import (
	"slices"
	"strings"
	"testing"
	"time"
)

const ms = time.Millisecond

var (
	ours   = &member{name: "m0"}
	other  = &member{name: "m1", isOther: true}
	other2 = &member{name: "m2", isOther: true}
)

func synthetic(operations []operation, values ...string) *history {
	h := newHistory()
	h.everyone, h.operations = []*member{ours, other, other2}, operations
	for i, value := range values {
		revision := int64(i + 2)
		h.commits[revision] = commit{changes: []change{{key: "k", register: register{value, revision}}}, seen: time.Minute}
	}
	return h
}

func written(value string, revision int64, sent time.Duration) operation {
	return operation{
		member: ours, kind: put, key: "k", value: value, sent: sent, returned: sent + ms,
		outcome: acknowledged, wrote: true, revision: revision,
	}
}

func read(value string, revision int64, sent time.Duration) operation {
	return operation{
		member: other, kind: get, key: "k", sent: sent, returned: sent + ms,
		outcome: acknowledged, read: register{value, revision}, revision: revision,
	}
}

func failed(m *member, result outcome, after time.Duration) operation {
	return operation{member: m, kind: put, key: "k", value: "a", returned: after, outcome: result}
}

// expect compares the kinds of violations: "", "failed", "excused" or "excused failed".
func expect(t *testing.T, name string, check func(*history), h *history, wanted string) {
	t.Helper()
	check(h)
	var found []string
	for _, v := range h.violations {
		found = append(found, map[bool]string{true: "excused", false: "failed"}[v.isExcused])
	}
	slices.Sort(found)
	if strings.Join(slices.Compact(found), " ") != wanted {
		t.Errorf("%s: wanted %q, got %v", name, wanted, h.violations)
	}
}

func TestLinearizability(t *testing.T) {
	a, b := written("a", 2, 0), written("b", 3, 10*ms)
	blind := b
	blind.kind, blind.expected = swap, 0
	for name, c := range map[string]struct {
		h      *history
		wanted string
	}{
		"current read":       {synthetic([]operation{a, b, read("b", 3, 20*ms)}, "a", "b"), ""},
		"concurrent read":    {synthetic([]operation{a, b, read("a", 2, 10*ms)}, "a", "b"), ""},
		"stale read":         {synthetic([]operation{a, b, read("a", 2, 20*ms)}, "a", "b"), "failed"},
		"ignored comparison": {synthetic([]operation{a, blind}, "a", "b"), "failed"},
		"late write":         {synthetic([]operation{failed(ours, unknown, ms), read("", 0, 5*ms), read("a", 2, 9*ms)}, "a"), ""},
		"uncommitted read":   {synthetic([]operation{failed(ours, unknown, ms), read("a", 2, 9*ms)}), "failed"},
	} {
		expect(t, name, checkLinearizability, c.h, c.wanted)
	}
}

func TestInconclusiveSearchFails(t *testing.T) {
	bytes, limit := searchBytesMax, searchTimeMax
	for name, restrict := range map[string]func(){"memory": func() { searchBytesMax = 0 }, "time": func() { searchTimeMax = -1 }} {
		restrict()
		h := synthetic([]operation{written("a", 2, 0)}, "a")
		expect(t, name, checkLinearizability, h, "failed")
		searchBytesMax, searchTimeMax = bytes, limit
		if !strings.Contains(h.violations[0].text, "inconclusive") {
			t.Error(h.violations)
		}
	}
}

func TestRevisionOrder(t *testing.T) {
	a := written("a", 3, 0)
	expect(t, "concurrent", checkRevisionOrder, synthetic([]operation{a, read("", 2, 0)}), "")
	expect(t, "older", checkRevisionOrder, synthetic([]operation{a, read("", 2, 5*ms)}), "failed")
	expect(t, "reused", checkRevisionOrder, synthetic([]operation{a, written("b", 3, 5*ms)}), "failed")
}

func TestClientOrder(t *testing.T) {
	overtaken := func(first operation) *history {
		return synthetic([]operation{first, written("b", 2, 8*time.Second)}, "b", "a")
	}
	expect(t, "early error", checkClientOrder, overtaken(failed(ours, refused, time.Second)), "failed")
	expect(t, "early error of the other server", checkClientOrder, overtaken(failed(other, refused, time.Second)), "excused")
	expect(t, "full timeout", checkClientOrder, overtaken(failed(ours, refused, requestTimeout())), "")
	expect(t, "broken connection", checkClientOrder, overtaken(failed(ours, unknown, time.Second)), "")
	expect(t, "in order", checkClientOrder, synthetic([]operation{failed(ours, refused, ms), written("b", 3, 2*ms)}, "a", "b"), "")
}

func TestAtMostOnce(t *testing.T) {
	expect(t, "once", checkAtMostOnce, synthetic(nil, "a", "b"), "")
	expect(t, "twice", checkAtMostOnce, synthetic(nil, "a", "b", "a"), "failed")
}

func TestDurability(t *testing.T) {
	expect(t, "kept", checkDurability, synthetic([]operation{written("a", 2, 0)}, "a"), "")
	expect(t, "lost", checkDurability, synthetic([]operation{written("a", 2, 0)}, "b"), "failed")
	h := synthetic(nil, "a")
	h.finalStates = []finalState{{ours, 2, nil}}
	expect(t, "missing at a member", checkDurability, h, "failed")
}

func TestLockExclusion(t *testing.T) {
	for name, c := range map[string]struct {
		leader, successor *member
		// The lock is free after 10 s, and the TTL is 2 s.
		renewed, paused time.Duration
		wanted          string
	}{
		"in time":                        {ours, ours, 8000 * ms, 0, ""},
		"early":                          {ours, ours, 8001 * ms, 0, "failed"},
		"our successor":                  {other, ours, 9000 * ms, 0, "failed"},
		"our old leader":                 {ours, other, 9000 * ms, 0, "failed"},
		"only other leaders":             {other, other2, 9000 * ms, 0, "excused"},
		"other leader after a pause":     {other, ours, 9000 * ms, 5000 * ms, "excused"},
		"other leader after a short one": {other, ours, 9000 * ms, 7500 * ms, "failed"},
		"other leader long after one":    {other, ours, 9000 * ms, 1000 * ms, "failed"},
		"our leader after a pause":       {ours, other, 9000 * ms, 5000 * ms, "failed"},
	} {
		h := synthetic(nil)
		h.leaders = map[uint64][]*member{2: {c.leader}, 3: {c.successor}}
		h.commits[2] = commit{changes: []change{{key: "lock/a", register: register{revision: 2}, lease: 7}}}
		h.commits[3] = commit{changes: []change{{key: "lock/a", register: register{revision: 3}, isDeletion: true}}, term: 3, seen: 10000 * ms}
		h.promises = []promise{{lease: 7, member: c.leader, term: 2, sent: c.renewed, ttl: 2000 * ms}}
		if c.paused > 0 {
			h.stalls = []stall{{c.leader, c.paused, c.paused + 3000*ms}}
		}
		expect(t, name, checkLockExclusion, h, c.wanted)
	}
	h := synthetic(nil)
	for revision := range int64(2) {
		h.commits[revision] = commit{changes: []change{{key: "lock/a", lease: 7 + revision}}}
	}
	expect(t, "taken while held", checkLockExclusion, h, "failed")
}

func TestWatchCompleteness(t *testing.T) {
	watch := func(m *member, value string, revisions ...int64) func(*history) {
		return func(h *history) {
			w := newWatcher(h, m)
			for _, revision := range revisions {
				w.receive(commit{changes: []change{{key: "k", register: register{value, revision}}}})
			}
		}
	}
	expect(t, "complete", watch(ours, "a", 2, 3), synthetic(nil, "a"), "")
	expect(t, "gap", watch(ours, "a", 2, 4), synthetic(nil), "failed")
	expect(t, "repetition", watch(ours, "a", 2, 2), synthetic(nil), "failed")
	expect(t, "gap at the other server", watch(other, "a", 3), synthetic(nil), "excused")
	expect(t, "disagreement", watch(other, "b", 2), synthetic(nil, "a"), "failed")
}

func TestHashes(t *testing.T) {
	h := synthetic(nil)
	h.hashes[1] = []*member{ours, other}
	expect(t, "equal", checkHashes, h, "")
	h.hashes[2] = []*member{other2}
	expect(t, "different", checkHashes, h, "failed")
}

func TestRepairs(t *testing.T) {
	with := func(repairs []string, damages ...*damage) *history {
		h := synthetic(nil)
		h.repairs[ours], h.damages = repairs, damages
		return h
	}
	wal := []string{"wal"}
	expect(t, "repaired", checkRepairs, with(wal, &damage{member: ours, isCertain: true, repairs: wal}), "")
	expect(t, "perhaps in a free page", checkRepairs, with(nil, &damage{member: ours}), "")
	expect(t, "unnoticed", checkRepairs, with(nil, &damage{member: ours, isCertain: true}), "failed")
	expect(t, "without damage", checkRepairs, with(wal), "failed")
}

func TestPadding(t *testing.T) {
	segment := []byte("\x03\x00\x00\x00\x00\x00\x00\x85abc\x00\x00\x00\x00\x00\x08\x00\x00\x00\x00\x00\x00\x00abcdefgh")
	for offset := range segment {
		if expected := 11 <= offset && offset < 16; isPadding(segment, offset) != expected {
			t.Errorf("offset %d: expected %v", offset, expected)
		}
	}
}
