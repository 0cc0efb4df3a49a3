// Command diff sends the same requests to upstream etcd and to this server, or to a mixed cluster, and compares the
// responses and the state. See docs/internals/differential-testing.md.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"sync"
	"syscall"
	"time"
)

const defaultOperations = 50_000

var (
	etcdPath   = flag.String("etcd", "", "upstream etcd 3.7, with its etcdutl in the same directory")
	ourPath    = flag.String("programs", "", "directory with the etcd and etcdutl under test")
	oldPath    = flag.String("old", "", "an older upstream etcd to roll back to")
	seedCount  = flag.Int("seeds", 20, "run seeds 1 to this one")
	onlySeed   = flag.Int("seed", 0, "run only this seed")
	operations = flag.Int("operations", defaultOperations, "minimum number of operations per seed")
	parallel   = flag.Int("parallel", 2*runtime.NumCPU(), "seeds to run at the same time")
	logsPath   = flag.String("logs", os.TempDir(), "directory for data and logs, which failed seeds keep")
)

func main() {
	flag.Parse()
	// Responses are short-lived garbage, and the servers need the CPU.
	debug.SetGCPercent(400)
	if err := runSeeds(); err != nil {
		fmt.Fprintln(os.Stderr, "diff:", err)
		os.Exit(1)
	}
}

func runSeeds() error {
	if *seedCount < 1 || *operations < 1 || *parallel < 1 || *onlySeed < 0 || flag.NArg() > 0 {
		return errors.New("pass only flags, with positive numbers; see -help")
	}
	programs, err := findPrograms(*etcdPath, *ourPath, *oldPath)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(*logsPath, 0o755); err != nil {
		return err
	}
	directory, err := os.MkdirTemp(*logsPath, "diff-")
	if err != nil {
		return err
	}
	if err := compareTLS(programs, filepath.Join(directory, "tls")); err != nil {
		return err
	}
	first, last := 1, *seedCount
	if *onlySeed != 0 {
		first, last = *onlySeed, *onlySeed
	}
	var (
		total   = coverage{}
		failed  []int
		lock    sync.Mutex
		running sync.WaitGroup
		slots   = make(chan struct{}, *parallel)
	)
	for seed := first; seed <= last; seed++ {
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			started := time.Now()
			r := newRun(seed, programs, filepath.Join(directory, fmt.Sprint("seed-", seed)))
			err := r.execute(*operations)
			lock.Lock()
			defer lock.Unlock()
			for kind, count := range r.reached {
				total[kind] += count
			}
			summary := fmt.Sprintf("seed %d (%v): %d requests, %d operations, %.0f s",
				seed, r.workload, r.reached[sentRequests], r.reached[sentOperations], time.Since(started).Seconds())
			if err != nil {
				failed = append(failed, seed)
				fmt.Printf("FAIL %s\n  %v\n  logs and data: %s\n", summary, err, r.directory)
			} else {
				fmt.Println("ok  ", summary)
			}
		})
	}
	running.Wait()
	missed := total.report(programs.unavailable())
	fmt.Printf("CPU time: client %d s, servers %d s\n", cpuSeconds(syscall.RUSAGE_SELF), cpuSeconds(syscall.RUSAGE_CHILDREN))
	if len(failed) > 0 {
		return fmt.Errorf("seeds %v failed; repeat one with -seed N and the same other flags", failed)
	}
	if last-first+1 >= longRunSeeds && *operations >= defaultOperations && len(missed) > 0 {
		err = fmt.Errorf("never reached %q; adjust the workloads", missed)
	}
	return errors.Join(err, os.Remove(directory))
}

func cpuSeconds(who int) int64 {
	var usage syscall.Rusage
	must(syscall.Getrusage(who, &usage))
	return (usage.Utime.Nano() + usage.Stime.Nano()) / int64(time.Second)
}
