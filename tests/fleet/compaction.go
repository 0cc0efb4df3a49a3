package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
)

const (
	compactKey       = "compact_rev_key"
	compactionsCount = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count"
)

// mark writes the key that Kubernetes writes before a compaction, and returns its revision.
func (r *run) mark(ctx context.Context) (int64, error) {
	response, err := r.members[0].call(ctx, hangMax, methodPut, message{}.withBytes(putKey, []byte(compactKey)))
	return response.revision(), err
}

// compactPeriodically compacts at the revision of one interval ago, until stop ends. A compaction in progress continues.
func (r *run) compactPeriodically(ctx, stop context.Context, previous int64) {
	for due := clock() + *compactInterval; sleep(stop, due-clock()) == nil && stop.Err() == nil; {
		r.compacting.Lock()
		due = clock() + *compactInterval
		current, err := r.mark(ctx)
		if err == nil && previous > r.compacted {
			err = r.compact(ctx, previous, false)
		} else if err == nil {
			r.noteCompaction(clock(), previous, "not needed after the physical one")
		}
		r.compacting.Unlock()
		if err != nil && ctx.Err() == nil {
			r.problems.add("a compaction failed: %v", err)
		}
		previous = max(previous, current)
	}
}

// compact returns when each member has counted the compaction. The caller holds r.compacting.
func (r *run) compact(ctx context.Context, revision int64, isPhysical bool) error {
	counts := make([]float64, len(r.members))
	for i, m := range r.members {
		samples, err := m.metrics(ctx, compactionsCount)
		if err != nil {
			return err
		}
		counts[i] = samples[""]
	}
	request, kind := message{}.withInteger(compactRevision, revision), "periodic"
	if isPhysical {
		request, kind = request.withInteger(compactPhysical, 1), "physical"
	}
	began := clock()
	durations := slices.Repeat([]string{"unfinished"}, len(r.members))
	defer func() { r.noteCompaction(began, revision, kind+", "+strings.Join(durations, ", ")) }()
	r.compacted = revision
	ctx, cancel := context.WithTimeout(ctx, operationMax)
	defer cancel()
	// A physical request returns when one member is done, and the others may be faster.
	answer := make(chan error, 1)
	go func() {
		_, err := r.members[0].call(ctx, operationMax, methodCompact, request)
		if answer <- err; err != nil {
			cancel()
		}
	}()
	err := r.timeCompaction(ctx, began, counts, durations)
	if err != nil && ctx.Err() == nil {
		return err
	} else if refusal := <-answer; refusal != nil {
		return refusal
	}
	if took := clock() - began; *compactInterval > 0 && took > *compactInterval {
		r.problems.add("a compaction had not ended when the next was due: it took %v", took.Round(time.Millisecond))
	}
	return err
}

func (r *run) timeCompaction(ctx context.Context, began time.Duration, counts []float64, durations []string) error {
	isDone := make([]bool, len(r.members))
	for slices.Contains(isDone, false) {
		if err := sleep(ctx, 2*pollInterval(began)); err != nil {
			return err
		}
		for i, m := range r.members {
			if isDone[i] {
				continue
			}
			samples, err := m.metrics(ctx, compactionsCount)
			if err != nil {
				return err
			} else if samples[""] > counts[i] {
				isDone[i], durations[i] = true, fmt.Sprintf("%.1f s", (clock()-began).Seconds())
			}
		}
	}
	return nil
}

func (r *run) noteCompaction(began time.Duration, revision int64, outcome string) {
	r.compactions = append(r.compactions, fmt.Sprintf("compaction after %.0f s at revision %d: %s", (began-r.began).Seconds(), revision, outcome))
}
