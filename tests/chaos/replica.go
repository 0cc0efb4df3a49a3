package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"syscall"
)

// Above the IDs of the workloads' clients.
const replicaClientID = 1000

// readReplica joins the spare with a reader and a watcher, and leaves it alone with a deposed leader, cuts it off, and kills it.
func (s *step) readReplica() {
	m := s.spare
	program, isOther, isUpstream := m.program, m.isOther, m.isUpstream
	defer func() { m.program, m.isOther, m.isUpstream, m.settings = program, isOther, isUpstream, nil }()
	m.program, m.isOther, m.isUpstream, m.settings = *server, false, false, []string{"--read-replica"}
	s.joinAsLearner(m)
	load, stop := context.WithCancel(s.ctx)
	var running sync.WaitGroup
	defer func() { stop(); running.Wait() }()
	w, served := newWatcher(s.history, m), 0
	c := &client{round: s.round, load: load, id: replicaClientID, random: rand.New(rand.NewPCG(s.seed, replicaClientID)), home: m}
	running.Go(func() { w.run(load) })
	running.Go(func() {
		for c.pace() {
			if c.perform(operation{kind: get, key: fmt.Sprint("register/", c.random.IntN(registers))}, electionTimeout).outcome == acknowledged {
				served++
			}
		}
	})
	for _, inject := range []func(*step){
		func(s *step) { leader := s.leader(); s.cut(leader, s.peers(leader), s.verdict()) },
		func(s *step) { s.cut(m, s.members, s.verdict()) },
		func(s *step) { s.stop(syscall.SIGKILL, m) },
	} {
		s.sleep(electionTimeout, 2*electionTimeout)
		func() {
			inner := &step{round: s.round, random: s.random}
			defer inner.undo.run()
			inject(inner)
			s.sleep(2*electionTimeout, 4*electionTimeout)
		}()
		s.awaitWatchers([]*watcher{w}, s.awaitRecovery())
	}
	stop()
	running.Wait()
	if s.note("the replica has served %d reads", served); served == 0 {
		s.violate(recovery, []*member{m}, "the replica has served no read")
	}
	s.leave(m)
}
