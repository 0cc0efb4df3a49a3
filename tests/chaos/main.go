// Chaos injects faults into clusters of real processes, and checks what their clients saw. See docs/internals/chaos.md.
//
// To extend it, add a row to faults (faults.go), workloads (workloads.go) or checks (checks.go).
// With -control, it compares the server with etcd instead (control*.go).
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

var (
	server       = flag.String("etcd", "", "the server under test")
	otherServers = flag.String("other", "", "other servers to mix in, separated by commas")
	otherMembers = flag.Int("other-members", 0, "how many members run the other servers; 0 lets the seed choose")
	sizes        = flag.String("members", "3,5,2,3,1", "the cluster sizes of successive rounds")
	seconds      = flag.Int("seconds", 600, "the length of all rounds together")
	seed         = flag.Uint64("seed", 0, "the seed of the first round; 0 chooses one")
	faultNames   = flag.String("faults", "", "only these faults, separated by commas")
	rate         = flag.Int("rate", 10, "operations per second of each client")
	authMode     = flag.String("auth", "", "yes or no: whether authentication is enabled; by default, in every second round")
	idleLeases   = flag.Int64("leases", -1, "the number of idle leases; by default, 100,000 in a quarter of the rounds")
	minio        = flag.String("minio", "", "a MinIO server; with it, each cluster has two members and a witness")
	testStore    = flag.String("store", "", "the program of tests/object-store, instead of -minio")
	storeProfile = flag.String("store-profile", "", "its profile: s3, gcs, azure or r2")
	logs         = flag.String("logs", os.TempDir(), "where to create the directory for logs and disks")
)

const (
	// Only detects hangs, also with debug builds on a busy machine.
	hangMax = 90 * time.Second
	// Bounds the size of a history, and with it the cost of checking it.
	roundMax = 2 * time.Minute
)

var electionTimeout = time.Second

func requestTimeout() time.Duration { return 5*time.Second + 2*electionTimeout }

func main() {
	flag.DurationVar(&electionTimeout, "election-timeout", electionTimeout, "the members' election timeout; faults scale with it")
	flag.Parse()
	// The faults must be undone first: a process that waits for a frozen disk cannot be killed.
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	signal.Ignore(syscall.SIGPIPE)
	if err := inOwnNamespaces(ctx, run); err != nil {
		fmt.Fprintln(os.Stderr, "chaos:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context) error {
	if *trialDirectory != "" {
		return runTrial(ctx)
	}
	if *control != "" {
		return runSchedules(ctx)
	}
	plans, err := planRounds()
	if err != nil {
		return err
	}
	directory, err := createLogDirectory()
	if err != nil {
		return err
	}
	fmt.Printf("seed %d, %d rounds, logs in %s\n", plans[0].seed, len(plans), directory)
	total := newReport()
	for _, p := range plans {
		if ctx.Err() == nil {
			kept := filepath.Join(directory, fmt.Sprint("seed-", p.seed))
			total.add(p, playRound(ctx, p, kept), kept)
		}
	}
	total.print()
	// Fails unless it is empty.
	_ = os.Remove(directory)
	if len(total.failedSeeds) > 0 {
		return fmt.Errorf("the rounds with the seeds %v failed; see %s", total.failedSeeds, directory)
	}
	return ctx.Err()
}

func createLogDirectory() (string, error) {
	if err := os.MkdirAll(*logs, 0o755); err != nil {
		return "", err
	}
	return os.MkdirTemp(*logs, "chaos")
}

// plan is everything that determines a round, except for timing.
type plan struct {
	seed       uint64
	size       int
	length     time.Duration
	faults     []fault
	hasAuth    bool
	idleLeases int64
}

func planRounds() ([]plan, error) {
	if *server == "" || *seconds < 1 || *rate < 1 || *rate > 1000 || *otherMembers < 0 {
		return nil, errors.New("need -etcd, a positive -seconds, a -rate from 1 to 1000, and no negative -other-members")
	}
	if electionTimeout < 500*time.Millisecond || electionTimeout > 5*time.Second {
		return nil, errors.New("need an -election-timeout from 500ms to 5s")
	}
	if !slices.Contains([]string{"", "yes", "no"}, *authMode) || *idleLeases > idleLeasesMax {
		return nil, fmt.Errorf("need -auth yes or no, and at most %d -leases", idleLeasesMax)
	}
	if _, err := os.Stat(etcdctl()); err != nil {
		return nil, fmt.Errorf("need etcdctl beside the server under test: %w", err)
	}
	for _, program := range append(split(*otherServers), *server) {
		if _, err := os.Stat(program); err != nil {
			return nil, err
		}
	}
	if (*testStore == "") != (*storeProfile == "") || *testStore != "" && *minio != "" {
		return nil, errors.New("need -store and -store-profile together, and then no -minio")
	}
	if hasWitness() {
		if *otherServers != "" {
			return nil, errors.New("other servers do not support a witness")
		}
		*sizes, faults = "2", append(faults, witnessFaults...)
	}
	if *testStore != "" {
		faults = append(faults, testStoreFaults...)
	}
	if *limitsOutages {
		if hasWitness() {
			return nil, errors.New("-outages has no limits for a witness")
		}
		*sizes, faults = "3", limitedFaults()
	}
	selected, err := selectFaults(split(*faultNames))
	if err != nil {
		return nil, err
	}
	first, cycle, length := *seed, strings.Split(*sizes, ","), time.Duration(*seconds)*time.Second
	if first == 0 {
		first = 1 + rand.Uint64N(1e9)
	}
	count := len(cycle)
	for length/time.Duration(count) > roundMax {
		count += len(cycle)
	}
	var plans []plan
	for i := range count {
		size, err := strconv.Atoi(cycle[i%len(cycle)])
		if err != nil || size < 1 || size > 9 {
			return nil, fmt.Errorf("-members: %q is not a size from 1 to 9", cycle[i%len(cycle)])
		}
		possible := slices.DeleteFunc(slices.Clone(selected), func(f fault) bool {
			// A witness lets one of two members be repaired.
			repairs := hasWitness() && slices.ContainsFunc(damageFaults, func(d fault) bool { return d.name == f.name })
			return size < f.membersMin && !repairs
		})
		if len(possible) > 0 {
			p := plan{seed: first + uint64(i), size: size, length: length / time.Duration(count), faults: possible, idleLeases: max(0, *idleLeases)}
			p.hasAuth = *authMode == "yes" || *authMode == "" && p.seed%2 == 0
			// In turn with and without authentication.
			if *idleLeases < 0 && (p.seed%8 == 0 || p.seed%8 == 5) {
				p.idleLeases = idleLeasesDefault
			}
			plans = append(plans, p)
		}
	}
	if len(plans) == 0 {
		return nil, errors.New("these faults need more members")
	}
	return plans, nil
}

func split(list string) []string {
	return strings.FieldsFunc(list, func(c rune) bool { return c == ',' || c == ' ' })
}
