package main

import (
	"io"
	"net/http"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"tests/launch"
)

// Long enough for elections, and much shorter than the TTL of the renewed lease.
const eventLength = 3 * time.Second

// hostFaults end without a start of the member, unless they have stopped it on purpose: its unit must bring it back.
var hostFaults = []mishap{
	{name: "none", weight: 1},
	{name: "host-down", weight: 1, inject: func(t *trial) { t.takeDown() }},
	borrowed("pause", 1),
	{name: "freeze-disk", weight: 1, freezes: true, inject: func(t *trial) { t.freezeDisk(t.chosen) }},
	{name: "slow-syncs", weight: 1, levels: []int{600, 2200}, delaysSyncs: true, inject: func(t *trial) { t.delaySyncs(t.chosen) }},
	{name: "fill-disk", weight: 4, inject: func(t *trial) { t.fill(t.chosen) }},

	// On all members.
	{name: "slow-all-syncs", weight: 3, levels: []int{600, 1400, 2200, 2200}, delaysSyncs: true, hasOneWriter: true, inject: func(t *trial) {
		t.delaySyncs(t.members...)
	}},
	{name: "fill-all-disks", weight: 1, inject: func(t *trial) { t.fill(t.members...) }},

	// Passing obstacles to a start.
	{name: "late-key-file", weight: 1, inject: func(t *trial) {
		key := filepath.Join(t.chosen.disk, "token.key")
		t.chosen.settings = append(t.chosen.settings, "--auth-token=jwt,sign-method=HS256,priv-key="+key)
		t.restartAfter(func(*member) {})
		t.undo.add(func() { must(os.WriteFile(key, []byte("0123456789abcdef0123456789abcdef"), 0o600)) })
	}},
	{name: "read-only-disk", weight: 1, inject: func(t *trial) {
		t.restartAfter(func(m *member) { must(command("mount", "-o", "remount,ro", m.disk)) })
		t.undo.add(func() { must(command("mount", "-o", "remount,rw", t.chosen.disk)) })
	}},
	{name: "port-in-use", weight: 1, inject: func(t *trial) {
		t.restartAfter(func(m *member) { t.serveAtPeerURL(m, http.NotFound) })
	}},

	// Operators' mistakes.
	{name: "wipe", weight: 1, ruinsVictim: true, inject: (*trial).wipe},
	{name: "wipe-founder", weight: 4, ruinsVictim: true, aimsAtFounder: true, inject: (*trial).wipe},
	{name: "old-copy", weight: 1, needsNetwork: true, ruinsVictim: true, inject: func(t *trial) {
		old := t.chosen.data() + ".old"
		t.restartAfter(func(m *member) { must(command("cp", "-a", m.data(), old)) })
		t.awaitRecovery()
		t.restartAfter(func(m *member) { must(os.RemoveAll(m.data())); must(os.Rename(old, m.data())) })
	}},
	{name: "restore-alone", weight: 1, ruinsVictim: true, inject: func(t *trial) {
		snapshot := t.takeSnapshot(t.chosen)
		t.restartAfter(func(m *member) { must(os.RemoveAll(m.data())); m.restore(snapshot, m) })
	}},
	{name: "restore-one-of-all", weight: 1, ruinsVictim: true, inject: func(t *trial) {
		snapshot := t.takeSnapshot(t.chosen)
		t.restartAfter(func(m *member) { must(os.RemoveAll(m.data())); m.restore(snapshot, t.members...) })
	}},
	{name: "force-alone", weight: 1, ruinsVictim: true, inject: func(t *trial) { t.forceAlone(t.chosen) }},
	{name: "remove-running", weight: 1, needsNetwork: true, ruinsVictim: true, inject: func(t *trial) { t.reconfigure(t.chosen, removal) }},
	{name: "add-absent-voter", weight: 1, needsNetwork: true, inject: func(t *trial) {
		t.reconfigure(t.spare, addition(t.spare, false))
		t.undo.add(func() { t.reconfigure(t.spare, removal) })
	}},
	{name: "clone", weight: 1, ruinsVictim: true, inject: func(t *trial) {
		t.createHost(t.spare)
		t.install(*server, t.spare)
		t.restartAfter(func(m *member) { must(command("cp", "-a", m.data(), t.spare.data())) })
		t.spare.start()
		t.undo.add(func() { t.spare.halt(syscall.SIGKILL) })
	}},

	// Foreign servers at the victim's peer URL.
	{name: "web-server", weight: 4, levels: []int{200, 403, 410, 410, 412, 503}, inject: func(t *trial) {
		t.serveAtPeerURL(t.takeDown(), func(w http.ResponseWriter, _ *http.Request) {
			http.Error(w, http.StatusText(t.host.level), t.host.level)
		})
	}},
	{name: "silent-server", weight: 1, inject: func(t *trial) {
		t.serveAtPeerURL(t.takeDown(), func(_ http.ResponseWriter, request *http.Request) {
			_, _ = io.Copy(io.Discard, request.Body)
			<-request.Context().Done()
		})
	}},
	{name: "other-cluster", weight: 1, ruinsVictim: true, inject: func(t *trial) {
		t.restartAfter(func(m *member) {
			must(os.RemoveAll(m.data()))
			m.bootstrap = []string{launch.InitialCluster(m), "--initial-cluster-token=other"}
		})
	}},
}

