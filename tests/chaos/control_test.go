package main

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"tests/launch"
)

func TestASeedFixesItsSchedule(t *testing.T) {
	distinct := map[string]bool{}
	for seed := range uint64(100) {
		first, second := drawSchedule(seed).String(), drawSchedule(seed).String()
		if first != second {
			t.Errorf("%s\n%s", first, second)
		}
		_, text, _ := strings.Cut(first, ":")
		distinct[text] = true
	}
	if len(distinct) < 95 {
		t.Errorf("100 seeds give only %d schedules", len(distinct))
	}
}

func TestTheDefaultSeedsReachEverything(t *testing.T) {
	reached := map[string]bool{}
	for _, seed := range checked(parseSeeds(*seedList)) {
		s := drawSchedule(seed)
		for _, name := range []string{
			"host " + s.host.name, "network " + s.network.name, "event " + s.event.name, fmt.Sprint("size ", s.size),
			fmt.Sprint(s.past.stages, s.migration > 0),
		} {
			reached[name] = true
		}
	}
	expected := []string{"size 3", "size 5"}
	for kind, table := range map[string][]mishap{"host ": hostFaults, "network ": networkFaults, "event ": events} {
		for _, m := range table {
			expected = append(expected, kind+m.name)
		}
	}
	for _, p := range pasts {
		expected = append(expected, fmt.Sprint(p.stages, false), fmt.Sprint(p.stages, true))
	}
	for _, name := range expected {
		if !reached[name] {
			t.Errorf("no schedule has %s", name)
		}
	}
}

func TestSchedulesArePossible(t *testing.T) {
	for seed := range uint64(5000) {
		s := drawSchedule(seed)
		if s.victim == s.bystander || max(s.victim, s.bystander, s.leader) >= s.size || s.migration > len(s.past.stages) ||
			s.host.name == "none" && s.network.name == "none" || s.host.name == "freeze-disk" && s.event.name == "freeze-all-disks" ||
			s.host.name == "wipe-founder" && s.victim != 0 {
			t.Fatal(s)
		}
	}
}

func TestVerdicts(t *testing.T) {
	with := func(checks ...string) symptoms {
		s := symptoms{}
		for _, check := range checks {
			s[check] = "text"
		}
		return s
	}
	clean, down := pair{}, pair{tested: with(availability)}
	both, broken := pair{with(availability), with(availability)}, pair{tested: with(harness)}
	lease := pair{tested: with(renewedLease)}
	known := []intention{{[]string{availability}, func(s schedule) bool { return s.seed == 2 }, "by design"}}
	for name, c := range map[string]struct {
		seed     uint64
		pairs    []pair
		expected verdict
	}{
		"no symptom":                   {1, []pair{clean}, noDifference},
		"on both":                      {1, []pair{both}, noDifference},
		"only on etcd":                 {1, []pair{{control: with(availability)}}, noDifference},
		"once so far":                  {1, []pair{down, clean}, undecided},
		"once in all":                  {1, []pair{down, clean, clean}, notRepeated},
		"twice":                        {1, []pair{down, down}, difference},
		"twice with a gap":             {1, []pair{down, clean, down}, difference},
		"later on etcd too":            {1, []pair{down, both}, notRepeated},
		"a different one each time":    {1, []pair{down, lease, clean}, notRepeated},
		"etcd has another":             {1, slices.Repeat([]pair{{with(renewedLease), with(availability)}}, 2), difference},
		"lost data, once":              {1, []pair{{tested: with(durability)}}, difference},
		"lost data on both":            {1, []pair{{with(durability), with(durability)}}, noDifference},
		"a past that only etcd lives":  {1, slices.Repeat([]pair{{tested: with(setup)}}, 2), difference},
		"a past that etcd cannot live": {1, slices.Repeat([]pair{{control: with(setup)}}, 3), void},
		"the harness fails once":       {1, []pair{broken}, undecided},
		"and then works":               {1, []pair{broken, clean}, noDifference},
		"and prevents a repetition":    {1, []pair{down, broken, broken}, void},
		"intended":                     {2, []pair{down}, intended},
		"intended beside another":      {2, slices.Repeat([]pair{{tested: with(availability, renewedLease)}}, 2), difference},
	} {
		if v, _ := judge(schedule{seed: c.seed}, c.pairs, known); v != c.expected {
			t.Errorf("%s: %s instead of %s", name, v, c.expected)
		}
	}
}

func TestOnlyAStreakCountsAsServing(t *testing.T) {
	m := &member{}
	for _, c := range []struct {
		// A plus for each acknowledged write.
		writes      string
		each, since time.Duration
		serves      bool
	}{
		{"++++", time.Second, 0, true},
		{"--++++-", time.Second, 0, true},
		{"+++-+++", time.Second, 0, false},
		{"++++", time.Second, time.Second, false},
		{"+++", 5 * time.Second, 0, false},
		{"++++", 5 * time.Second, 0, true},
		{"++++++", 500 * time.Millisecond, 0, false},
	} {
		var operations []operation
		for i, result := range c.writes {
			sent := time.Duration(i) * c.each
			operations = append(operations, operation{member: m, sent: sent, returned: sent + c.each, wrote: result == '+'})
		}
		if serving := servingMembers(operations, c.since); (len(serving) == 1) != c.serves {
			t.Errorf("%+v: %v", c, serving)
		}
	}
}

func TestSeedLists(t *testing.T) {
	if seeds, err := parseSeeds("7,2-4"); err != nil || !slices.Equal(seeds, []uint64{7, 2, 3, 4}) {
		t.Error(seeds, err)
	}
	for _, list := range []string{"", "x", "3-2", "1-", "-1", "1-4000000000"} {
		if _, err := parseSeeds(list); err == nil {
			t.Errorf("%q is accepted", list)
		}
	}
}

func TestRestartsFollowTheUnit(t *testing.T) {
	unit := string(checked(os.ReadFile("../../systemd/etcd.service")))
	for _, line := range []string{
		"Restart=always", fmt.Sprint("RestartSec=", restartDelay), "RestartPreventExitStatus=" + strings.Trim(fmt.Sprint(finalStatuses), "[]"),
	} {
		if !strings.Contains(unit, "\n"+line+"\n") {
			t.Errorf("the unit lacks %s", line)
		}
	}
	for _, c := range []struct {
		status             int
		isUpstream, isDown bool
	}{{1, false, false}, {78, false, true}, {2, true, false}} {
		m := &member{isUpstream: c.isUpstream, Process: checked(launch.Start(exec.Command("sh", "-c", fmt.Sprint("exit ", c.status)), ""))}
		if !m.EndsWithin(hangMax) || m.isDownForGood() != c.isDown {
			t.Errorf("%+v", c)
		}
		if m.halt(syscall.SIGKILL); m.isDownForGood() {
			t.Errorf("%+v after a stop", c)
		}
	}
}
