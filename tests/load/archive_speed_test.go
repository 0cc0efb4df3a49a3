package load

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	archiveCostRounds = 9
	archiveCostRound  = 4 * time.Second
	archiveCostRate   = 10_000
	// How much more processor time a put may take if it is archived.
	archiveCostMax = 1.03

	replayEntries      = 500_000
	replayPerSecondMin = 100_000

	restoreMiB    = 2048
	restoreRounds = 5
	// How much longer restoring may take than copying.
	restoreSlowerMax = 2.0
)

// newArchive is a place for an archive in a directory.
func newArchive(t *testing.T) *archive {
	a := &archive{t: t, place: filepath.Join(t.TempDir(), "archive"), scratch: t.TempDir()}
	a.log = filepath.Join(a.scratch, "log")
	return a
}

// processorTime is what all threads of the member have used.
func (m *member) processorTime() (total time.Duration) {
	tasks, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", m.process.Pid))
	for _, task := range tasks {
		text, _ := os.ReadFile(task)
		if fields := strings.Fields(string(text)); len(fields) > 0 {
			nanoseconds, _ := strconv.ParseInt(fields[0], 10, 64)
			total += time.Duration(nanoseconds)
		}
	}
	return total
}

// Two members get 10,000 puts per second in turn. First one of them is archived, then the other: even two processes of the
// same program differ by more than what is measured.
func TestArchiveCost(t *testing.T) {
	ctx := within(t, 20*time.Minute)
	members := []*member{start(t, "--quota-backend-bytes=-1"), start(t, "--quota-backend-bytes=-1")}
	var clients []*clientv3.Client
	for _, m := range members {
		clients = append(clients, connectAll(t, []*member{m}))
	}
	value := strings.Repeat("x", 100)
	var faults faults
	var costs []float64
	ratio := 1.0
	for archived := range members {
		a := newArchive(t)
		a.start(members[archived:archived+1], true)
		var ratios []float64
		for round := range archiveCostRounds {
			var cost [2]float64
			for turn := range members {
				i := (round + turn) % 2
				before := members[i].processorTime()
				atRate(archiveCostRound, archiveCostRate, func(n int) {
					if _, err := clients[i].Put(ctx, fmt.Sprintf("%05d", n%10_000), value); err != nil {
						faults.add("puts failed", "%v", err)
					}
				})
				// The archiver gets the last of them now.
				time.Sleep(500 * time.Millisecond)
				cost[i] = float64(members[i].processorTime()-before) / (archiveCostRate * archiveCostRound.Seconds())
			}
			ratios, costs = append(ratios, cost[archived]/cost[1-archived]), append(costs, cost[1-archived])
		}
		a.stop(syscall.SIGTERM)
		ratio *= math.Sqrt(median(ratios))
	}
	faults.report(t)
	t.Logf("a put takes %.1f µs of processor time, and %.3f times as much if it is archived (medians of %d rounds)",
		median(costs)/1000, ratio, 2*archiveCostRounds)
	t.Logf("target: at most %v times", archiveCostMax)
}

// waitFor waits until everything that a member has is in the archive.
func (a *archive) waitFor(ctx context.Context, m *member) {
	status, err := connectAll(a.t, []*member{m}).Status(ctx, "http://"+m.client)
	must(a.t, err)
	for ; ; time.Sleep(200 * time.Millisecond) {
		must(a.t, ctx.Err())
		said, err := a.tool("etcdutl", "backup", "list", "--from="+a.place, "-w=json").Output()
		must(a.t, err)
		var list struct {
			Histories []struct{ Stretches []struct{ LastIndex uint64 } }
		}
		must(a.t, json.Unmarshal(said, &list))
		for _, history := range list.Histories {
			for _, stretch := range history.Stretches {
				if stretch.LastIndex >= status.RaftAppliedIndex {
					return
				}
			}
		}
	}
}

// restoreTime restores a state to a new directory.
func (a *archive) restoreTime(options ...string) time.Duration {
	data := filepath.Join(a.t.TempDir(), "restored")
	defer os.RemoveAll(data)
	began := time.Now()
	a.restore(time.Time{}, data, options...)
	return time.Since(began)
}

// Half a million puts are replayed.
func TestArchiveReplay(t *testing.T) {
	ctx := within(t, 20*time.Minute)
	m := start(t, "--quota-backend-bytes=-1")
	a := newArchive(t)
	a.start([]*member{m}, true)
	c := connectAll(t, []*member{m})
	value := strings.Repeat("x", 100)
	must(t, parallel(replayEntries, 256, func(i int) error {
		_, err := c.Put(ctx, fmt.Sprintf("%05d", i%50_000), value)
		return err
	}))
	a.waitFor(ctx, m)
	a.stop(syscall.SIGTERM)
	var rates []float64
	for range restoreRounds {
		took := a.restoreTime() - a.restoreTime("--revision=1")
		rates = append(rates, replayEntries/took.Seconds())
	}
	t.Logf("%.0f entries per second are replayed (median of %d)", median(rates), restoreRounds)
	t.Logf("target: at least %d", replayPerSecondMin)
}

// copyTime copies a file, and waits until the copy is durable.
func copyTime(t *testing.T, from string) time.Duration {
	to := filepath.Join(t.TempDir(), "copy")
	defer os.Remove(to)
	began := time.Now()
	source, err := os.Open(from)
	must(t, err)
	defer source.Close()
	target, err := os.Create(to)
	must(t, err)
	defer target.Close()
	_, err = io.Copy(target, source)
	must(t, err)
	must(t, target.Sync())
	return time.Since(began)
}

// 2 GiB are restored: from a snapshot alone, and with a log behind it.
func TestArchiveRestore(t *testing.T) {
	ctx := within(t, 40*time.Minute)
	m := start(t, "--quota-backend-bytes=-1")
	c := m.connect()
	must(t, fill(ctx, c, "data/", restoreMiB*1024, strings.Repeat("x", 1024)))
	a := newArchive(t)
	a.start([]*member{m}, true)
	status, err := c.Status(ctx, "http://"+m.client)
	must(t, err)
	must(t, parallel(1000, 16, func(i int) error {
		_, err := c.Put(ctx, fmt.Sprintf("later/%d", i), "")
		return err
	}))
	a.waitFor(ctx, m)
	a.stop(syscall.SIGTERM)
	snapshots, err := filepath.Glob(filepath.Join(a.place, "*", "*.db"))
	must(t, err)
	atSnapshot := fmt.Sprintf("--revision=%d", status.Header.Revision)
	var alone, behind, copied []float64
	for range restoreRounds {
		copy := copyTime(t, snapshots[0]).Seconds()
		copied = append(copied, copy)
		alone = append(alone, a.restoreTime(atSnapshot).Seconds()/copy)
		behind = append(behind, a.restoreTime().Seconds()/copy)
	}
	t.Logf("copying takes %.1f s, restoring %.2f times as long, with a log behind the snapshot %.2f times (medians of %d)",
		median(copied), median(alone), median(behind), restoreRounds)
	t.Logf("target: at most %v times", restoreSlowerMax)
}
