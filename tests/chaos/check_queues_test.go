package main

import (
	"slices"
	"testing"
	"time"
)

// withEvents makes a history with one revision per second, from 2 on. A leading minus deletes a key.
func withEvents(commits ...[]string) *history {
	h := synthetic(nil)
	for i, keys := range commits {
		revision := int64(i + 2)
		c := commit{seen: time.Duration(revision) * time.Second}
		for _, key := range keys {
			event := change{key: key, register: register{revision: revision}, lease: 7}
			if key[0] == '-' {
				event.key, event.isDeletion, event.lease = key[1:], true, 0
			}
			c.changes = append(c.changes, event)
		}
		h.commits[revision] = c
		h.operations = append(h.operations, read("", revision, c.seen+ms))
	}
	return h
}

func TestOneHolder(t *testing.T) {
	a, b, upstream := "queue/q/a", "queue/q/b", &member{isUpstream: true}
	first := func(released time.Duration, abandoned ...*member) hold {
		return hold{key: a, revision: 2, acquired: 2500 * ms, released: released, member: ours, abandoned: abandoned}
	}
	second := func(acquired time.Duration) hold {
		return hold{key: b, revision: 3, acquired: acquired, released: time.Minute, member: ours}
	}
	for name, c := range map[string]struct {
		held   hold
		end    []string
		wanted string
	}{
		"released":               {first(4500 * ms), []string{"-" + a}, ""},
		"expired":                {first(time.Minute), []string{"-lock/session", "-" + a}, ""},
		"taken over":             {first(time.Minute, ours), []string{a}, ""},
		"cleaned up late":        {first(time.Minute, ours), []string{"-" + a}, "failed"},
		"by the other server":    {first(time.Minute, ours, other), []string{"-" + a}, "excused"},
		"by etcd":                {first(time.Minute, upstream), []string{"-" + a}, "excused"},
		"after its predecessor":  {second(4500 * ms), []string{"-" + a}, ""},
		"before its predecessor": {second(3500 * ms), []string{"-" + a}, "failed"},
		"without a key":          {hold{key: a, revision: 5, member: ours}, []string{"-" + a}, "failed"},
	} {
		h := withEvents([]string{a}, []string{b}, []string{"queue/another/a"}, c.end)
		h.holds = []hold{c.held}
		expect(t, name, checkQueues, h, c.wanted)
	}
}

func TestLiveHolders(t *testing.T) {
	for name, c := range map[string]struct {
		// The key is deleted after 12 s.
		released, outage time.Duration
		wanted           string
	}{
		"released":        {11000 * ms, 0, ""},
		"lost":            {time.Minute, 0, "failed"},
		"after an outage": {time.Minute, 4000 * ms, ""},
	} {
		h := withEvents(slices.Concat([][]string{{"queue/q/a"}}, slices.Repeat([][]string{{"k"}}, 9), [][]string{{"-queue/q/a"}})...)
		h.holds = []hold{{key: "queue/q/a", revision: 2, released: c.released, hasCommand: true}}
		for at := ms; at < 12000*ms-c.outage; at += 100 * ms {
			h.operations, h.promises = append(h.operations, written("", 3, at)), append(h.promises, promise{sent: at, returned: at + ms})
		}
		expect(t, name, checkLiveHolders, h, c.wanted)
	}
}

func TestLeaseEnds(t *testing.T) {
	for name, c := range map[string]struct {
		leader *member
		// The lease has 5 s, and was renewed after 10 s. The leader acknowledges writes at this interval from elected to ended.
		elected, ended, interval time.Duration
		isDoubtful               bool
		wanted                   string
	}{
		"in time":             {ours, 0, 16 * time.Second, 100 * ms, false, ""},
		"late":                {ours, 0, 25 * time.Second, 100 * ms, false, "failed"},
		"the other leader":    {other, 0, 25 * time.Second, 100 * ms, false, "excused"},
		"a busy machine":      {ours, 0, 40 * time.Second, 2000 * ms, false, ""},
		"a new leader":        {ours, 14 * time.Second, 25 * time.Second, 100 * ms, false, ""},
		"a new leader, late":  {ours, 14 * time.Second, 35 * time.Second, 100 * ms, false, "failed"},
		"a failed keep-alive": {ours, 0, 25 * time.Second, 100 * ms, true, ""},
	} {
		h := withEvents([]string{"lock/a"}, []string{"k"}, []string{"-lock/a"})
		h.leaders[2], h.doubtful[7] = []*member{c.leader}, c.isDoubtful
		h.promises = []promise{{lease: 7, returned: 10 * time.Second, ttl: 5 * time.Second}}
		for at := c.elected; at < time.Minute; at += c.interval {
			o := written("", 3, at)
			if o.member, o.term = c.leader, 2; at > c.ended {
				o.revision = 5
			}
			h.operations = append(h.operations, o)
		}
		expect(t, name, checkLeaseEnds, h, c.wanted)
	}
}
