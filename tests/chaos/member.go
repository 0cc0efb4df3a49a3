package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Low, so that a member needs a snapshot after a long fault.
const snapshotCount, catchUpEntries = 500, 300

// member is a server process with its own network namespace and disk.
type member struct {
	name, address, program string
	// Whether it runs a program other than the one under test.
	isOther bool
	// Whether it runs etcd, and not a release of this server.
	isUpstream bool
	disk, log  string
	// What is below the file system on the disk.
	image    *os.File
	priority int
	// Whether it scrubs all the time, and makes every repair by itself.
	repairsItself bool
	// Whether it has the smallest memory budget.
	hasSmallBudget bool
	// The path of that file; empty without a witness.
	witnessCredentials string
	// The flags that say how it founds or joins the cluster.
	bootstrap []string
	process   *exec.Cmd
	ended     chan struct{}
	// Whether the current fault is a reason to exit.
	mayExit bool
	// Whether it must then do so with exitFailure.
	exitsCleanly bool
	*connection
}

func (m *member) String() string {
	if m.isOther {
		return m.name + " (other)"
	}
	return m.name
}

func (m *member) peerURL() string { return "http://" + m.address + ":2380" }
func (m *member) data() string    { return filepath.Join(m.disk, "data") }

func (m *member) start() {
	log, err := os.OpenFile(m.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	must(err)
	defer log.Close()
	clientURL := "http://" + m.address + ":2379"
	process := exec.Command("ip", append([]string{
		"netns", "exec", m.name, m.program, "--name=" + m.name, "--data-dir=" + m.data(),
		"--listen-client-urls=" + clientURL, "--advertise-client-urls=" + clientURL,
		"--listen-peer-urls=" + m.peerURL(), "--initial-advertise-peer-urls=" + m.peerURL(),
		fmt.Sprint("--election-timeout=", electionTimeout.Milliseconds()),
		fmt.Sprint("--snapshot-count=", snapshotCount), fmt.Sprint("--snapshot-catchup-entries=", catchUpEntries),
		fmt.Sprint("--max-txn-ops=", txnOpsMax), "--bcrypt-cost=4",
	}, m.bootstrap...)...)
	// Servers without these settings ignore the variables, but would refuse the flags.
	process.Env = os.Environ()
	if m.priority != 0 {
		process.Env = append(process.Env, fmt.Sprint("ETCD_LEADER_PRIORITY=", m.priority))
	}
	if m.witnessCredentials != "" {
		process.Env = append(process.Env, "ETCD_WITNESS_CREDENTIALS_FILE="+m.witnessCredentials)
	}
	if m.hasSmallBudget {
		process.Env = append(process.Env, fmt.Sprint("ETCD_MEMORY_BUDGET_BYTES=", smallBudget))
	}
	if m.repairsItself {
		process.Env = append(process.Env, "ETCD_AUTO_REPAIR=member", "ETCD_SCRUB_INTERVAL=1s")
	}
	process.Stdout, process.Stderr = log, log
	// Its own process group keeps a terminal's Ctrl-C away from it.
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	must(process.Start())
	ended := make(chan struct{})
	m.process, m.ended = process, ended
	go func() {
		_ = process.Wait()
		close(ended)
	}()
}

func (m *member) signal(signal syscall.Signal) {
	if m.process != nil {
		_ = m.process.Process.Signal(signal)
	}
}

func (m *member) kill() {
	m.signal(syscall.SIGKILL)
	m.endsWithin(hangMax)
}

func (m *member) hasEnded() bool {
	select {
	case <-m.ended:
		return true
	default:
		return m.process == nil
	}
}

func (m *member) endsWithin(limit time.Duration) bool {
	for end := time.Now().Add(limit); !m.hasEnded() && time.Now().Before(end); {
		time.Sleep(10 * time.Millisecond)
	}
	return m.hasEnded()
}

func (m *member) status(ctx context.Context) (*pb.StatusResponse, error) {
	return m.maintenance.Status(ctx, &pb.StatusRequest{})
}

var leaderLine = regexp.MustCompile(`became leader at term (\d+)`)

// termsLed reads the log, because polling would miss a short leadership.
func (m *member) termsLed() (terms []uint64) {
	log, _ := os.ReadFile(m.log)
	for _, match := range leaderLine.FindAllSubmatch(log, -1) {
		term, _ := strconv.ParseUint(string(match[1]), 10, 64)
		terms = append(terms, term)
	}
	return terms
}
