package main

import (
	"slices"
	"syscall"
	"time"

	"tests/launch"
)

// As in systemd/etcd.service. etcd gets the same delay, but its unit restarts it after every status.
const restartDelay = 2 * time.Second

var finalStatuses = []int{2, 64, exitRefused}

// units restarts members as systemd would. A member without a process has been stopped on purpose.
type units struct {
	*history
	// When each exit was noticed.
	exits map[*launch.Process]time.Time
}

func (u *units) supervise() {
	for _, m := range u.everyone {
		if m.Process == nil || !m.HasEnded() {
			continue
		}
		if exit, isKnown := u.exits[m.Process]; !isKnown {
			u.note("%s has ended: %v", m, m.State())
			u.exits[m.Process] = time.Now()
		} else if time.Since(exit) >= restartDelay && !m.isDownForGood() {
			m.start()
		}
	}
}

func (m *member) isDownForGood() bool {
	return m.Process != nil && m.HasEnded() && !m.isUpstream && slices.Contains(finalStatuses, m.State().ExitCode())
}

// halt stops a member until it is started again, like `systemctl stop`.
func (m *member) halt(signal syscall.Signal) {
	m.Stop(signal, 30*time.Second)
	m.Process = nil
}
