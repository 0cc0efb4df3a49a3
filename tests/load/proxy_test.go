package load

import (
	"context"
	"flag"
	"fmt"
	"hash/fnv"
	"io"
	"net/http"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var proxyBinary = flag.String("proxy", "", "the etcd whose grpc-proxy is loaded, if it is not the server's")

const (
	proxyKeys    = 100
	proxyClients = 100
)

// sequence identifies the revisions at which a watcher has seen changes, in their order.
type sequence struct {
	count int
	hash  uint64
	last  int64
}

func (s *sequence) add(revision int64) {
	hash := fnv.New64a()
	fmt.Fprintf(hash, "%d %d", s.hash, revision)
	s.count, s.hash, s.last = s.count+1, hash.Sum64(), revision
}

// startProxy runs a grpc-proxy for a cluster.
func startProxy(t *testing.T, members []*member) *member {
	t.Helper()
	program := *binary
	if *proxyBinary != "" {
		program = *proxyBinary
	}
	var endpoints []string
	for _, m := range members {
		endpoints = append(endpoints, m.client)
	}
	p := &member{t: t, client: freeAddress(t), log: filepath.Join(t.TempDir(), "log")}
	p.command = []string{program, "grpc-proxy", "start", "--listen-addr=" + p.client,
		"--advertise-client-url=" + p.client, "--endpoints=" + strings.Join(endpoints, ",")}
	p.launch()
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the proxy's last words:\n%s", p.lastLines(8))
		}
		p.stop(syscall.SIGTERM)
	})
	if err := p.process.Await(startMax, func() error { _, err := p.probe(p.client, "/health"); return err }); err != nil {
		t.Fatalf("the proxy does not start: %v", err)
	}
	return p
}

// watchers returns the number of watchers that a member serves.
func (m *member) watchers() int {
	reply, err := http.Get("http://" + m.metrics + "/metrics")
	if err != nil {
		return 0
	}
	defer reply.Body.Close()
	text, _ := io.ReadAll(reply.Body)
	_, after, _ := strings.Cut(string(text), "\netcd_debugging_mvcc_watcher_total ")
	line, _, _ := strings.Cut(after, "\n")
	count, _ := strconv.ParseFloat(line, 64)
	return int(count)
}

