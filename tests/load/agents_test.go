package load

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"tests/launch"
)

var (
	agentCount = flag.Int("agents", 1000, "clients of TestAgents")
	freezeTime = flag.Duration("freeze", 10*time.Second, "how long half of them freeze, with a memory limit on the server; 0: neither")
)

// Thousands of clients, each with a connection, a lease and a watch of the same prefix, as the agents of Cilium or APISIX.
func TestAgents(t *testing.T) {
	for _, kind := range []string{"TLS", "Cluster", "Proxy", "Passwords", "JSON"} {
		t.Run(kind, func(t *testing.T) {
			t.Run("ours", func(t *testing.T) { startAgentLoad(t, kind, *binary).run() })
			if *other != "" {
				t.Run("other", func(t *testing.T) { startAgentLoad(t, kind, *other).run() })
			}
		})
	}
}

type agentLoad struct {
	t       *testing.T
	ctx     context.Context
	options agentOptions
	// The members, and then the proxy.
	servers []*member
	writer  *clientv3.Client
	// Of the latest put.
	revision int64
	term     uint64
	slowest  time.Duration
}

func startAgentLoad(t *testing.T, kind, program string) *agentLoad {
	l := &agentLoad{t: t, ctx: within(t, 20*time.Minute), options: agentOptions{Kind: kind, Directory: t.TempDir()}}
	for len(l.servers) == 0 || kind == "Cluster" && len(l.servers) < 3 {
		var launcher []string
		if *freezeTime > 0 {
			launcher = memoryLimit(t)
		}
		m := prepare(t, launcher, fmt.Sprint("m", len(l.servers)), "--bcrypt-cost=4")
		m.command[len(launcher)] = program
		url := "http://" + m.client
		if kind == "TLS" {
			url = "https://" + m.client
			certificate, key := l.options.files()
			must(t, command("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=agent",
				"-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate))
			m.command = append(m.command, "--listen-client-urls="+url, "--advertise-client-urls="+url, "--client-cert-auth",
				"--cert-file="+certificate, "--key-file="+key, "--trusted-ca-file="+certificate)
		}
		l.servers, l.options.Endpoints = append(l.servers, m), append(l.options.Endpoints, url)
	}
	for _, m := range l.servers {
		m.command = append(m.command, launch.InitialCluster(l.servers...))
		m.launch()
	}
	for _, m := range l.servers {
		m.awaitHealth()
	}
	switch kind {
	case "Passwords":
		addUsers(l.ctx, t, l.servers[0], 0)
	case "Proxy":
		proxy := startProxy(t, l.servers)
		l.servers, l.options.Endpoints = append(l.servers, proxy), []string{"http://" + proxy.client}
	}
	writer, err := clientv3.New(l.options.config(t))
	must(t, err)
	t.Cleanup(func() { writer.Close() })
	l.writer = writer
	return l
}

func (l *agentLoad) run() {
	var steady, frozen, probe *agentProcess
	l.phase("connect", func() {
		if *freezeTime > 0 {
			// It has the CPU for a short lease, which shows that the server renews promptly.
			probe = l.startProcess(1, 10)
			l.await(probe)
		}
		steady, frozen = l.startProcess(*agentCount/2, 60), l.startProcess(*agentCount/2, 60)
		l.await(steady, frozen)
	})
	burst := func(processes ...*agentProcess) {
		for range 200 {
			l.put(500)
		}
		l.await(processes...)
	}
	l.phase("burst", func() { burst(steady, frozen) })
	if l.options.Kind == "Cluster" {
		l.phase("failover", func() {
			lost := leader(l.ctx, l.writer, l.servers)
			lost.kill()
			lost.process.EndsWithin(stopMax)
			l.servers, l.term = slices.DeleteFunc(l.servers, func(m *member) bool { return m == lost }), 0
			_, err := l.writer.Get(l.ctx, agentPrefix)
			must(l.t, err)
			burst(steady, frozen)
		})
	}
	if *freezeTime == 0 {
		return
	}
	freeze := func(length, pause time.Duration, bytes int) {
		must(l.t, frozen.Signal(syscall.SIGSTOP))
		for began, i := time.Now(), 0; time.Since(began) < length; i++ {
			time.Sleep(time.Until(began.Add(time.Duration(i) * pause)))
			l.put(bytes)
		}
	}
	// Shorter than the leases. Two million events: with more, the agents lack the CPU to renew their leases.
	l.phase("pause", func() { freeze(10*time.Second, time.Duration(*agentCount)*5*time.Microsecond, 100) })
	l.phase("resume", func() {
		must(l.t, frozen.Signal(syscall.SIGCONT))
		burst(steady, frozen)
	})
	l.phase("freeze", func() {
		freeze(*freezeTime, 100*time.Millisecond, 2500)
		l.await(steady)
	})
	l.phase("kill", func() {
		must(l.t, frozen.Kill())
		burst(steady, probe)
	})
}

func (l *agentLoad) put(bytes int) {
	began := time.Now()
	response, err := l.writer.Put(l.ctx, fmt.Sprint(agentPrefix, l.revision), strings.Repeat("v", bytes))
	must(l.t, err)
	if l.term != 0 && l.term != response.Header.RaftTerm {
		l.t.Error("there was an election")
	}
	l.revision, l.term, l.slowest = response.Header.Revision, response.Header.RaftTerm, max(l.slowest, time.Since(began))
}

// phase reports the CPU time of all servers, and the peak memory of the largest.
func (l *agentLoad) phase(name string, work func()) {
	before, began := map[*member]float64{}, time.Now()
	for _, m := range l.servers {
		before[m] = cpuMicroseconds(m.process.Pid)
	}
	l.slowest = 0
	work()
	var cpu, peak float64
	for _, m := range l.servers {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", m.process.Pid))
		must(l.t, err)
		cpu, peak = cpu+cpuMicroseconds(m.process.Pid)-before[m], max(peak, numberAfter(status, "VmHWM:"))
	}
	l.t.Logf("%-8s %5.1f s, CPU %5.1f s, peak %4.0f MiB, slowest put %4d ms", name, time.Since(began).Seconds(), cpu/1e6, peak/1024,
		l.slowest.Milliseconds())
}

// agentProcess runs TestAgentProcess.
type agentProcess struct {
	*os.Process
	input  io.Writer
	output *bufio.Scanner
}

func (l *agentLoad) startProcess(count int, ttl int64) *agentProcess {
	l.options.Count, l.options.TTL = count, ttl
	options, err := json.Marshal(l.options)
	must(l.t, err)
	process := exec.CommandContext(l.ctx, os.Args[0], "-test.run=^TestAgentProcess$")
	process.Env, process.Stderr = append(os.Environ(), "AGENT_OPTIONS="+string(options)), os.Stderr
	input, err := process.StdinPipe()
	must(l.t, err)
	output, err := process.StdoutPipe()
	must(l.t, err)
	must(l.t, process.Start())
	l.t.Cleanup(func() { _, _ = process.Process.Kill(), process.Wait() })
	return &agentProcess{process.Process, input, bufio.NewScanner(output)}
}

// await returns when all agents of these processes have every event.
func (l *agentLoad) await(processes ...*agentProcess) {
	for _, process := range processes {
		fmt.Fprintln(process.input, l.revision)
		if !process.output.Scan() || process.output.Text() != "complete" {
			l.t.Fatalf("the agents have failed: %s", process.output.Text())
		}
	}
}
