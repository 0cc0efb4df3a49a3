package main

import (
	"fmt"
	"slices"
	"syscall"
	"time"
)

// fault is injected into a healthy cluster. After a random time, its step undoes what is registered in step.undo.
type fault struct {
	name       string
	membersMin int
	inject     func(s *step)
}

var faults = slices.Concat([]fault{
	{"drop", 2, func(s *step) { m := s.victim(); s.cut(m, s.peers(m), drop) }},
	{"reject", 2, func(s *step) { m := s.victim(); s.cut(m, s.peers(m), reject) }},
	{"drop-incoming", 2, func(s *step) { m := s.victim(); s.filter(m, from(s.peers(m), drop)) }},
	{"drop-outgoing", 2, func(s *step) {
		// At the recipients, because the sender's kernel would notice.
		m := s.victim()
		for _, peer := range s.peers(m) {
			s.filter(peer, from([]*member{m}, drop))
		}
	}},
	{"partial", 3, func(s *step) {
		m := s.victim()
		s.cut(m, s.peers(m)[:1+s.random.IntN(s.size-2)], s.verdict())
	}},
	{"split", 4, func(s *step) {
		m, verdict := s.victim(), s.verdict()
		peers := s.peers(m)
		s.cut(m, peers[1:], verdict)
		s.cut(peers[0], peers[1:], verdict)
	}},
	{"long-drop", 3, func(s *step) {
		// A minority, for longer than the TTL of etcdctl's locks.
		m := s.victim()
		members := append([]*member{m}, s.peers(m)...)
		for _, m := range members[:(s.size-1)/2] {
			s.cut(m, members[(s.size-1)/2:], drop)
		}
		sleep(s.ctx, etcdctlLockSeconds*time.Second+2*electionTimeout)
	}},
	{"block-peer-port", 2, func(s *step) {
		m := s.victim()
		s.filter(m, from(s.peers(m), "tcp dport 2380 "+s.verdict()))
	}},
	{"block-dialing", 2, func(s *step) {
		m := s.victim()
		s.filter(m, to(s.peers(m), "tcp dport 2380 "+s.verdict()))
	}},
	{"packet-loss", 2, func(s *step) {
		for _, m := range s.members {
			s.filter(m, from(s.peers(m), "numgen random mod 100 < 15 drop"))
		}
	}},
	{"pause", 1, func(s *step) { s.pause(s.victim()) }},
	{"pause-and-drop", 2, func(s *step) {
		// It wakes up alone, and may still believe that it leads.
		m := s.victim()
		s.cut(m, s.peers(m), drop)
		s.pause(m)
		s.sleep(electionTimeout, 5*electionTimeout)
		s.note("resume %s", m.name)
		m.Signal(syscall.SIGCONT)
	}},
	{"pause-clients", 1, func(s *step) { s.pauseClients(s.anyone()) }},
	{"kill", 1, func(s *step) { s.stop(syscall.SIGKILL, s.victim()) }},
	{"kill-all", 2, func(s *step) { s.stop(syscall.SIGKILL, s.members...) }},
	{"drop-and-kill", 3, func(s *step) {
		m := s.victim()
		peers := s.peers(m)
		s.cut(m, peers, drop)
		s.sleep(0, 3*electionTimeout)
		s.stop(syscall.SIGKILL, peers[0])
	}},
	{"terminate", 1, func(s *step) {
		m := s.victim()
		s.undo.add(s.expectIntact(m))
		s.terminate(m)
		s.undo.add(m.start)
	}},
	{"transfers", 2, func(s *step) {
		for range 5 {
			s.transfer(s.anyone())
			s.sleep(0, 300*time.Millisecond)
		}
	}},
	{"transfer-to-isolated", 3, func(s *step) {
		m := s.peers(s.leader())[0]
		s.cut(m, s.peers(m), s.verdict())
		s.transfer(m)
	}},
	{"replace-member", 2, func(s *step) {
		m := s.victim()
		s.leave(m)
		s.join(m)
	}},
	{"extra-member", 1, func(s *step) {
		s.withoutWitness(func() {
			s.join(s.spare)
			if s.random.IntN(2) == 0 {
				s.transfer(s.spare)
			}
			s.sleep(0, 2*time.Second)
			s.leave(s.spare)
		})
	}},
	{"read-replica", 3, func(s *step) {
		if s.isSkipped = isUpstream(*server); !s.isSkipped {
			s.readReplica()
		}
	}},
	{"freeze-disk", 1, func(s *step) { s.freezeDisk(s.victim()) }},
	{"fill-disk", 1, func(s *step) { s.fillDisk(s.victim()) }},
	{"fill-all-disks", 1, (*step).fillAllDisks},
	{"lease-crowd", 2, (*step).leaseCrowd},
	{"reuse-lease", 1, (*step).reuseLease},
}, callFaults, lagFaults, damageFaults)

// selectFaults returns the faults with these names, or all if there are none.
func selectFaults(names []string) (selected []fault, err error) {
	if len(names) == 0 {
		return faults, nil
	}
	for _, name := range names {
		i := slices.IndexFunc(faults, func(f fault) bool { return f.name == name })
		if i < 0 {
			var known []string
			for _, f := range faults {
				known = append(known, f.name)
			}
			return nil, fmt.Errorf("there is no fault %q; choose from %v", name, known)
		}
		selected = append(selected, faults[i])
	}
	return selected, nil
}
