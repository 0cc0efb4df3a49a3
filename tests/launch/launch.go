// Package launch runs the members of the Go tests, and the servers beside them.
package launch

import (
	"context"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

// Flags returns the flags that give a member its name, its data directory and its URLs.
func Flags(name, data, clientURL, peerURL string) []string {
	return []string{
		"--name=" + name, "--data-dir=" + data, "--listen-client-urls=" + clientURL, "--advertise-client-urls=" + clientURL,
		"--listen-peer-urls=" + peerURL, "--initial-advertise-peer-urls=" + peerURL,
	}
}

// InitialCluster returns the flag that lists these members.
func InitialCluster[M interface{ Peer() (name, url string) }](members ...M) string {
	var entries []string
	for _, m := range members {
		name, url := m.Peer()
		entries = append(entries, name+"="+url)
	}
	return "--initial-cluster=" + strings.Join(entries, ",")
}

// Process is one run of a program. Nil counts as a process that has ended.
type Process struct {
	Pid int
	// Done when the process has ended.
	Alive   context.Context
	command *exec.Cmd
}

// Start runs a command. Its output is appended to the log, if one is named, so a restart keeps that of earlier runs.
// The process inherits the seccomp filter of the calling thread, and is killed when that thread ends.
func Start(command *exec.Cmd, log string) (*Process, error) {
	if log != "" {
		file, err := os.OpenFile(log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
		if err != nil {
			return nil, err
		}
		defer file.Close()
		command.Stdout, command.Stderr = file, file
	}
	// Its own process group keeps a terminal's Ctrl-C away from it.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := command.Start(); err != nil {
		return nil, err
	}
	alive, end := context.WithCancel(context.Background())
	go func() {
		_ = command.Wait()
		end()
	}()
	return &Process{command.Process.Pid, alive, command}, nil
}

// State returns how the process has ended. Do not call it earlier.
func (p *Process) State() *os.ProcessState { return p.command.ProcessState }

func (p *Process) HasEnded() bool { return p == nil || p.Alive.Err() != nil }

// Signal reports whether the process was there to receive the signal.
func (p *Process) Signal(signal syscall.Signal) bool {
	return p != nil && p.command.Process.Signal(signal) == nil
}

func (p *Process) EndsWithin(limit time.Duration) bool {
	if p != nil {
		select {
		case <-p.Alive.Done():
		case <-time.After(limit):
		}
	}
	return p.HasEnded()
}

// Stop sends a signal, and reports whether the process ends within the limit. If not, it kills it and waits as long again.
func (p *Process) Stop(signal syscall.Signal, limit time.Duration) bool {
	p.Signal(signal)
	if p.EndsWithin(limit) {
		return true
	}
	p.Signal(syscall.SIGKILL)
	p.EndsWithin(limit)
	return false
}

// Await repeats a probe until it succeeds. It returns the last error if the process ends or the limit passes first.
func (p *Process) Await(limit time.Duration, probe func() error) error {
	for deadline := time.Now().Add(limit); ; time.Sleep(20 * time.Millisecond) {
		if err := probe(); err == nil || p.HasEnded() || time.Now().After(deadline) {
			return err
		}
	}
}
