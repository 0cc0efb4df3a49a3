package main

import (
	"bufio"
	"context"
	"debug/buildinfo"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// The TTLs of etcdctl's leases. That of elect cannot be changed.
const etcdctlLockSeconds, electSeconds = 8, 60

func etcdctl() string { return filepath.Join(filepath.Dir(*server), "etcdctl") }

// isUpstream tells etcd's programs from ours by their language.
func isUpstream(program string) bool {
	_, err := buildinfo.ReadFile(program)
	return err == nil
}

// useEtcdctl competes with the clients of the Lock service, or with other etcdctl processes in an election.
func (c *client) useEtcdctl() {
	// Starting a process is expensive.
	for ; c.pace(); sleep(c.load, time.Second) {
		arguments := []string{"lock", fmt.Sprint("--ttl=", etcdctlLockSeconds), queuePrefix + services[0].name}
		if c.random.IntN(2) == 0 {
			// The name changes, because a key that a killed process leaves would outlast the round.
			arguments = []string{"elect", fmt.Sprint(queuePrefix, "elect-", int(c.now()/(20*time.Second))), ""}
		}
		c.runEtcdctl(false, time.Duration(c.random.Int64N(int64(3*time.Second))), arguments...)
	}
}

// holdWithEtcdctl runs a command under a lock of its own, through several faults.
func (c *client) holdWithEtcdctl() {
	const script = `echo "$ETCD_LOCK_KEY $ETCD_LOCK_REV"; exec sleep 300`
	for n := 0; c.pace(); n++ {
		c.runEtcdctl(true, time.Duration(20+c.random.IntN(20))*time.Second,
			"lock", fmt.Sprint("--ttl=", etcdctlLockSeconds), fmt.Sprint(queuePrefix, "own-", c.id, "-", n), "--", "sh", "-c", script)
		sleep(c.load, time.Second)
	}
}

// runEtcdctl waits up to 10 s for the key to be printed, and ends the process after the given time.
func (c *client) runEtcdctl(hasCommand bool, length time.Duration, arguments ...string) {
	var endpoints []string
	for _, i := range c.random.Perm(len(c.members)) {
		endpoints = append(endpoints, c.members[i].address+":2379")
	}
	options := []string{"--endpoints=" + strings.Join(endpoints, ","), "--write-out=json"}
	if c.hasAuth {
		options = append(options, "--user="+rootUser+":"+rootPassword)
	}
	// Not derived from the load, whose end must not release the lock before that is recorded.
	ctx, terminate := context.WithCancel(context.Background())
	defer terminate()
	process := exec.CommandContext(ctx, etcdctl(), append(options, arguments...)...)
	process.Env, process.Stderr, process.WaitDelay = []string{"PATH=" + os.Getenv("PATH")}, c.etcdctlLog, requestTimeout()
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	process.Cancel = func() error { return syscall.Kill(-process.Process.Pid, syscall.SIGTERM) }
	output, err := process.StdoutPipe()
	if err == nil {
		err = process.Start()
	}
	if err != nil {
		c.violate(harness, nil, "cannot run etcdctl: %v", err)
		return
	}
	defer func() { terminate(); _ = process.Wait() }()
	_ = output.(*os.File).SetReadDeadline(time.Now().Add(10 * time.Second))
	line, err := bufio.NewReader(output).ReadBytes('\n')
	if err != nil {
		return
	}
	h := hold{acquired: c.now(), hasCommand: hasCommand}
	if hasCommand {
		_, err = fmt.Sscan(string(line), &h.key, &h.revision)
	} else {
		h.key, h.revision, err = parsePrinted(line)
	}
	if err != nil {
		c.violate(harness, nil, "etcdctl has printed %q: %v", line, err)
	} else if h.key != "" {
		// Its output ends when it has lost the lock, and exits.
		holding, end := context.WithCancel(c.load)
		defer end()
		_ = output.(*os.File).SetReadDeadline(time.Time{})
		go func() { _, _ = io.Copy(io.Discard, output); end() }()
		sleep(holding, length)
		h.hasGivenUp = holding.Err() != nil && c.load.Err() == nil
		c.recordHold(h)
	}
}

// parsePrinted returns no key if its lease has ended meanwhile.
func parsePrinted(line []byte) (key string, revision int64, err error) {
	var printed struct {
		Kvs []struct {
			Key            []byte
			CreateRevision int64 `json:"create_revision"`
		}
	}
	if err = json.Unmarshal(line, &printed); err != nil || len(printed.Kvs) == 0 {
		return "", 0, err
	}
	return string(printed.Kvs[0].Key), printed.Kvs[0].CreateRevision, nil
}
