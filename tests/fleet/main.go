// Fleet sends the sustained load of a large Kubernetes cluster at a fixed rate, runs maintenance under it, and checks that
// every watch is complete. See docs/internals/testing.md.
//
//	go run . [flags] NAME=PATH...
//
// The servers run one after the other. Only the first decides the exit status.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

var (
	nodes           = flag.Int("nodes", 5000, "the size of the Kubernetes cluster; each node updates its Lease object every 10 s")
	podCount        = flag.Int("pods", 0, "the number of pods, of 2 to 8 KiB (default 30 per node)")
	churn           = flag.Float64("churn", 0, "pod writes per second, and as many Events (default nodes/50)")
	gets            = flag.Float64("gets", 0, "linearizable gets of pods per second (default nodes/20)")
	apiServers      = flag.Int("apiservers", 1, "the number of watches on each of pods, Lease objects and Events")
	usesCache       = flag.Bool("watch-cache", false, "as Kubernetes 1.38: watch without prev_kv, and serve gets from the watch cache, which only asks for the revision")
	joinDirectory   = flag.String("join-dir", "", "where the learner of the phase join has its data, so that its import and the deletion of its files do not delay the members' fsyncs (default -dir)")
	inFlightMax     = flag.Int("in-flight", 10_000, "the most requests in flight")
	compactInterval = flag.Duration("compact", 5*time.Minute, "the interval of compactions, and the age of what they remove; 0 for none")
	phaseList       = flag.String("phases", "steady,list,snapshot,join,defrag,compact,restart", "the phases after the fill, in order")
	steadyLength    = flag.Duration("steady", time.Minute, "the length of the phase steady")
	duration        = flag.Duration("duration", 0, "repeat the phases until this time has passed; steady then comes last and fills each round")
	roundLength     = flag.Duration("round", 5*time.Minute, "the length of a round with -duration")
	memberCount     = flag.Int("members", 1, "1 or 3")
	memory          = flag.String("memory", "", "run each member in a cgroup with this limit, such as 4GiB or 512MiB")
	baseDirectory   = flag.String("dir", os.TempDir(), "where to create the directories for data and logs")
	keepsData       = flag.Bool("keep", false, "leave the data in DIR/fleet-NAME-MEMBERS, and reuse what an earlier run left there")
	serverFlags     = flag.String("server-flags", "", "further flags for all servers, separated by spaces")

	phaseNames  []string
	memoryBytes int64
)

// These only detect hangs.
const (
	hangMax = 90 * time.Second
	// For a learner that makes no progress.
	stallMax = 10 * time.Minute
	// For a start, list, snapshot, compaction or defragmentation.
	operationMax = time.Hour
)

func main() {
	if path := os.Getenv(probeVariable); path != "" {
		signal.Ignore(syscall.SIGINT, syscall.SIGHUP)
		if err := serveProbe(path, os.Stdin, os.Stdout); err != nil {
			fmt.Fprintln(os.Stderr, "fleet: probe:", err)
			os.Exit(1)
		}
		return
	}
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	signal.Ignore(syscall.SIGPIPE)
	runs, err := planRuns()
	if err == nil {
		err = inOwnNetwork(ctx, func(ctx context.Context) error { return executeAll(ctx, runs) })
	}
	if err != nil {
		if !errors.Is(err, errReported) {
			fmt.Fprintln(os.Stderr, "fleet:", err)
		}
		os.Exit(1)
	}
}

func planRuns() (runs []*run, err error) {
	if err := completeFlags(); err != nil {
		return nil, err
	}
	for _, argument := range flag.Args() {
		parts := regexp.MustCompile(`^(\w[\w.-]*)=(.+)$`).FindStringSubmatch(argument)
		if parts == nil || slices.ContainsFunc(runs, func(r *run) bool { return r.name == parts[1] }) {
			return nil, fmt.Errorf("%q: give each server as NAME=PATH with a name of its own, after the flags", argument)
		}
		program, err := exec.LookPath(parts[2])
		if err != nil {
			return nil, err
		}
		runs = append(runs, &run{name: parts[1], program: program})
	}
	if len(runs) == 0 {
		return nil, errors.New("give at least one server as NAME=PATH; -help lists the flags")
	}
	return runs, nil
}

