package main

import (
	"context"
	"flag"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

var limitsOutages = flag.Bool("outages", false, "limit the time without writes of three members; needs an idle machine")

// outageLimits has the longest time without an acknowledged write, in election timeouts: 3 if a fault may cause an election.
var outageLimits = map[string]time.Duration{
	"drop": 3, "reject": 3, "drop-incoming": 3, "drop-outgoing": 3, "packet-loss": 3, "kill": 3, "kill-all": 3, "pause": 3,
	"partial": 1, "freeze-disk": 1, "fill-disk": 1, "replace-member": 1,
}

// limitedFaults returns the faults that have a limit, each with its check.
func limitedFaults() (limited []fault) {
	for _, f := range checked(selectFaults(sortedKeys(outageLimits))) {
		limited = append(limited, fault{f.name, f.membersMin, func(s *step) {
			limit, longest := outageLimits[f.name]*electionTimeout, s.longestOutage(func() {
				f.inject(s)
				// Without a survivor, only the restart is measured.
				if f.name != "kill-all" {
					sleep(s.ctx, 5*electionTimeout)
				}
				s.undo.run()
				s.awaitRecovery()
				sleep(s.ctx, 5*electionTimeout)
			})
			s.note("no write for %v", longest)
			if longest > limit {
				s.violate(recovery, nil, "%s: no write for %v, the limit is %v", f.name, longest, limit)
			}
		}})
	}
	return limited
}

// longestOutage sends puts to all members while a function runs. They overlap, so that one that hangs hides no recovery.
func (s *step) longestOutage(during func()) (longest time.Duration) {
	var lock sync.Mutex
	last := time.Now()
	endOutage := func() {
		lock.Lock()
		defer lock.Unlock()
		longest, last = max(longest, time.Since(last)), time.Now()
	}
	ctx, stop := context.WithCancel(s.ctx)
	var puts sync.WaitGroup
	defer func() { stop(); puts.Wait(); endOutage() }()
	for _, m := range s.members {
		puts.Go(func() {
			for ; ctx.Err() == nil; sleep(ctx, electionTimeout/20) {
				puts.Go(func() {
					if _, err := m.kv.Put(ctx, &pb.PutRequest{Key: []byte("probe")}); err == nil {
						endOutage()
					}
				})
			}
		})
	}
	during()
	return
}
