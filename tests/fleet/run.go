package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// run is the test of one server.
type run struct {
	name, program, directory string
	members                  []*member
	load                     *load
	probe                    *probe
	device                   device
	problems                 problems
	abort                    context.CancelCauseFunc
	rows                     chan *row
	// When the load began, and when the current steady phase ends.
	began, steadyEnd time.Duration
	// The buckets of backend commits at the end of the previous phase.
	commits map[*member]map[string]float64
	threads []string

	// Held during a compaction; guards the fields below.
	compacting  sync.Mutex
	compacted   int64
	compactions []string
}

// execute leaves what went wrong in r.problems.
func (r *run) execute(ctx context.Context) {
	ctx, r.abort = context.WithCancelCause(ctx)
	for i := range *memberCount {
		r.members = append(r.members, newMember(r.directory, fmt.Sprint("m", i+1), i))
	}
	r.load, r.rows, r.commits = newLoad(r.members, &r.problems), make(chan *row, 1000), map[*member]map[string]float64{}
	var background, printer sync.WaitGroup
	background.Go(func() { r.abort(everyTick(ctx, r.load.tick)) })
	background.Go(func() { r.everySecond(ctx) })
	printer.Go(func() {
		for row := range r.rows {
			// Each request ends, at the latest when the load is closed.
			_ = r.load.await(context.Background(), func() bool { return row.inFlight == 0 })
			row.print(r.name)
		}
	})
	if err := r.play(ctx); ctx.Err() != nil {
		r.problems.add("the run was aborted: %v", context.Cause(ctx))
	} else if err != nil && !errors.Is(err, errReported) {
		r.problems.add("the run was aborted: %v", err)
	}
	r.abort(nil)
	background.Wait()
	r.load.close()
	close(r.rows)
	printer.Wait()
	for _, m := range r.members {
		if err := m.remove(*keepsData); err != nil {
			r.problems.add("cannot clean up: %v", err)
		}
	}
}

func (r *run) everySecond(ctx context.Context) {
	for count := 1; sleep(ctx, time.Second) == nil; count++ {
		r.load.maintain()
		for _, m := range r.members {
			// Threads are sampled in between because some end.
			if m.sampleMemory(false); count%5 == 0 {
				m.sample()
			}
		}
	}
}

func (r *run) play(ctx context.Context) error {
	if !r.measure(ctx, "start", (*run).start) || !r.measure(ctx, "fill", (*run).fill) {
		return errReported
	}
	grant, err := r.members[0].call(ctx, hangMax, methodLeaseGrant, grantRequest)
	if err != nil {
		return err
	}
	revision, err := r.mark(ctx)
	if err != nil {
		return err
	}
	for _, m := range r.members {
		before, names := m.sample()
		defer func() {
			after, namesAfter := m.sample()
			r.threads = append(r.threads, fmt.Sprintf("CPU s of %s: %s", m.name, threadTimes(after.cpu-before.cpu, names, namesAfter)))
		}()
	}
	r.began = clock()
	r.load.locked(func() { r.load.revision = revision })
	r.load.start(grant.integer(grantID))
	var compactor sync.WaitGroup
	compacts, stopCompacting := context.WithCancel(ctx)
	defer stopCompacting()
	if *compactInterval > 0 {
		compactor.Go(func() { r.compactPeriodically(ctx, compacts, revision) })
	}
	for r.playRound(ctx); ctx.Err() == nil && clock()-r.began < *duration; {
		r.playRound(ctx)
	}
	stopCompacting()
	// The last compaction runs under load too.
	r.measure(ctx, "end", func(r *run, ctx context.Context) (string, error) {
		compactor.Wait()
		return "", r.load.drain(ctx)
	})
	return nil
}

func (r *run) playRound(ctx context.Context) {
	began := clock()
	for _, name := range phaseNames {
		if ctx.Err() != nil {
			return
		}
		if r.steadyEnd = clock() + *steadyLength; *duration > 0 {
			r.steadyEnd = began + *roundLength
		}
		p := phases[name]
		if p.excludesCompaction && !r.compacting.TryLock() {
			r.measure(ctx, "wait", func(r *run, _ context.Context) (string, error) {
				r.compacting.Lock()
				return "for a compaction", nil
			})
		}
		r.measure(ctx, name, p.run)
		if p.excludesCompaction {
			r.compacting.Unlock()
		}
	}
}

func (r *run) start(ctx context.Context) (string, error) {
	for _, m := range r.members {
		if err := m.start(r.program, "new", r.members, r.abort); err != nil {
			return "", err
		}
	}
	for _, m := range r.members {
		if err := m.awaitService(ctx); err != nil {
			return "", err
		}
	}
	r.load.connect()
	return "", retry(ctx, hangMax, func() error { return r.removeLearners(ctx) })
}

// measure runs a phase, queues its row, and returns whether it succeeded.
func (r *run) measure(ctx context.Context, name string, action func(*run, context.Context) (string, error)) bool {
	before, began, generatorCPU := r.usage(), clock(), ownCPU()
	note, err := action(r, ctx)
	result := &row{phase: name, note: note, length: clock() - began, generatorCPU: ownCPU() - generatorCPU, commits: map[float64]float64{}}
	r.load.locked(func() { result.tally, r.load.tally = r.load.tally, &tally{} })
	host, probeErr := r.probe.take()
	result.host, err = host, errors.Join(err, probeErr)
	after := r.usage()
	result.usage = usage{after.cpu - before.cpu, after.writtenBytes - before.writtenBytes, after.readBytes - before.readBytes}
	for _, m := range r.members {
		result.anonymousBytes = max(result.anonymousBytes, m.sampleMemory(true))
		result.diskBytes = max(result.diskBytes, diskBytes(m.data))
		if !m.isDown.Load() && ctx.Err() == nil {
			buckets, scrapeErr := m.metrics(ctx, "etcd_disk_backend_commit_duration_seconds_bucket")
			err = errors.Join(err, scrapeErr, result.addCommits(r.commits[m], buckets))
			r.commits[m] = buckets
		}
	}
	if ctx.Err() != nil {
		result.note = "ABORTED"
	} else if err != nil {
		result.note = "FAILED"
		r.problems.add("the phase "+name+" failed: %v", err)
	}
	r.rows <- result
	return err == nil
}

func (r *run) usage() (total usage) {
	for _, m := range r.members {
		used, _ := m.sample()
		total = total.plus(used)
	}
	if r.device.directory != "" {
		var err error
		if total.writtenBytes, err = r.device.writtenBytes(); err != nil {
			r.problems.add("cannot count the bytes written: %v", err)
		}
	}
	return total
}

func (r *run) printSummary() {
	slices.Sort(r.threads)
	fmt.Println()
	for _, line := range slices.Concat(r.threads, r.compactions) {
		fmt.Printf("%s: %s\n", r.name, line)
	}
	for _, line := range r.problems.lines() {
		fmt.Printf("%s: PROBLEM: %s\n", r.name, line)
	}
}