func completeFlags() error {
	isSet := map[string]bool{}
	flag.Visit(func(f *flag.Flag) { isSet[f.Name] = true })
	if !isSet["pods"] {
		*podCount = 30 * *nodes
	}
	if !isSet["churn"] {
		*churn = float64(*nodes) / 50
	}
	if !isSet["gets"] {
		*gets = float64(*nodes) / 20
	}
	isRate := func(rate float64) bool { return rate == 0 || rate >= 0.001 && rate <= 1e6 }
	switch {
	case min(*nodes, *podCount, *apiServers) < 0 || min(*compactInterval, *steadyLength, *duration, *roundLength) < 0:
		return errors.New("numbers and durations must not be negative")
	case !isRate(*churn) || !isRate(*gets):
		return errors.New("-churn and -gets must be 0, or from 0.001 to 1000000")
	case *podCount == 0 && *churn+*gets > 0:
		return errors.New("without pods, set -churn 0 and -gets 0")
	case *inFlightMax < 1:
		return errors.New("-in-flight must be positive")
	case *memberCount != 1 && *memberCount != 3:
		return errors.New("-members must be 1 or 3")
	}
	phaseNames = strings.Split(*phaseList, ",")
	for _, name := range phaseNames {
		if _, exists := phases[name]; !exists {
			return fmt.Errorf("there is no phase %q; choose from %s", name, flag.Lookup("phases").DefValue)
		}
	}
	if *duration > 0 && slices.Contains(phaseNames, "steady") {
		phaseNames = append(slices.DeleteFunc(phaseNames, func(name string) bool { return name == "steady" }), "steady")
	}
	if *memory != "" {
		parts := regexp.MustCompile(`^([1-9]\d{0,6})([MG])iB$`).FindStringSubmatch(*memory)
		if parts == nil {
			return errors.New("-memory must be a whole number of MiB or GiB, such as 4GiB")
		}
		number, _ := strconv.ParseInt(parts[1], 10, 64)
		memoryBytes = number << map[string]int{"M": 20, "G": 30}[parts[2]]
	}
	return nil
}

func executeAll(ctx context.Context, runs []*run) (err error) {
	// The generator shares its cores with the servers.
	runtime.GOMAXPROCS(1)
	noise()
	if err := os.MkdirAll(*baseDirectory, 0o755); err != nil {
		return err
	}
	fmt.Printf("%d nodes, %d pods, %.0f writes/s, %.0f gets/s, members: %d, API servers: %d\n",
		*nodes, *podCount, float64(*nodes)/10+2**churn, *gets, *memberCount, *apiServers)
	disk, err := findDevice(*baseDirectory)
	if err != nil {
		return err
	}
	fmt.Println(disk)
	for _, r := range runs {
		// Dirty pages of earlier work would count for this server.
		syscall.Sync()
		r.device = disk
		name := fmt.Sprintf("fleet-%s-%d", r.name, *memberCount)
		if *keepsData {
			r.directory = filepath.Join(*baseDirectory, name)
			err = os.MkdirAll(r.directory, 0o755)
		} else {
			r.directory, err = os.MkdirTemp(*baseDirectory, name+"-")
		}
		if err != nil {
			return err
		}
		if r.probe, err = startProbe(r.directory); err != nil {
			return err
		}
		fmt.Println()
		printHeading()
		r.execute(ctx)
		if err := r.probe.stop(); err != nil {
			r.problems.add("the probe of the host failed: %v", err)
		}
		r.printSummary()
		if len(r.problems.lines()) > 0 || *keepsData {
			fmt.Printf("%s: logs in %s\n", r.name, r.directory)
		} else if err := os.RemoveAll(r.directory); err != nil {
			return err
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		r.load = nil
	}
	if len(runs[0].problems.lines()) > 0 {
		return fmt.Errorf("%s failed", runs[0].name)
	}
	return nil
}
