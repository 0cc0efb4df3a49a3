package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"tests/launch"
)

// How long a cluster may take to serve during faults, also with debug builds on a busy machine.
const window = 30 * time.Second

const symptomsFile = "symptoms.json"

// trial is one schedule on one server. Its step undoes the lasting faults.
type trial struct {
	*step
	schedule
	// Each takes the space that has become free on a full disk.
	fillers []func() int64
}

// runTrial runs in namespaces of its own, and leaves its results in the directory.
func runTrial(ctx context.Context) error {
	r := &round{history: newHistory(), ctx: ctx, hasDisksInMemory: true}
	r.units = &units{r.history, map[*launch.Process]time.Time{}}
	t := &trial{step: &step{round: r, random: rand.New(rand.NewPCG(*seed, 1))}, schedule: drawSchedule(*seed)}
	r.seed, r.size = t.seed, t.size
	t.note("%v", t.schedule)
	err := try(func() {
		defer t.cleanup.run()
		t.createHosts()
		t.play()
		// etcd often raises NOSPACE here as well, which must excuse nothing.
		if t.seed%quotaSeeds == 0 && !isUpstream(*server) {
			t.catchUpNearQuota()
		}
	})
	if err != nil && !errors.Is(err, errRecorded) {
		t.violate(harness, nil, "%v", err)
	}
	checkHashes(t.history)
	checkAtMostOnce(t.history)
	checkRevisionOrder(t.history)
	if t.isComplete {
		checkDurability(t.history)
	}
	for i := range t.operations {
		t.operations[i].value = brief(t.operations[i].value)
	}
	save(*trialDirectory, "schedule.txt", t.history.schedule)
	save(*trialDirectory, "operations.txt", t.operations)
	return os.WriteFile(filepath.Join(*trialDirectory, symptomsFile), checked(json.Marshal(symptomsOf(t.violations))), 0o644)
}

func (t *trial) createHosts() {
	t.createBridge()
	for i := range t.size {
		m := newMember(i, "", *trialDirectory)
		// Otherwise each change of the members would wait 5 s.
		m.settings = []string{"--strict-reconfig-check=false"}
		// Heartbeats are most of the work in these clusters.
		m.settings = append(m.settings, fmt.Sprint("--heartbeat-interval=", electionTimeout.Milliseconds()/5))
		if t.host.delaysSyncs {
			m.syncs = checked(launch.NewSlowSyncs())
		}
		t.createHost(m)
	}
	t.install(*server, t.everyone...)
	t.spare, t.chosen = newMember(t.size, "", *trialDirectory), t.everyone[t.schedule.victim]
}

func (t *trial) play() {
	if err := try(func() { t.livePast(); t.lead(t.members[t.schedule.leader]); t.grantLeases() }); err != nil {
		for i := range t.violations {
			t.violations[i].check = setup
		}
		must(err)
	}
	watching, stopWatching := context.WithCancel(t.ctx)
	load, stopLoad := context.WithCancel(t.ctx)
	var watchers, writers sync.WaitGroup
	defer func() { stopLoad(); stopWatching(); writers.Wait(); watchers.Wait() }()
	t.startClients(load, &writers, watching, &watchers)
	t.suffer()
	t.recover()
	stopLoad()
	writers.Wait()
	// These read the whole history from storage.
	t.startWatchers(watching, &watchers)
	t.checkLeases()
	t.readFinalStates()
	t.readHashes()
	t.awaitWatchers(t.watchers, t.awaitRecovery())
	t.isComplete = true
}

func (t *trial) suffer() {
	defer t.undo.run()
	if t.host.needsNetwork {
		t.inject(t.host)
		t.inject(t.network)
	} else {
		// In this order, timing does not decide whether the victim's first messages get through.
		t.inject(t.network)
		t.inject(t.host)
	}
	if len(t.fillers) > 0 {
		t.growData()
	}
	t.observe(availability)
	t.inject(t.event)
	t.observe(availabilityAfterEvent)
	t.note("heal")
	if t.host.ruinsVictim {
		t.chosen.halt(syscall.SIGKILL)
	}
}

func (t *trial) inject(m mishap) {
	if m.inject != nil {
		t.note("fault %v", m)
		m.inject(t)
	}
}

// tick keeps the units and the faults going.
func (t *trial) tick() {
	must(t.ctx.Err())
	t.units.supervise()
	for _, fill := range t.fillers {
		fill()
	}
}

// observe gives a majority one window to serve.
func (t *trial) observe(check string) {
	length := window
	if t.host.hasOneWriter {
		// Each write of a streak takes two syncs.
		length += 2 * streakWrites * t.syncDelay()
	}
	for since := t.now(); ; sleep(t.ctx, 200*time.Millisecond) {
		t.tick()
		t.lock.Lock()
		serving := servingMembers(t.operations, since)
		t.lock.Unlock()
		if len(serving) > t.size/2 || len(serving) == len(t.writtenAt()) {
			t.note("%v serve", serving)
			return
		}
		if t.now() > since+length {
			t.note("only %v serve", serving)
			t.violate(check, nil, "only %v served within %v", serving, length)
			return
		}
	}
}

// recover does what an operator of etcd would have to do as well. Any other help is a violation.
func (t *trial) recover() {
	for _, m := range t.trusted() {
		if m.isDownForGood() {
			t.violate(noOperator, nil, "%s stays down after %v", m, m.State())
			// So that the remaining checks can run.
			m.start()
		}
	}
	if t.host.ruinsVictim {
		t.leave(t.chosen)
		t.join(t.chosen)
	}
	t.awaitRecovery()
	t.note("all members serve")
}
