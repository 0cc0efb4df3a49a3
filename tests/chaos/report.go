package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

const examplesMax = 3

// report sums up the rounds.
type report struct {
	failedSeeds []uint64
	// Violations, and rounds that ended too early, by check.
	failed, excused, skipped map[string]int
	injected, catchUps       map[string]int
	// By kind of damage: how often it was done, and how often a repair followed.
	damaged, noticed map[string]int
	// By kind of repair.
	repairs map[string]int
}

func newReport() *report {
	return &report{
		failed: map[string]int{}, excused: map[string]int{}, skipped: map[string]int{}, injected: map[string]int{},
		damaged: map[string]int{}, noticed: map[string]int{}, repairs: map[string]int{}, catchUps: map[string]int{},
	}
}

// add checks a round and prints the result. It keeps the directory only if there are violations.
func (r *report) add(p plan, h *history, directory string) {
	for _, check := range checks {
		if check.needsAllCommits && !h.isComplete {
			r.skipped[check.name]++
		} else if check.run != nil {
			check.run(h)
		}
	}
	for name, count := range h.injected {
		r.injected[name] += count
	}
	for kind, count := range h.catchUps {
		r.catchUps[kind] += count
	}
	for _, d := range h.damages {
		r.damaged[d.String()]++
		r.noticed[d.String()] += min(1, len(d.repairs))
	}
	for _, kinds := range h.repairs {
		for _, kind := range kinds {
			r.repairs[kind]++
		}
	}
	outcomes := map[outcome]int{}
	for _, o := range h.operations {
		outcomes[o.outcome]++
	}
	byEtcdctl := 0
	for _, held := range h.holds {
		if held.member == nil {
			byEtcdctl++
		}
	}
	fmt.Printf("  operations: %v; %d revisions, %d renewals, %d leaders; %d holders, of which %d etcdctl\n",
		outcomes, len(h.commits), len(h.promises), len(h.leaders), len(h.holds), byEtcdctl)
	if h.isComplete && (outcomes[acknowledged] == 0 || len(h.promises) == 0 || len(h.leaders) == 0 || byEtcdctl == 0 || byEtcdctl == len(h.holds)) {
		h.violate(harness, nil, "the history is too empty to show anything")
	}
	if len(h.violations) == 0 {
		_ = os.RemoveAll(directory)
		return
	}
	hasFailed, shown := false, map[string]int{}
	for _, v := range h.violations {
		if v.isExcused {
			r.excused[v.check]++
		} else {
			r.failed[v.check]++
			hasFailed = true
		}
		if shown[v.label()]++; shown[v.label()] <= examplesMax {
			fmt.Printf("  %v\n", v)
		}
	}
	if hasFailed {
		r.failedSeeds = append(r.failedSeeds, p.seed)
		fmt.Printf("  schedule:\n    %s\n", strings.Join(h.schedule, "\n    "))
	}
	save(directory, "schedule.txt", h.schedule)
	save(directory, "violations.txt", h.violations)
	save(directory, "operations.txt", h.operations)
	save(directory, "holders.txt", h.holds)
	save(directory, "events.txt", h.changes())
	fmt.Printf("  logs: %s\n  repeat with the same variables, but SEED=%d MEMBERS=%d SECONDS=%.0f\n",
		directory, p.seed, p.size, max(1, p.length.Seconds()))
}

func (v violation) label() string {
	if v.isExcused {
		return "other server: " + v.check
	}
	return "FAILED: " + v.check
}

func (v violation) String() string { return v.label() + ": " + v.text }

func save[T any](directory, name string, lines []T) {
	var text strings.Builder
	for _, line := range lines {
		fmt.Fprintln(&text, line)
	}
	if err := os.WriteFile(filepath.Join(directory, name), []byte(text.String()), 0o644); err != nil {
		fmt.Println(" ", err)
	}
}

func (r *report) print() {
	fmt.Printf("\nfaults: %v\n\n", r.injected)
	if len(r.catchUps) > 0 {
		fmt.Printf("stops during catch-up: %v\n\n", r.catchUps)
	}
	if len(r.damaged) > 0 {
		for _, kind := range sortedKeys(r.damaged) {
			fmt.Printf("%-34s%d of %d noticed\n", kind, r.noticed[kind], r.damaged[kind])
		}
		fmt.Printf("repairs: %v\n\n", r.repairs)
	}
	for _, check := range checks {
		result := "passed"
		if count := r.failed[check.name]; count > 0 {
			result = fmt.Sprintf("FAILED: %d violations", count)
		}
		if count := r.excused[check.name]; count > 0 {
			result += fmt.Sprintf("; %d violations by the other server", count)
		}
		if count := r.skipped[check.name]; count > 0 {
			result += fmt.Sprintf("; not checked in %d rounds that ended early", count)
		}
		fmt.Printf("%-20s%s\n", check.name, result)
	}
}
