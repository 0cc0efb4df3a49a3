package main

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

const (
	linearizability   = "linearizability"
	revisionOrder     = "revision order"
	durability        = "durability"
	equalHashes       = "equal hashes"
	equalState        = "equal state"
	raftConfiguration = "configuration"
	orderlyStop       = "orderly stop"
	clientOrder       = "client order"
	atMostOnce        = "at most once"
	lockExclusion     = "lock exclusion"
	oneHolder         = "one holder"
	abandonedKeys     = "abandoned keys"
	liveHolders       = "live holders"
	expiry            = "lease expiry"
	watchCompleteness = "watch completeness"
	watchLiveness     = "watch liveness"
	recovery          = "recovery"
	repair            = "repair"
	fullDisks         = "full disks"
	crashes           = "no crash"
	harness           = "harness"

	// Only in a comparison with etcd.
	setup                  = "past"
	availability           = "availability"
	availabilityAfterEvent = "availability after the event"
	noOperator             = "no operator"
	belowQuota             = "writes below the quota"
	renewedLease           = "renewed lease"
)

// checks are the rows of the report. Those without a function are made while the round runs.
var checks = []struct {
	name string
	run  func(*history)
	// Whether it concludes from the absence of an event, which means nothing in a round that ended early.
	needsAllCommits bool
}{
	{linearizability, checkLinearizability, true},
	{revisionOrder, checkRevisionOrder, false},
	{durability, checkDurability, true},
	{equalHashes, checkHashes, false},
	{equalState, checkStates, true},
	{name: raftConfiguration},
	{name: orderlyStop},
	{clientOrder, checkClientOrder, false},
	{atMostOnce, checkAtMostOnce, false},
	{lockExclusion, checkLockExclusion, false},
	{oneHolder, checkQueues, true},
	{name: abandonedKeys},
	{liveHolders, checkLiveHolders, true},
	{expiry, checkLeaseEnds, true},
	{name: watchCompleteness},
	{name: watchLiveness},
	{name: recovery},
	{repair, checkRepairs, false},
	{name: fullDisks},
	{name: crashes},
	{name: harness},
}

type violation struct {
	check, text string
	// Whether no member with the server under test can have caused it.
	isExcused bool
}

// violate records a violation and the members that can have caused it. Without suspects, all members can.
func (h *history) violate(check string, suspects []*member, format string, arguments ...any) {
	if len(suspects) == 0 {
		suspects = h.everyone
	}
	isExcused := check != harness && len(suspects) > 0 && !slices.ContainsFunc(suspects, func(m *member) bool { return !m.isOther })
	h.lock.Lock()
	defer h.lock.Unlock()
	h.violations = append(h.violations, violation{check, fmt.Sprintf(format, arguments...), isExcused})
}

// excuse records a violation that etcd or an earlier release is known for.
func (h *history) excuse(check, format string, arguments ...any) {
	h.violate(check, []*member{{isOther: true}}, format, arguments...)
}

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K { return slices.Sorted(maps.Keys(m)) }
