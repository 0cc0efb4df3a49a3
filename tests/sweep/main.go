// Runs many short workloads on fresh servers, to find those in which one server loses.
//
// Usage: sweep [FLAG…] NAME=PROGRAM…
//
// Ratios are the first server's value over that of the last one. Workloads named x-* run only if -only selects them.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

var (
	parent   = flag.String("dir", "", "directory for the data (default: TMPDIR)")
	scale    = flag.Int("scale", 1, "also run the workloads that have stored data with this many times as much")
	rounds   = flag.Int("rounds", 1, "report the median of this many interleaved rounds")
	chart    = flag.String("chart", "", "SVG file for a chart of the ratios")
	only     = flag.String("only", "^[^x]", "regular expression for the names of workloads")
	duration = flag.Duration("time", 2*time.Second, "length of a measurement")
	threads  = flag.Bool("threads", false, "print the leader's CPU time per thread name and operation")
	perf     = flag.String("perf", "", "directory for a profile of the leader in each measurement")
	list     = flag.Bool("list", false, "describe the selected workloads")
)

// The temporary directory of this run.
var dir string

// An operation gets its client's number and its own. It returns errDone if it has used up the data.
type operation func(client, n int) error

var errDone = errors.New("done")

type workload struct {
	name             string
	members, clients int
	about            string
	prepare          func(*cluster) operation
}

// CPU time, bytes and wake-ups are sums over the members. Memory is the largest member's anonymous memory during the measurement.
var columns = []string{"ops/s", "p99 ms", "max ms", "CPU us/op", "peak MiB", "KiB wr/op", "wakes/op"}

const throughputColumn, cpuColumn, memoryColumn = 0, 3, 4

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// drive runs closed loops until stop is true, and returns the sorted latencies.
func drive(clients int, stop func() bool, op operation) (all []time.Duration, failure error) {
	var next atomic.Int64
	var group sync.WaitGroup
	latencies, failures := make([][]time.Duration, clients), make([]error, clients)
	for client := range clients {
		group.Go(func() {
			for !stop() {
				begin := time.Now()
				if err := op(client, int(next.Add(1)-1)); err != nil {
					if err != errDone {
						failures[client] = err
					}
					return
				}
				latencies[client] = append(latencies[client], time.Since(begin))
			}
		})
	}
	group.Wait()
	return slices.Sorted(slices.Values(slices.Concat(latencies...))), cmp.Or(failures...)
}

// measure runs a workload on a cluster that has not been started.
func (c *cluster) measure(w workload, name, program string) (row []float64, note string) {
	ctx, cancel := context.WithTimeout(context.Background(), *duration+time.Duration(c.scale)*time.Minute)
	defer cancel()
	c.ctx = ctx
	defer c.stop()
	c.start(program, w)
	op := w.prepare(c)
	c.settle()
	if *perf != "" {
		profiler := exec.Command("perf", "record", "-qNg", "-F1999", "-o", *perf+"/"+w.name+"."+name, "-p", fmt.Sprint(c.pids[0]))
		must(0, profiler.Start())
		defer func() { _ = profiler.Process.Signal(os.Interrupt); _ = profiler.Wait() }()
		time.Sleep(time.Second)
	}
	var peak atomic.Int64
	go func() {
		for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
			for _, pid := range c.pids {
				peak.Store(max(peak.Load(), int64(field(fmt.Sprint("/proc/", pid, "/status"), "RssAnon:"))))
			}
		}
	}()
	before, begin := c.usage(), time.Now()
	latencies := must(drive(w.clients, func() bool { time.Sleep(c.pause); return time.Since(begin) > *duration }, op))
	elapsed, count := time.Since(begin).Seconds(), float64(len(latencies))
	c.settle()
	after := c.usage()
	if *threads {
		note = fmt.Sprintf("\n    read calls/op: %.1f; us/op:", (after.reads-before.reads)/count)
		for _, thread := range slices.Sorted(maps.Keys(after.threads)) {
			if used := (after.threads[thread] - before.threads[thread]) / count; used >= 0.05 {
				note += fmt.Sprintf("  %s %.1f", thread, used)
			}
		}
	}
	quantile := func(q float64) float64 { return latencies[int(q*(count-1)+0.5)].Seconds() * 1000 }
	return []float64{count / elapsed, quantile(0.99), quantile(1), (after.cpu - before.cpu) / count, float64(peak.Load()) / 1024,
		(after.written - before.written) / 1024 / count, max(0, after.wakes-before.wakes) / count}, note
}

