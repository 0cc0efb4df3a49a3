package load

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	spaceKeys       = 10_000
	spaceValueBytes = 1024
	spaceQuotaBytes = 256 << 20
	// How much slower puts may be than without compaction, beside each other.
	spaceSlowerMax = 1.2
	// Time for an alarm to end once there is room.
	spaceAlarmMax = 5 * time.Second
)

// Nobody looks after a member that is written to all the time, beside one that keeps everything.
func TestSpace(t *testing.T) {
	length := time.Duration(*seconds) * time.Second
	ctx := within(t, length+5*time.Minute)
	compacted := start(t, "--auto-compaction-retention=5m", fmt.Sprintf("--quota-backend-bytes=%d", spaceQuotaBytes))
	keeping := start(t, "--quota-backend-bytes=-1")
	var faults faults
	var took [2]durations
	var working sync.WaitGroup
	value := strings.Repeat("x", spaceValueBytes)
	for i, m := range []*member{compacted, keeping} {
		client := connectAll(t, []*member{m})
		working.Go(func() {
			atRate(length, putsPerSecond, func(n int) {
				began := time.Now()
				if _, err := client.Put(ctx, fmt.Sprintf("%05d", n%spaceKeys), value); err != nil {
					faults.add("writes failed", "%v", err)
				}
				took[i].add(time.Since(began))
			})
		})
	}
	largest := 0
	for began := time.Now(); time.Since(began) < length; time.Sleep(time.Second) {
		largest = max(largest, compacted.databaseSize())
	}
	working.Wait()
	faults.report(t)
	t.Logf("compacted: puts %v, file at most %d MiB", &took[0], largest)
	t.Logf("not compacted: puts %v, file %d MiB", &took[1], keeping.databaseSize())
	// The file may be half empty.
	if largest > 2*spaceQuotaBytes>>20+64 {
		t.Errorf("the file grew to %d MiB", largest)
	}
	slower := float64(took[0].of(0.99)) / float64(took[1].of(0.99))
	t.Logf("p99 of puts is %.2f times that without compaction; target: at most %v", slower, spaceSlowerMax)
}

// Without automatic compaction the database fills up, and takes writes again by itself after one by hand.
func TestFullDatabase(t *testing.T) {
	ctx := within(t, 5*time.Minute)
	m := start(t, fmt.Sprintf("--quota-backend-bytes=%d", spaceQuotaBytes/4))
	c := connectAll(t, []*member{m})
	value := strings.Repeat("x", 64*spaceValueBytes)
	put := func() (*clientv3.PutResponse, error) { return c.Put(ctx, "key", value) }
	var last int64
	for {
		reply, err := put()
		if errors.Is(err, rpctypes.ErrNoSpace) {
			break
		}
		must(t, err)
		last = reply.Header.Revision
	}
	_, err := c.Compact(ctx, last)
	must(t, err)
	began := time.Now()
	for {
		_, err := put()
		if err == nil {
			break
		}
		if time.Since(began) > spaceAlarmMax {
			t.Fatalf("%v after %v", err, time.Since(began))
		}
		time.Sleep(10 * time.Millisecond)
	}
	t.Logf("writes go on %v after the compaction", time.Since(began).Round(time.Millisecond))
}
