package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	probeVariable = "FLEET_PROBE_FILE"
	// Rare enough not to load the host.
	sleepInterval = 10 * time.Millisecond
	syncInterval  = 50 * time.Millisecond
)

// probe is a process that measures the host beside the servers: how long a sync of one block takes on their disk, and how late a
// sleeping thread gets a CPU. In the generator's process, it would measure the generator.
type probe struct {
	command   *exec.Cmd
	requests  io.WriteCloser
	responses *bufio.Reader
}

// hostLatency has the p99 and the maximum of each measurement, in milliseconds.
type hostLatency struct{ sync, scheduler string }

func startProbe(directory string) (*probe, error) {
	command := exec.Command("/proc/self/exe")
	command.Env, command.Stderr = append(os.Environ(), probeVariable+"="+filepath.Join(directory, "probe")), os.Stderr
	requests, err := command.StdinPipe()
	if err != nil {
		return nil, err
	}
	responses, err := command.StdoutPipe()
	if err != nil {
		return nil, err
	}
	return &probe{command, requests, bufio.NewReader(responses)}, command.Start()
}

// take returns the measurements that have ended since the previous call.
func (p *probe) take() (hostLatency, error) {
	_, writeErr := io.WriteString(p.requests, "\n")
	line, readErr := p.responses.ReadString('\n')
	if err := errors.Join(writeErr, readErr); err != nil {
		return hostLatency{"-", "-"}, fmt.Errorf("the probe of the host has ended: %w", err)
	}
	sync, scheduler, _ := strings.Cut(strings.TrimSpace(line), " ")
	return hostLatency{sync, scheduler}, nil
}

func (p *probe) stop() error {
	return errors.Join(p.requests.Close(), p.command.Wait())
}

// serveProbe is the probe's process. It responds to each line of its input, and ends with it.
func serveProbe(path string, input io.Reader, output io.Writer) error {
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	if err := os.Remove(path); err != nil {
		return err
	}
	var mutex sync.Mutex
	var syncs, delays histogram
	var failure error
	repeat := func(into *histogram, measure func() (time.Duration, error)) {
		runtime.LockOSThread()
		for err := error(nil); err == nil; {
			var took time.Duration
			took, err = measure()
			mutex.Lock()
			into.add(max(took, 0))
			failure = errors.Join(failure, err)
			mutex.Unlock()
		}
	}
	block := make([]byte, 4096)
	go repeat(&syncs, func() (time.Duration, error) {
		pause(syncInterval)
		began := clock()
		_, err := file.WriteAt(block, 0)
		err = errors.Join(err, syscall.Fdatasync(int(file.Fd())))
		return clock() - began, err
	})
	go repeat(&delays, func() (time.Duration, error) {
		began := clock()
		pause(sleepInterval)
		return clock() - began - sleepInterval, nil
	})
	for lines := bufio.NewScanner(input); lines.Scan(); {
		mutex.Lock()
		line := fmt.Sprintf("%s/%s %s/%s\n", syncs.quantile(0.99), syncs.quantile(1), delays.quantile(0.99), delays.quantile(1))
		syncs, delays, err = histogram{}, histogram{}, failure
		mutex.Unlock()
		if err != nil {
			return err
		} else if _, err := io.WriteString(output, line); err != nil {
			return err
		}
	}
	return nil
}

// pause sleeps in the kernel. The runtime's own timers are up to a millisecond late.
func pause(duration time.Duration) {
	rest := syscall.NsecToTimespec(int64(duration))
	for errors.Is(syscall.Nanosleep(&rest, &rest), syscall.EINTR) {
	}
}