func printRatios(name string, first, last []float64) {
	fmt.Printf("%-21s %-6s", name, "ratio")
	var worse []string
	for i, column := range columns {
		if last[i] < 0.05 {
			fmt.Printf(" %10s", "-")
			continue
		}
		ratio := first[i] / last[i]
		fmt.Printf(" %10.2f", ratio)
		if i == throughputColumn && ratio < 0.9 || i != throughputColumn && ratio > 1.1 {
			worse = append(worse, column)
		}
	}
	if worse != nil {
		fmt.Print("  worse: ", strings.Join(worse, ", "))
	}
	fmt.Println()
}

// A result has the columns of the first and of the last server.
type result struct {
	name        string
	first, last []float64
}

// compare runs a workload on all servers in turn, and prints the medians.
func compare(w workload, scale int) (_ result, isScaled bool) {
	samples, medians := make([][][]float64, flag.NArg()), make([][]float64, flag.NArg())
	for round := range *rounds {
		for server, argument := range flag.Args() {
			name, program, _ := strings.Cut(argument, "=")
			c := &cluster{scale: scale}
			row, note := c.measure(w, name, program)
			samples[server], isScaled = append(samples[server], row), c.isScaled
			if round < *rounds-1 {
				continue
			}
			fmt.Printf("%-21s %-6s", w.name, name)
			for column := range columns {
				slices.SortFunc(samples[server], func(a, b []float64) int { return cmp.Compare(a[column], b[column]) })
				medians[server] = append(medians[server], samples[server][*rounds/2][column])
				fmt.Printf(" %10.1f", medians[server][column])
			}
			fmt.Println(note)
		}
	}
	r := result{w.name, medians[0], medians[flag.NArg()-1]}
	if flag.NArg() > 1 {
		printRatios(r.name, r.first, r.last)
	}
	return r, isScaled
}

func main() {
	flag.Parse()
	// The load generator shares the cores, so it should rarely collect garbage.
	debug.SetGCPercent(800)
	debug.SetMemoryLimit(400 << 20)
	filter := regexp.MustCompile(*only)
	selected := slices.DeleteFunc(workloads, func(w workload) bool { return !filter.MatchString(w.name) })
	if *list {
		for _, w := range selected {
			fmt.Printf("%-21s members %d, clients %4d: %s\n", w.name, w.members, w.clients, w.about)
		}
		return
	}
	if len(selected) == 0 || flag.NArg() == 0 || *rounds < 1 || *scale < 1 || *chart != "" && flag.NArg() < 2 {
		fmt.Fprintln(os.Stderr, "sweep: needs a workload (see -list), a positive -rounds and -scale, and a NAME=PROGRAM, or two for a chart")
		os.Exit(2)
	}
	dir = must(os.MkdirTemp(*parent, "sweep"))
	defer os.RemoveAll(dir)
	fmt.Printf("%-21s %-6s", "workload", "server")
	for _, column := range columns {
		fmt.Printf(" %10s", column)
	}
	fmt.Println()
	var results []result
	for _, w := range selected {
		plain, isScaled := compare(w, 1)
		results = append(results, plain)
		if isScaled && *scale > 1 {
			w.name = fmt.Sprintf("%s ×%d", w.name, *scale)
			large, _ := compare(w, *scale)
			results = append(results, large)
		}
	}
	if *chart != "" {
		must(0, os.WriteFile(*chart, []byte(draw(results)), 0o644))
	}
}
