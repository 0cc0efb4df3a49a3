package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

// A create, an update and a delete of one key. Other prefixes have the revisions in between.
var (
	created = change{ID: 1, Revision: 11, Bytes: 500}
	updated = change{ID: 1, Revision: 13, Bytes: 600, PrevKVRevision: 11, PrevBytes: 500}
	deleted = change{ID: 1, Revision: 15, IsDelete: true, PrevKVRevision: 13, PrevBytes: 600}
	writes  = []change{created, updated, deleted}
)

func altered(c change, alter func(*change)) change {
	alter(&c)
	return c
}

// recordingChecker collects each report up to its colon.
func recordingChecker(d doubts) (*checker, *[]string) {
	var reports []string
	return newChecker(10, d, func(format string, arguments ...any) {
		kind, _, _ := strings.Cut(fmt.Sprintf(format, arguments...), ":")
		reports = append(reports, kind)
	}), &reports
}

func TestChecker(t *testing.T) {
	const lost, wrong = "an event is lost", "an event is wrong"
	const disorder, spurious = "an event is repeated or out of order", "an event has no write"
	withUpdate := func(alter func(*change)) []change { return []change{created, altered(updated, alter), deleted} }
	extra := change{ID: 2, Revision: 16, Bytes: 700}
	inDoubt := doubts{{ID: 2, Bytes: 700}: true}
	for _, test := range []struct {
		name     string
		events   []change
		doubts   doubts
		expected []string
	}{
		{"complete", writes, nil, nil},
		{"lost", []change{created, deleted}, nil, []string{lost}},
		{"last lost", []change{created, updated}, nil, []string{lost}},
		{"duplicated", []change{created, updated, updated, deleted}, nil, []string{disorder}},
		{"reordered", []change{created, deleted, updated}, nil, []string{disorder, lost}},
		{"no prev_kv", withUpdate(func(c *change) { c.PrevKVRevision, c.PrevBytes = 0, 0 }), nil, []string{wrong}},
		{"prev_kv of another revision", withUpdate(func(c *change) { c.PrevKVRevision = 9 }), nil, []string{wrong}},
		{"prev_kv of another length", withUpdate(func(c *change) { c.PrevBytes++ }), nil, []string{wrong}},
		{"another key", withUpdate(func(c *change) { c.ID++ }), nil, []string{wrong}},
		{"never written", []change{created, updated, deleted, extra}, nil, []string{spurious}},
		{"in doubt and applied", []change{created, updated, deleted, extra}, inDoubt, nil},
		{"in doubt and not applied", writes, inDoubt, nil},
	} {
		for _, eventsComeFirst := range []bool{false, true} {
			t.Run(fmt.Sprint(test.name, "/events first=", eventsComeFirst), func(t *testing.T) {
				c, reports := recordingChecker(test.doubts)
				for _, isEventsTurn := range []bool{eventsComeFirst, !eventsComeFirst} {
					if isEventsTurn {
						for _, event := range test.events {
							c.observe(event, 0)
						}
					} else {
						for _, write := range writes {
							c.acknowledge(write, 0)
						}
					}
					c.sweep(time.Second, false)
				}
				c.sweep(time.Second, true)
				if !slices.Equal(*reports, test.expected) {
					t.Errorf("reported %q, expected %q", *reports, test.expected)
				}
				if kept := len(c.awaited) + len(c.unacknowledged); kept > 0 {
					t.Errorf("%d changes are not forgotten", kept)
				}
			})
		}
	}
}

func TestLateEventIsLostOnceProgressPassesIt(t *testing.T) {
	c, reports := recordingChecker(nil)
	c.acknowledge(created, time.Second)
	c.progress(created.Revision - 1)
	if lag := c.sweep(time.Minute, false); lag != 59*time.Second || len(*reports) > 0 {
		t.Fatalf("a late event has the lag %v and the reports %q", lag, *reports)
	}
	c.progress(created.Revision)
	if c.sweep(time.Minute, false); !slices.Equal(*reports, []string{"an event is lost"}) {
		t.Errorf("reported %q", *reports)
	}
}
