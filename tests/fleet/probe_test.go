package main

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"
)

func TestMain(m *testing.M) {
	if os.Getenv(probeVariable) != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

func TestTheProbeSeesAStallOfTheHost(t *testing.T) {
	p, err := startProbe(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	// It can be stopped between two measurements, so this repeats.
	for deadline := time.Now().Add(hangMax); ; {
		for _, signal := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGCONT} {
			if err := p.command.Process.Signal(signal); err != nil {
				t.Fatal(err)
			}
			time.Sleep(200 * time.Millisecond)
		}
		host, err := p.take()
		if err != nil || time.Now().After(deadline) {
			t.Fatal(host, err)
		}
		var p99, longest float64
		if _, err := fmt.Sscanf(host.scheduler, "%f/%f", &p99, &longest); err == nil && longest > 100 && !strings.Contains(host.sync, "-") {
			break
		}
	}
	if err := p.stop(); err != nil {
		t.Fatal(err)
	}
}
