package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"tests/launch"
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
	// Further flags.
	settings []string
	// Nil unless a fault will delay its syncs.
	syncs *launch.SlowSyncs
	*launch.Process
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

func newMember(index int, program, directory string) *member {
	name := fmt.Sprint("m", index)
	return &member{
		name: name, address: fmt.Sprint(subnet, ".", 10+index), program: program,
		disk: filepath.Join(directory, name), log: filepath.Join(directory, name+".log"),
	}
}

func (m *member) peerURL() string { return "http://" + m.address + ":2380" }
func (m *member) data() string    { return filepath.Join(m.disk, "data") }

func (m *member) Peer() (name, url string) { return m.name, m.peerURL() }

func (m *member) start() {
	flags := append(launch.Flags(m.name, m.data(), "http://"+m.address+":2379", m.peerURL()),
		fmt.Sprint("--election-timeout=", electionTimeout.Milliseconds()),
		fmt.Sprint("--snapshot-count=", snapshotCount), fmt.Sprint("--snapshot-catchup-entries=", catchUpEntries),
		fmt.Sprint("--max-txn-ops=", txnOpsMax), "--bcrypt-cost=4",
	)
	process := exec.Command("ip", slices.Concat([]string{"netns", "exec", m.name, m.program}, flags, m.bootstrap, m.settings)...)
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
	var err error
	m.syncs.Run(func() { m.Process, err = launch.Start(process, m.log) })
	must(err)
}

func (m *member) kill() { m.Stop(syscall.SIGKILL, hangMax) }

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
