package main

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"math/bits"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// histogram has 64 buckets for each power of two.
type histogram struct {
	buckets [64 * 64]int64
	count   int64
	largest time.Duration
}

func (h *histogram) add(latency time.Duration) {
	shift := max(bits.Len64(uint64(latency))-7, 0)
	h.buckets[shift*64+int(latency>>shift)]++
	h.count++
	h.largest = max(h.largest, latency)
}

// quantile returns the upper bound of a bucket, in milliseconds.
func (h *histogram) quantile(q float64) string {
	remaining := int64(math.Ceil(q * float64(h.count)))
	for i, count := range h.buckets {
		if remaining -= count; count > 0 && remaining <= 0 {
			shift := max(i/64-1, 0)
			return milliseconds(min(time.Duration(i-shift*64+1)<<shift, h.largest))
		}
	}
	return "-"
}

func milliseconds(d time.Duration) string { return fmt.Sprintf("%.1f", d.Seconds()*1000) }

// tally counts the requests that were sent in a phase, whenever they end, and the events that arrived in it.
type tally struct {
	writes, gets                      histogram
	inFlight, failed, excused, events int64
	lagMax                            time.Duration
}

type row struct {
	*tally
	phase, note          string
	length, generatorCPU time.Duration
	host                 hostLatency
	// Summed over the members.
	usage
	// Of the largest member.
	anonymousBytes, diskBytes int64
	// Cumulative counts by upper bound in seconds.
	commits map[float64]float64
}

const rowFormat = "%-8s %-8s %7s %7s %6s %8s %6s %7s %7s %7s %7s %8s %7s %7s %7s %8s %7s %7s %13s %13s  %s"

func printLine(cells ...any) { fmt.Println(strings.TrimRight(fmt.Sprintf(rowFormat, cells...), " ")) }

func printHeading() {
	printLine("", "", "", "server", "gen.", "", "", "write", "write", "write", "get", "", "lag", "anon.", "disk", "written", "read", "commit", "host sync", "host CPU", "")
	printLine("server", "phase", "s", "CPU s", "CPU s", "writes", "failed", "p50 ms", "p99 ms", "max ms", "p99 ms", "events", "max ms",
		"MB", "MB", "MB", "MB", "p99 ms", "p99/max ms", "p99/max ms", "")
}

func (r *row) print(server string) {
	note := r.note
	if r.excused > 0 {
		note += fmt.Sprintf("; the kill cost %d writes", r.excused)
	}
	printLine(server, r.phase, fmt.Sprintf("%.1f", r.length.Seconds()), fmt.Sprintf("%.1f", r.cpu.Seconds()),
		fmt.Sprintf("%.2f", r.generatorCPU.Seconds()), fmt.Sprint(r.writes.count), fmt.Sprint(r.failed),
		r.writes.quantile(0.5), r.writes.quantile(0.99), r.writes.quantile(1), r.gets.quantile(0.99),
		fmt.Sprint(r.events), milliseconds(r.lagMax), megabytes(r.anonymousBytes), megabytes(r.diskBytes),
		megabytes(r.writtenBytes), megabytes(r.readBytes), r.commitP99(), r.host.sync, r.host.scheduler, strings.TrimPrefix(note, "; "))
}

func megabytes(size int64) string { return fmt.Sprintf("%.0f", float64(size)/1e6) }

// addCommits adds the difference between two scrapes of a member's buckets.
func (r *row) addCommits(before, after map[string]float64) error {
	for labels, count := range after {
		bound, err := strconv.ParseFloat(strings.TrimSuffix(strings.TrimPrefix(labels, `{le="`), `"}`), 64)
		if err != nil {
			return err
		}
		r.commits[bound] += count - before[labels]
	}
	return nil
}

// commitP99 returns the upper bound of a bucket.
func (r *row) commitP99() string {
	for _, bound := range slices.Sorted(maps.Keys(r.commits)) {
		if total := r.commits[math.Inf(1)]; total > 0 && r.commits[bound] >= 0.99*total {
			return fmt.Sprintf("%.0f", bound*1000)
		}
	}
	return "-"
}

// threadTimes lists the CPU time by thread name, largest first.
func threadTimes(total time.Duration, before, after map[string]time.Duration) string {
	times := map[string]time.Duration{"(other)": total}
	for name, cpu := range after {
		times[name] = cpu - before[name]
		times["(other)"] -= times[name]
	}
	text := fmt.Sprintf("total %.1f", total.Seconds())
	for _, name := range slices.SortedFunc(maps.Keys(times), func(a, b string) int { return cmp.Compare(times[b], times[a]) }) {
		if times[name] >= 100*time.Millisecond {
			text += fmt.Sprintf(", %s %.1f", name, times[name].Seconds())
		}
	}
	return text
}

// problems counts what went wrong by the format of its message, and keeps the first examples.
type problems struct {
	mutex sync.Mutex
	kinds []*problem
}

type problem struct {
	format   string
	count    int
	examples []string
}

func (p *problems) add(format string, arguments ...any) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	i := slices.IndexFunc(p.kinds, func(kind *problem) bool { return kind.format == format })
	if i < 0 {
		i, p.kinds = len(p.kinds), append(p.kinds, &problem{format: format})
	}
	kind := p.kinds[i]
	if kind.count++; len(kind.examples) < 5 {
		if example := fmt.Sprintf(format, arguments...); !slices.Contains(kind.examples, example) {
			kind.examples = append(kind.examples, example)
		}
	}
}

func (p *problems) lines() (lines []string) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	for _, kind := range p.kinds {
		lines = append(lines, fmt.Sprintf("%d x %s", kind.count, strings.Join(kind.examples, "\n    or ")))
	}
	return lines
}