// TestProxy has thousands of watchers behind a grpc-proxy while its servers are killed and the leader moves. All must see
// every change once and in order, and the members must not notice how many they are.
func TestProxy(t *testing.T) {
	members := startCluster(t, 3)
	proxy := startProxy(t, members)
	ctx := within(t, time.Duration(*seconds)*time.Second+5*time.Minute)

	var seen [proxyClients * proxyKeys]struct {
		sync.Mutex
		sequence
	}
	var lost atomic.Int64
	began := time.Now()
	must(t, parallel(proxyClients, 10, func(i int) error {
		c, err := clientv3.New(clientv3.Config{Endpoints: []string{proxy.client}, Logger: zap.NewNop()})
		if err != nil {
			return err
		}
		t.Cleanup(func() { c.Close() })
		for key := range proxyKeys {
			created := make(chan struct{})
			watch := c.Watch(ctx, fmt.Sprintf("proxy/%02d", key), clientv3.WithCreatedNotify())
			go func() {
				own := &seen[i*proxyKeys+key]
				for response := range watch {
					if response.Created {
						close(created)
						continue
					}
					own.Lock()
					for _, event := range response.Events {
						own.add(event.Kv.ModRevision)
					}
					own.Unlock()
				}
				if ctx.Err() == nil {
					lost.Add(1)
				}
			}()
			select {
			case <-created:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		return nil
	}))
	count := func() (watchers int) {
		for _, m := range members {
			watchers += m.watchers()
		}
		return watchers
	}
	t.Logf("%d watchers after %v, %d at the members, %d MiB", len(seen), time.Since(began).Round(time.Millisecond), count(), proxy.memory())

	direct := connectAll(t, members)
	first, err := direct.Get(ctx, "proxy/")
	must(t, err)
	writing, stop := context.WithCancel(ctx)
	var writers sync.WaitGroup
	var written atomic.Int64
	for writer := range 4 {
		writers.Go(func() {
			for n := writer; writing.Err() == nil; n += 4 {
				call, cancel := context.WithTimeout(writing, 3*time.Second)
				if _, err := direct.Put(call, fmt.Sprintf("proxy/%02d", n%proxyKeys), strconv.Itoa(n)); err == nil {
					written.Add(1)
				}
				cancel()
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
	most, start := 0, time.Now()
	memory := []int{proxy.memory()}
	for round := 0; time.Since(start) < time.Duration(*seconds)*time.Second; round++ {
		time.Sleep(5 * time.Second)
		most = max(most, count())
		victim := members[round%len(members)]
		victim.stop(syscall.SIGKILL)
		time.Sleep(time.Second)
		victim.run()
		time.Sleep(4 * time.Second)
		if l := leader(ctx, direct, members); l != nil {
			moveLeader(ctx, l, members)
		}
		memory = append(memory, proxy.memory())
	}
	stop()
	writers.Wait()

	// What there was to see, from the members themselves.
	var wanted [proxyKeys]sequence
	last, err := direct.Get(ctx, "proxy/", clientv3.WithPrefix())
	must(t, err)
	history := direct.Watch(ctx, "proxy/", clientv3.WithPrefix(), clientv3.WithRev(first.Header.Revision+1))
	newest := int64(0)
	for _, pair := range last.Kvs {
		newest = max(newest, pair.ModRevision)
	}
	for reached := int64(0); reached < newest; {
		response, open := <-history
		if !open {
			t.Fatal("the history cannot be read")
		}
		for _, event := range response.Events {
			key, _ := strconv.Atoi(strings.TrimPrefix(string(event.Kv.Key), "proxy/"))
			wanted[key].add(event.Kv.ModRevision)
			reached = event.Kv.ModRevision
		}
	}
	missing, wrong := 0, 0
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
		missing, wrong = 0, 0
		for i := range seen {
			seen[i].Lock()
			own, all := seen[i].sequence, wanted[i%proxyKeys]
			seen[i].Unlock()
			if own.last < all.last {
				missing++
			} else if own != all {
				wrong++
			}
		}
		if missing == 0 || time.Now().After(deadline) {
			break
		}
	}
	t.Logf("%d changes; at most %d watchers at the members; proxy's memory %v MiB", written.Load(), most, memory)
	t.Logf("%d watchers have missed the last change, %d others changes in between or have seen some twice; %d were ended", missing, wrong, lost.Load())
	if missing+wrong+int(lost.Load()) > 0 {
		t.Errorf("%d of %d watchers have not seen all changes once", missing+wrong, len(seen))
	}
	if most > proxyKeys {
		t.Errorf("%d watchers at the members for %d keys", most, proxyKeys)
	}
}

// A client that stops reading keeps neither its neighbours nor the proxy's connection to the cluster, and misses nothing.
func TestProxyDeafClient(t *testing.T) {
	members := startCluster(t, 1)
	proxy := startProxy(t, members)
	ctx := within(t, 5*time.Minute)
	direct := connectAll(t, members)
	deaf, neighbour := proxy.connect(), proxy.connect()
	const changes = 200
	value := strings.Repeat("v", 256<<10)
	follow := func(c *client) (done chan error) {
		done = make(chan error, 1)
		created := make(chan struct{})
		watch := c.Watch(ctx, "deaf", clientv3.WithCreatedNotify())
		go func() {
			for next := 0; next < changes; {
				response, open := <-watch
				if !open {
					done <- fmt.Errorf("the watch has ended after %d changes", next)
					return
				}
				if response.Created {
					close(created)
				}
				for _, event := range response.Events {
					if event.Kv.Version != int64(next+1) {
						done <- fmt.Errorf("change %d came after %d", event.Kv.Version, next)
						return
					}
					next++
				}
			}
			done <- nil
		}()
		<-created
		return done
	}
	late, early := follow(deaf), follow(neighbour)
	before := proxy.memory()
	hear := deaf.stopReading()
	defer hear()
	// Its answers are not read, either.
	for range 50 {
		go deaf.Get(ctx, "deaf")
	}
	for range changes {
		_, err := direct.Put(ctx, "deaf", value)
		must(t, err)
		_, err = neighbour.Get(ctx, "deaf", clientv3.WithKeysOnly())
		must(t, err)
	}
	must(t, <-early)
	t.Logf("%d MiB of changes, proxy's memory %d to %d MiB", changes*len(value)/mebibyte, before, proxy.memory())
	hear()
	must(t, <-late)
}

// moveLeader has another member lead.
func moveLeader(ctx context.Context, from *member, members []*member) {
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{from.client}, Logger: zap.NewNop()})
	if err != nil {
		return
	}
	defer c.Close()
	call, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	listed, err := c.MemberList(call)
	if err != nil {
		return
	}
	for _, other := range listed.Members {
		if len(other.ClientURLs) > 0 && other.ClientURLs[0] != "http://"+from.client {
			if _, err := c.MoveLeader(call, other.ID); err == nil {
				return
			}
		}
	}
}
