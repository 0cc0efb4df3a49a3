// Package load tries to break the server with real clients (Go's clientv3), in numbers and situations found in
// production. Each test starts its own members and reports measurements. Everything that etcd passes must also pass
// here: `make load ETCD=path` runs the tests against another server.
package load

import (
	"flag"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"tests/launch"
)

var binary = flag.String("etcd", "etcd", "the server to load")

const (
	startMax = 60 * time.Second
	stopMax  = 30 * time.Second
	mebibyte = 1 << 20
)

// member is a server process with its own directory and ports, stopped at the end of its test.
type member struct {
	t       *testing.T
	command []string
	process *launch.Process
	name    string
	data    string
	log     string
	// Whether it is meant to have ended.
	isKilled bool
	// Addresses in the form host:port.
	client, peer, metrics string
}

// start runs a member with these options in addition to directory and URLs, and waits until it is healthy.
func start(t *testing.T, options ...string) *member {
	return startUnder(t, nil, options...)
}

// startUnder is like start, but runs the server through another program such as prlimit.
func startUnder(t *testing.T, launcher []string, options ...string) *member {
	t.Helper()
	m := prepare(t, launcher, "default", options...)
	m.command = append(m.command, launch.InitialCluster(m))
	m.run()
	return m
}

// startCluster runs members that found a cluster together, and waits until they are healthy.
func startCluster(t *testing.T, count int, options ...string) []*member {
	t.Helper()
	var members []*member
	for i := range count {
		members = append(members, prepare(t, nil, fmt.Sprintf("m%d", i), options...))
	}
	must(t, parallel(count, count, func(i int) error {
		members[i].command = append(members[i].command, launch.InitialCluster(members...))
		members[i].run()
		return nil
	}))
	return members
}

// prepare gives a member a directory and addresses, and ends it with its test.
func prepare(t *testing.T, launcher []string, name string, options ...string) *member {
	t.Helper()
	directory := t.TempDir()
	m := &member{
		t: t, client: freeAddress(t), peer: freeAddress(t), metrics: freeAddress(t),
		data: filepath.Join(directory, "data"), log: filepath.Join(directory, "log"),
	}
	m.prepare(launcher, name, options...)
	return m
}

func (m *member) prepare(launcher []string, name string, options ...string) {
	t := m.t
	m.name = name
	m.command = slices.Concat(launcher, []string{*binary}, launch.Flags(name, m.data, "http://"+m.client, "http://"+m.peer),
		[]string{"--listen-metrics-urls=http://" + m.metrics}, options)
	t.Cleanup(func() {
		if m.process == nil {
			return
		}
		if m.process.HasEnded() && !m.isKilled {
			t.Errorf("the server has ended by itself: %v", m.process.State())
		}
		if t.Failed() {
			t.Logf("the server's last words:\n%s", m.lastLines(8))
		}
		m.signal(syscall.SIGCONT)
		m.stop(syscall.SIGTERM)
	})
}

func (m *member) Peer() (name, url string) { return m.name, "http://" + m.peer }

// launch starts or restarts the process.
func (m *member) launch() {
	m.t.Helper()
	process, err := launch.Start(exec.Command(m.command[0], m.command[1:]...), m.log)
	must(m.t, err)
	m.process = process
}

// run starts or restarts the process and waits until it is healthy.
func (m *member) run() {
	m.t.Helper()
	m.launch()
	m.awaitHealth()
}

func (m *member) awaitHealth() {
	m.t.Helper()
	if err := m.process.Await(startMax, func() error { _, err := m.probe(m.metrics, "/health"); return err }); err != nil {
		m.t.Fatalf("the server does not start: %v", err)
	}
}

func (m *member) signal(signal syscall.Signal) { m.process.Signal(signal) }

// kill ends the process for good, without waiting.
func (m *member) kill() {
	m.isKilled = true
	m.signal(syscall.SIGKILL)
}

// stop sends a signal to the process, and kills it if it does not exit.
func (m *member) stop(signal syscall.Signal) {
	if !m.process.Stop(signal, stopMax) {
		m.t.Errorf("the server does not stop")
	}
}

// probe requests a page over a new connection, like a health check, and returns the duration.
func (m *member) probe(address, path string) (time.Duration, error) {
	client := http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	began := time.Now()
	reply, err := client.Get("http://" + address + path)
	if err != nil {
		return 0, err
	}
	reply.Body.Close()
	if reply.StatusCode != http.StatusOK {
		return 0, fmt.Errorf("%s answers %s", path, reply.Status)
	}
	return time.Since(began), nil
}

// memory returns the resident memory of the process in MiB.
func (m *member) memory() int {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", m.process.Pid))
	_, after, _ := strings.Cut(string(status), "VmRSS:")
	fields := strings.Fields(after)
	if len(fields) == 0 {
		return 0
	}
	kibibytes, _ := strconv.Atoi(fields[0])
	return kibibytes >> 10
}

// databaseSize returns the size of the data directory without the log in MiB.
func (m *member) databaseSize() int {
	var bytes int64
	_ = filepath.WalkDir(m.data, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() && entry.Name() == "wal" {
			return fs.SkipDir
		}
		if info, err := entry.Info(); err == nil && !entry.IsDir() {
			bytes += info.Size()
		}
		return nil
	})
	return int(bytes / mebibyte)
}

func (m *member) lastLines(count int) string {
	text, _ := os.ReadFile(m.log)
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	return strings.Join(lines[max(0, len(lines)-count):], "\n")
}

var portsTaken atomic.Int32

// freeAddress returns a new port below the ephemeral ones, which outgoing connections could take while nothing listens.
func freeAddress(t *testing.T) string {
	const first, count = 12_000, 8_000
	for range count {
		address := fmt.Sprint("127.0.0.1:", first+(os.Getpid()*100+int(portsTaken.Add(1)))%count)
		if listener, err := net.Listen("tcp", address); err == nil {
			listener.Close()
			return address
		}
	}
	t.Fatal("no port is free")
	return ""
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
