package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"tests/launch"
)

// past is how a cluster came about.
type past struct {
	weight int
	stages []stage
}

type stage struct {
	name string
	run  func(*trial)
}

var (
	foundAll   = stage{"found", func(t *trial) { t.found(t.size) }}
	foundOne   = stage{"found one", func(t *trial) { t.found(1) }}
	restoreAll = stage{"restore", func(t *trial) { t.restoreCluster(t.size) }}
	restoreOne = stage{"restore one", func(t *trial) { t.restoreCluster(1) }}
	grow       = stage{"grow", (*trial).grow}
	force      = stage{"force", (*trial).force}

	pasts = []past{
		{1, []stage{foundAll}},
		{3, []stage{foundOne, grow}},
		{2, []stage{foundAll, force, grow}},
		{1, []stage{foundOne, restoreAll}},
		{1, []stage{foundOne, restoreOne, grow}},
	}
)

func (t *trial) livePast() {
	if t.migration > 0 {
		t.install(*control, t.everyone...)
	}
	for i, stage := range t.past.stages {
		t.note("past: %s", stage.name)
		stage.run(t)
		t.awaitRecovery()
		if i+1 == t.migration {
			t.migrate()
		}
	}
}

func (t *trial) install(program string, members ...*member) {
	for _, m := range members {
		m.program, m.isUpstream = program, isUpstream(program)
	}
}

// migrate is a rolling restart. In the control, the program stays the same.
func (t *trial) migrate() {
	t.note("past: migrate")
	for _, m := range t.members {
		m.halt(syscall.SIGTERM)
		t.install(*server, m)
		m.start()
		t.awaitRecovery()
	}
	t.install(*server, t.everyone...)
}

func (t *trial) found(count int) {
	t.members = t.everyone[:count:count]
	for _, m := range t.members {
		m.bootstrap = []string{launch.InitialCluster(t.members...)}
		m.start()
	}
}

func (t *trial) grow() {
	for count := len(t.members) + 1; count <= t.size; count++ {
		t.join(t.everyone[count-1])
		t.members = t.everyone[:count:count]
	}
}

// force keeps only the founder, whose log ends with entries that were never committed.
func (t *trial) force() {
	founder := t.members[0]
	t.lead(founder)
	t.discard(t.members[1:]...)
	t.members = t.members[:1:1]
	for i := range 2 {
		_, _ = call(t.ctx, 200*time.Millisecond, (&operation{member: founder, kind: put, key: fmt.Sprint("uncommitted/", i)}).send)
	}
	t.forceAlone(founder)
	t.awaitRecovery()
	// Without the flag.
	founder.halt(syscall.SIGTERM)
	founder.start()
}

// forceAlone passes the flag to one process only.
func (t *trial) forceAlone(m *member) {
	m.halt(syscall.SIGTERM)
	settings := m.settings
	m.settings = slices.Concat(settings, []string{"--force-new-cluster"})
	m.start()
	m.settings = settings
}

func (t *trial) restoreCluster(count int) {
	snapshot := t.takeSnapshot(t.members[0])
	t.discard(t.members...)
	for _, m := range t.everyone[:count] {
		m.restore(snapshot, t.everyone[:count]...)
	}
	t.found(count)
}

func (t *trial) takeSnapshot(m *member) (path string) {
	path = m.disk + ".snapshot"
	t.cleanup.add(func() { _ = os.Remove(path) })
	t.await(recovery, nil, "a snapshot of "+m.String(), func(ctx context.Context) error { return m.saveSnapshot(ctx, path) })
	return path
}

func (m *member) restore(snapshot string, cluster ...*member) {
	must(command(filepath.Join(filepath.Dir(m.program), "etcdutl"), "snapshot", "restore", snapshot, "--data-dir="+m.data(),
		"--name="+m.name, "--initial-advertise-peer-urls="+m.peerURL(), launch.InitialCluster(cluster...)))
}

// discard stops members and deletes their data.
func (t *trial) discard(members ...*member) {
	for _, m := range members {
		m.halt(syscall.SIGKILL)
	}
	for _, m := range members {
		must(os.RemoveAll(m.data()))
	}
}

func (t *trial) lead(m *member) {
	t.await(recovery, nil, m.String()+" to lead", func(ctx context.Context) error {
		return try(func() { t.makeLeader(ctx, m) })
	})
}