var networkFaults = []mishap{
	{name: "none", weight: 14},
	{name: "broken-link", weight: 10, inject: func(t *trial) { t.cut(t.chosen, []*member{t.members[t.bystander]}, t.verdict()) }},
	borrowed("drop", 1), borrowed("reject", 1), borrowed("drop-incoming", 1), borrowed("drop-outgoing", 1),
	borrowed("block-peer-port", 1), borrowed("block-dialing", 1),
}

// events cost the healthy members their leader, or hit all members at once.
var events = []mishap{
	{name: "restart-bystander", weight: 2, inject: func(t *trial) { t.members[t.bystander].Signal(syscall.SIGTERM) }},
	{name: "kill-bystander", weight: 2, inject: func(t *trial) { t.members[t.bystander].Signal(syscall.SIGKILL) }},
	{name: "restart-all", weight: 1, inject: func(t *trial) { t.signalAll(syscall.SIGTERM) }},
	{name: "kill-all", weight: 1, inject: func(t *trial) { t.signalAll(syscall.SIGKILL) }},
	{name: "pause-all", weight: 1, inject: func(t *trial) { t.briefly((*step).pause) }},
	{name: "freeze-all-disks", weight: 1, freezes: true, inject: func(t *trial) { t.briefly((*step).freezeDisk) }},
	{name: "switch-outage", weight: 1, inject: func(t *trial) { t.briefly((*step).unplug) }},
}

// borrowed aims one of the faults of the rounds at the victim.
func borrowed(name string, weight int) mishap {
	f := checked(selectFaults([]string{name}))[0]
	return mishap{name: name, weight: weight, inject: func(t *trial) { f.inject(t.step) }}
}

func (t *trial) takeDown() *member {
	t.chosen.halt(syscall.SIGKILL)
	t.undo.add(t.chosen.start)
	return t.chosen
}

// restartAfter changes something while the victim is stopped.
func (t *trial) restartAfter(change func(*member)) {
	t.chosen.halt(syscall.SIGTERM)
	change(t.chosen)
	t.chosen.start()
}

func (t *trial) wipe() { t.restartAfter(func(m *member) { must(os.RemoveAll(m.data())) }) }

func (t *trial) syncDelay() time.Duration { return time.Duration(t.host.level) * time.Millisecond }

func (t *trial) delaySyncs(members ...*member) {
	for _, m := range members {
		m.syncs.SetDelay(t.syncDelay())
		t.undo.add(func() { m.syncs.SetDelay(0) })
	}
}

func (t *trial) fill(members ...*member) {
	for _, m := range members {
		t.fillers = append(t.fillers, t.startFilling(m, false))
	}
	t.undo.add(func() { t.fillers = nil })
}

func (t *trial) signalAll(signal syscall.Signal) {
	for _, m := range t.members {
		m.Signal(signal)
	}
}

func (t *trial) briefly(inject func(*step, *member)) {
	s := &step{round: t.round}
	defer s.undo.run()
	for _, m := range t.members {
		inject(s, m)
	}
	sleep(t.ctx, eventLength)
}
