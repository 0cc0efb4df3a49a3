package main

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"tests/launch"
)

const (
	// Low, so that a member that was down needs a Raft snapshot.
	snapshotCount  = 100
	catchUpEntries = 64
)

// server is a member with its data directory, on which any implementation may run.
type server struct {
	*implementation
	cluster                         *cluster
	member, data, log, client, peer string
	joins                           bool
	// Nil while the server is meant to be down.
	process *launch.Process
	// Done when the process has exited.
	alive         context.Context
	connection    *grpc.ClientConn
	hasCheckpoint bool
}

type cluster struct {
	members []*server
	// Auth tokens by user.
	tokens map[string]string
}

func (s *server) String() string { return fmt.Sprintf("%s (%s)", s.member, s.name) }

func (c *cluster) running() (members []*server) {
	for _, s := range c.members {
		if s.process != nil {
			members = append(members, s)
		}
	}
	return members
}

var addressCount atomic.Int32

// freeAddress uses a new loopback address each time, so that nothing takes the port while its server is down.
func freeAddress() string {
	n := addressCount.Add(1)
	listener, err := net.Listen("tcp", fmt.Sprintf("127.%d.%d.%d:0", 1+os.Getpid()%250, n/250%250, 1+n%250))
	must(err)
	defer listener.Close()
	return listener.Addr().String()
}

func (r *run) addServer(c *cluster, name string, program *implementation) *server {
	data := filepath.Join(r.directory, name)
	s := &server{
		implementation: program, cluster: c, member: name, data: data, log: data + ".log",
		client: freeAddress(), peer: "http://" + freeAddress(),
	}
	c.members = append(c.members, s)
	r.servers = append(r.servers, s)
	return s
}

func (s *server) Peer() (name, url string) { return s.member, s.peer }

// command prepares a process with bounded memory that does not outlive this one or inherit ETCD_* variables.
func (r *run) command(ctx context.Context, program string, arguments ...string) *exec.Cmd {
	limit := fmt.Sprintf(`ulimit -c 0 && ulimit -d %d && exec "$0" "$@"`, 2<<20+6*r.keys)
	command := exec.CommandContext(ctx, "sh", append([]string{"-c", limit, program}, arguments...)...)
	// Requests are sequential, so further threads of upstream etcd would only spin.
	command.Env = []string{"GOMAXPROCS=1", "GOGC=300", "GOMEMLIMIT=" + fmt.Sprint(1<<30+3000*int64(r.keys))}
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command
}

func (r *run) etcdutl(program *implementation, arguments ...string) {
	ctx, cancel := context.WithTimeout(context.Background(), hangMax)
	defer cancel()
	if output, err := r.command(ctx, program.etcdutl, arguments...).CombinedOutput(); err != nil {
		fail("%s %q: %v: %s", program.etcdutl, arguments, err, output)
	}
}

func (r *run) start(s *server) {
	r.note("start %v", s)
	// A single member cannot lose its leadership. In a cluster, an election would leave a write's outcome unknown.
	electionMillis := 200
	if len(s.cluster.members) > 1 || r.keys > manyKeys {
		electionMillis = 2000
	}
	flags := append(launch.Flags(s.member, s.data, "http://"+s.client, s.peer), launch.InitialCluster(s.cluster.members...),
		fmt.Sprint("--election-timeout=", electionMillis), fmt.Sprint("--heartbeat-interval=", electionMillis/10),
		fmt.Sprint("--max-txn-ops=", r.txnOpsMax), "--unsafe-no-fsync", "--bcrypt-cost=4", "--auth-token-ttl=100000",
		// With a quota, this server would disarm the workloads' NOSPACE alarms.
		"--quota-backend-bytes=-1",
	)
	if s.implementation != r.old {
		flags = append(flags, "--compaction-sleep-interval=1ms")
	}
	if s.implementation == r.ours && r.other == r.old {
		flags = append(flags, "--cluster-version-max="+r.old.version)
	}
	if len(s.cluster.members) > 1 {
		flags = append(flags, "--strict-reconfig-check=false",
			fmt.Sprint("--snapshot-count=", snapshotCount), fmt.Sprint("--snapshot-catchup-entries=", catchUpEntries))
	}
	if s.joins {
		flags = append(flags, "--initial-cluster-state=existing")
	}
	var err error
	s.connection, err = grpc.NewClient("passthrough:///"+s.client,
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithStaticStreamWindowSize(16<<20), grpc.WithStaticConnWindowSize(16<<20),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.WaitForReady(true)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: pollInterval, Multiplier: 1.2, MaxDelay: time.Second},
			MinConnectTimeout: hangMax,
		}))
	must(err)
	s.process, err = launch.Start(r.command(context.Background(), s.etcd, flags...), s.log)
	must(err)
	s.alive = s.process.Alive
}

func (s *server) stop(signal syscall.Signal) {
	if s.alive.Err() != nil {
		fail("%v exited by itself", s)
	}
	if !s.end(signal) {
		fail("%v does not stop", s)
	}
	// Upstream etcd ends by the signal, which gives -1.
	if s.process.State().ExitCode() > 0 {
		fail("%v failed while stopping", s)
	}
	s.process = nil
}

func (s *server) end(signal syscall.Signal) bool {
	_ = s.connection.Close()
	s.process.Signal(signal)
	return s.process.EndsWithin(hangMax)
}

var crashLine = regexp.MustCompile(`(?m)^.*(panic|fatal|memory allocation|overflowed).*$`)

func (s *server) exitReason() error {
	log, _ := os.ReadFile(s.log)
	return fmt.Errorf("  %v exited (%v): %.400s", s, s.process.State(), crashLine.Find(log))
}

func (s *server) raftSnapshotsReceived() int {
	log, err := os.ReadFile(s.log)
	must(err)
	return bytes.Count(log, []byte("received and saved database snapshot"))
}
