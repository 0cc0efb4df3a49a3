package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
	"tests/launch"
)

const host = "127.0.0.2"

type cluster struct {
	ctx     context.Context
	servers []*launch.Process
	// The factor for the amount of stored data.
	scale    int
	isScaled bool
	// The leader comes first.
	pids []int
	urls []string
	tls  *tls.Config
	// Connections to the leader, one for ten clients.
	connections []*clientv3.Client
	// What a client waits between its operations.
	pause       time.Duration
	fillsSingly bool
}

// freeAddresses uses another address than outgoing connections do, so that none of those takes one of the ports.
func freeAddresses(count int) (addresses []string) {
	for range count {
		listener := must(net.Listen("tcp", host+":0"))
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses
}

func (c *cluster) start(program string, w workload) {
	scheme, flags, peers := "http", []string{"--quota-backend-bytes=8000000000"}, []string{}
	if strings.Contains(w.name, "tls") {
		scheme, c.tls = "https", certificates()
		flags = append(flags, "--cert-file", dir+"/leaf.crt", "--key-file", dir+"/leaf.key", "--trusted-ca-file", dir+"/ca.crt", "--client-cert-auth")
	}
	addresses := freeAddresses(2 * w.members)
	for i := range w.members {
		peers = append(peers, fmt.Sprintf("m%d=http://%s", i, addresses[2*i]))
		c.urls = append(c.urls, scheme+"://"+addresses[2*i+1])
	}
	flags = append(flags, "--initial-cluster", strings.Join(peers, ","))
	for i, url := range c.urls {
		name, peer, _ := strings.Cut(peers[i], "=")
		server := must(launch.Start(exec.Command(program, append(launch.Flags(name, dir+"/data/"+name, url, peer), flags...)...), ""))
		c.servers, c.pids = append(c.servers, server), append(c.pids, server.Pid)
	}
	for i, url := range c.urls {
		// gRPC would wait a second after a refused connection.
		for ; ; time.Sleep(must(10*time.Millisecond, c.ctx.Err())) {
			if probe, err := net.Dial("tcp", strings.TrimPrefix(url, scheme+"://")); err == nil {
				probe.Close()
				break
			}
		}
		member := c.connect(url)
		defer member.Close()
		if status := must(member.Status(c.ctx, url)); status.Leader == status.Header.MemberId {
			c.pids[0], c.pids[i], c.urls[0], c.urls[i] = c.pids[i], c.pids[0], url, c.urls[0]
		}
	}
	for range (w.clients + 9) / 10 {
		c.connections = append(c.connections, c.connect(c.urls[0]))
	}
}

func (c *cluster) connect(url string) *clientv3.Client {
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop(), TLS: c.tls, Context: c.ctx}))
	must(client.Get(c.ctx, "ready"))
	return client
}

func (c *cluster) of(client int) *clientv3.Client { return c.connections[client/10] }

func (c *cluster) stop() {
	for _, connection := range c.connections {
		_ = connection.Close()
	}
	for _, server := range c.servers {
		// A server writes its PGO counters only when it exits by itself. The last members of a cluster would wait for a quorum.
		signal := syscall.SIGTERM
		if len(c.servers) > 1 {
			signal = syscall.SIGKILL
		}
		server.Stop(signal, time.Minute)
	}
	_ = os.RemoveAll(dir + "/data")
}

// field returns the number after a label in a file, or 0 if the process has gone.
func field(path, label string) (value float64) {
	content, _ := os.ReadFile(path)
	_, rest, _ := strings.Cut(string(content), label)
	_, _ = fmt.Sscan(rest, &value)
	return value
}

// Times are microseconds.
type usage struct {
	cpu, written, wakes, reads float64
	threads                    map[string]float64
}

func (c *cluster) usage() usage {
	u := usage{threads: map[string]float64{}}
	for i, pid := range c.pids {
		var clock unix.Timespec
		must(0, unix.ClockGettime(int32(^pid<<3|2), &clock)) // The CPU clock of that process.
		u.cpu += float64(clock.Nano()) / 1000
		u.written += field(fmt.Sprint("/proc/", pid, "/io"), "\nwrite_bytes:")
		u.reads += field(fmt.Sprint("/proc/", pid, "/io"), "syscr:")
		for _, task := range must(filepath.Glob(fmt.Sprint("/proc/", pid, "/task/*"))) {
			u.wakes += field(task+"/status", "\nvoluntary_ctxt_switches:")
			if name, err := os.ReadFile(task + "/comm"); err == nil && i == 0 {
				u.threads[strings.TrimSpace(string(name))] += field(task+"/schedstat", "") / 1000
			}
		}
	}
	return u
}

// settle waits up to a second per unit of scale for background work, so that it counts for the phase that caused it.
func (c *cluster) settle() {
	for i := 0; i < 10*c.scale && c.pause == 0; i++ {
		before := c.usage().cpu
		time.Sleep(100 * time.Millisecond)
		if c.usage().cpu-before < 3000*float64(len(c.pids)) {
			return
		}
	}
}
