package load

import (
	"context"
	"crypto/tls"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var other = flag.String("other", "", "a second server: TestCloud compares with it, and the Failover tests make it one of the members")

const (
	cloudSync      = 2 * time.Millisecond
	cloudRoundTrip = 2 * time.Millisecond
	cloudRounds    = 5
	cloudSample    = 2 * time.Second
	cloudWriters   = 30
)

// The benchmark of three members in three zones: TLS, network disks and a delay between members. It only fails if requests do.
func TestCloud(t *testing.T) {
	servers := []string{*binary}
	if *other != "" {
		servers = append(servers, *other)
	}
	slowly := withSlowSyncs(t, cloudSync)
	var rows []string
	values := map[string]*[2][]float64{}
	for round := range cloudRounds {
		for column, server := range servers {
			t.Run(fmt.Sprintf("round %d of server %d", round+1, column+1), func(t *testing.T) {
				startCloud(t, server, slowly).measure(func(row string, value float64) {
					if values[row] == nil {
						rows, values[row] = append(rows, row), &[2][]float64{}
					}
					values[row][column] = append(values[row][column], value)
				})
			})
		}
	}
	if t.Failed() {
		return
	}
	fmt.Printf("Medians of %d rounds: %s\n", cloudRounds, strings.Join(servers, ", "))
	for _, row := range rows {
		var medians []float64
		fmt.Printf("%-50s", row)
		for _, sample := range values[row][:len(servers)] {
			medians = append(medians, slices.Sorted(slices.Values(sample))[len(sample)/2])
			fmt.Printf("%10.1f", medians[len(medians)-1])
		}
		if len(medians) > 1 {
			fmt.Printf("   ratio %.3f", medians[0]/medians[1])
		}
		fmt.Println()
	}
}

type cloud struct {
	t       *testing.T
	ctx     context.Context
	members []*linked
	// One for each member.
	clients []*clientv3.Client
}

func startCloud(t *testing.T, server string, slowly func(func())) *cloud {
	// In memory, so that the delay is the whole time of a sync.
	directory, err := os.MkdirTemp("/dev/shm", "cloud")
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(directory) })
	c := &cloud{t: t, ctx: within(t, 2*time.Minute)}
	c.members = prepareLinked(t, []string{server, server, server}, "https://", cloudRoundTrip, "--auto-tls", "--peer-auto-tls")
	for i, m := range c.members {
		m.command = append(m.command, fmt.Sprint("--data-dir=", directory, "/", i))
		slowly(m.launch)
	}
	for _, m := range c.members {
		m.awaitHealth()
		client, err := clientv3.New(clientv3.Config{
			Endpoints: []string{"https://" + m.client}, TLS: &tls.Config{InsecureSkipVerify: true}, Logger: zap.NewNop(),
		})
		must(t, err)
		t.Cleanup(func() { client.Close() })
		c.clients = append(c.clients, client)
	}
	return c
}

// leader waits until all members have written, and returns the index of the leader.
func (c *cloud) leader() int {
	for c.ctx.Err() == nil {
		leader := -1
		for i, client := range c.clients {
			c.untilWritten(client, time.Second)
			if status, err := client.Status(c.ctx, client.Endpoints()[0]); err == nil && status.Leader == status.Header.MemberId {
				leader = i
			}
		}
		if leader >= 0 {
			return leader
		}
	}
	c.t.Fatal("nobody leads")
	return 0
}

// untilWritten repeats a put with this timeout until it succeeds, and returns the milliseconds that this took.
func (c *cloud) untilWritten(client *clientv3.Client, timeout time.Duration) float64 {
	began := time.Now()
	for ; c.ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(c.ctx, timeout)
		_, err := client.Put(ctx, "read", "x")
		cancel()
		if err == nil {
			return milliseconds(time.Since(began))
		}
	}
	c.t.Error("no write succeeds")
	return 0
}

// sample makes calls in closed loops.
func (c *cloud) sample(clients int, call func(client int) error) *durations {
	var (
		took    durations
		running sync.WaitGroup
	)
	end := time.Now().Add(cloudSample)
	for client := range clients {
		running.Go(func() {
			for began := time.Now(); began.Before(end); began = time.Now() {
				if err := call(client); err != nil {
					c.t.Error(err)
					return
				}
				took.add(time.Since(began))
			}
		})
	}
	running.Wait()
	return &took
}

func (c *cloud) measure(record func(row string, value float64)) {
	leader, value := c.leader(), strings.Repeat("x", 1024)
	// Client 0 is at the leader.
	put := func(client int) error {
		_, err := c.clients[(leader+client)%3].Put(c.ctx, fmt.Sprint("written/", client), value)
		return err
	}
	get := func(int) error {
		_, err := c.clients[(leader+1)%3].Get(c.ctx, "read")
		return err
	}
	record("put at the leader, ms", milliseconds(c.sample(1, put).of(0.5)))
	record("put at a follower, ms", milliseconds(c.sample(1, func(int) error { return put(1) }).of(0.5)))
	record("get at a follower, ms", milliseconds(c.sample(1, get).of(0.5)))
	gets := make(chan *durations)
	go func() { gets <- c.sample(1, get) }()
	record("puts per second, 30 clients", float64(len(c.sample(cloudWriters, put).all))/cloudSample.Seconds())
	record("get at a follower beside them, ms", milliseconds((<-gets).of(0.5)))

	c.members[leader].signal(syscall.SIGSTOP)
	c.failOver("leader frozen", leader, record)
	c.members[leader].signal(syscall.SIGCONT)
	time.Sleep(2 * time.Second)

	leader = c.leader()
	c.members[leader].link.refuse()
	c.members[leader].kill()
	c.failOver("leader killed", leader, record)
}

func (c *cloud) failOver(event string, leader int, record func(row string, value float64)) {
	follower, patient := c.clients[(leader+1)%3], make(chan float64)
	go func() { patient <- c.untilWritten(follower, time.Minute) }()
	record(event+": time without writes, ms", c.untilWritten(follower, 50*time.Millisecond))
	record(event+": put without a client timeout, ms", <-patient)
}

func milliseconds(duration time.Duration) float64 {
	return duration.Seconds() * 1e3
}
