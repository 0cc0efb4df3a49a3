package load

import (
	"io"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"tests/launch"
)

// A member with much data starts again, gives a snapshot and gets company. `GIB=10` sets how much; it needs three times as much room.
func TestLargeDatabase(t *testing.T) {
	gibibytes, err := strconv.Atoi(os.Getenv("GIB"))
	if err != nil {
		gibibytes = 2
	}
	ctx := within(t, 2*time.Hour)
	m := start(t, "--quota-backend-bytes=-1")
	c := m.connect()
	took := func(what string, did func()) {
		began := time.Now()
		did()
		t.Logf("%s: %v; the member needs %d MiB of memory", what, time.Since(began).Round(100*time.Millisecond), m.memory())
	}
	took("writing", func() { must(t, fill(ctx, c, "data/", gibibytes<<20, strings.Repeat("x", 1024))) })
	t.Logf("%d GiB, %d MiB on disk", gibibytes, m.databaseSize())
	took("stopping", func() { m.stop(syscall.SIGTERM) })
	took("starting", m.run)
	took("the first read", func() {
		reply, err := c.Get(ctx, "data/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		must(t, err)
		if want := int64(gibibytes << 20); reply.Count != want {
			t.Errorf("%d keys instead of %d", reply.Count, want)
		}
	})
	took("a snapshot", func() {
		snapshot, err := c.Snapshot(ctx)
		must(t, err)
		bytes, err := io.Copy(io.Discard, snapshot)
		must(t, err)
		if bytes < int64(gibibytes)<<30 {
			t.Errorf("it has only %d bytes", bytes)
		}
	})
	joining := prepare(t, nil, "joining", "--quota-backend-bytes=-1", "--initial-cluster-state=existing")
	added, err := c.MemberAddAsLearner(ctx, []string{"http://" + joining.peer})
	must(t, err)
	joining.command = append(joining.command, launch.InitialCluster(m, joining))
	took("a member that joins", func() {
		joining.launch()
		for {
			if _, err := c.MemberPromote(ctx, added.Member.ID); err == nil {
				break
			}
			must(t, ctx.Err())
			time.Sleep(100 * time.Millisecond)
		}
	})
	t.Logf("which then needs %d MiB", joining.memory())
}
