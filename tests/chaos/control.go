package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"
)

var (
	control        = flag.String("control", "", "upstream etcd; with it, each schedule runs on both servers, and the outcomes are compared")
	seedList       = flag.String("schedules", "1-150", "with -control: the seeds, as numbers and ranges separated by commas")
	jobs           = flag.Int("jobs", 4, "with -control: how many schedules run at once")
	listsOnly      = flag.Bool("list", false, "with -control: print the schedules instead of running them")
	trialDirectory = flag.String("trial", "", "internal: run the schedule of -seed on -etcd, and write the results here")
)

// Longer than all the waits of a trial together.
const trialMax = 10 * time.Minute

// runSchedules compares the server under test with etcd.
func runSchedules(ctx context.Context) error {
	seeds, err := parseSeeds(*seedList)
	if err != nil {
		return err
	}
	if *listsOnly {
		for _, seed := range seeds {
			fmt.Println(drawSchedule(seed))
		}
		return nil
	}
	for _, program := range []string{*server, *control} {
		for _, path := range []string{program, filepath.Join(filepath.Dir(program), "etcdutl")} {
			if _, err := os.Stat(path); err != nil {
				return fmt.Errorf("need -etcd and -control, each with etcdutl beside it: %w", err)
			}
		}
	}
	if *jobs < 1 || !isUpstream(*control) {
		return errors.New("need a positive -jobs, and upstream etcd as -control")
	}
	directory, err := createLogDirectory()
	if err != nil {
		return err
	}
	fmt.Printf("%d schedules, logs in %s\n", len(seeds), directory)
	var lock sync.Mutex
	var running sync.WaitGroup
	results, slots := map[verdict][]uint64{}, make(chan struct{}, *jobs)
	for _, seed := range seeds {
		if slots <- struct{}{}; ctx.Err() != nil {
			break
		}
		running.Go(func() {
			defer func() { <-slots }()
			v, text := compare(ctx, drawSchedule(seed), filepath.Join(directory, fmt.Sprint("seed-", seed)))
			lock.Lock()
			defer lock.Unlock()
			if ctx.Err() == nil {
				results[v] = append(results[v], seed)
				fmt.Print(text)
			}
		})
	}
	running.Wait()
	fmt.Printf("\n%s: %d\n", noDifference, len(results[noDifference]))
	for _, v := range verdicts[1:] {
		if len(results[v]) > 0 {
			fmt.Printf("%s: %d, seeds %v\n", v, len(results[v]), results[v])
		}
	}
	// Fails unless it is empty.
	_ = os.Remove(directory)
	if len(results[difference])+len(results[void]) > 0 {
		return fmt.Errorf("some schedules have failed; see %s", directory)
	}
	return ctx.Err()
}

// compare repeats a schedule until there is a verdict. It keeps the logs if any trial has a symptom.
func compare(ctx context.Context, s schedule, directory string) (v verdict, text string) {
	var pairs []pair
	var reason, details string
	began := time.Now()
	for v = undecided; v == undecided && ctx.Err() == nil; v, reason = judge(s, pairs, intentions) {
		var p pair
		var running sync.WaitGroup
		run := fmt.Sprint("-", len(pairs)+1)
		// At the same time, so that both meet the same load on the machine.
		running.Go(func() { p.tested = startTrial(ctx, s, *server, filepath.Join(directory, "tested"+run)) })
		running.Go(func() { p.control = startTrial(ctx, s, *control, filepath.Join(directory, "control"+run)) })
		running.Wait()
		pairs, details = append(pairs, p), details+p.tested.lines("tested"+run)+p.control.lines("control"+run)
	}
	if details == "" {
		_ = os.RemoveAll(directory)
	}
	if reason != "" {
		reason = " (" + reason + ")"
	}
	return v, fmt.Sprintf("%v: %s%s, %.0f s\n%s", s, v, reason, time.Since(began).Seconds(), details)
}

func startTrial(ctx context.Context, s schedule, program, directory string) (found symptoms) {
	ctx, cancel := context.WithTimeout(ctx, trialMax)
	defer cancel()
	err := try(func() {
		must(os.MkdirAll(directory, 0o755))
		process := namespaced(ctx, []string{"-trial", directory, "-seed", fmt.Sprint(s.seed), "-etcd", program, "-control", *control})
		process.WaitDelay = hangMax
		must(process.Run())
		must(json.Unmarshal(checked(os.ReadFile(filepath.Join(directory, symptomsFile))), &found))
	})
	if err != nil {
		return symptoms{harness: err.Error()}
	}
	return found
}

func (s symptoms) lines(trial string) (text string) {
	for _, check := range sortedKeys(s) {
		text += fmt.Sprintf("    %s: %s: %s\n", trial, check, strings.ReplaceAll(s[check], "\n", "; "))
	}
	return text
}

func parseSeeds(list string) (seeds []uint64, err error) {
	for _, item := range split(list) {
		from, to, isRange := strings.Cut(item, "-")
		if !isRange {
			to = from
		}
		first, err := strconv.ParseUint(from, 10, 32)
		last, lastErr := strconv.ParseUint(to, 10, 32)
		if err != nil || lastErr != nil || last < first || last-first >= 1e6 {
			return nil, fmt.Errorf("-schedules: %q is neither a seed nor a range of up to a million", item)
		}
		for seed := first; seed <= last; seed++ {
			seeds = append(seeds, seed)
		}
	}
	if len(seeds) == 0 {
		return nil, errors.New("-schedules is empty")
	}
	return seeds, nil
}
