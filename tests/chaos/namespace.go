package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"
)

const insideVariable = "CHAOS_INSIDE_NAMESPACES"

// inOwnNamespaces executes this program again in new network and mount namespaces, and calls run there. Runs therefore
// cannot disturb each other or the host, and the kernel removes their links and mounts.
func inOwnNamespaces(ctx context.Context, run func(context.Context) error) error {
	if os.Getenv(insideVariable) != "" {
		// The names of `ip netns` are files in this directory.
		if err := os.MkdirAll("/run/netns", 0o755); err != nil {
			return err
		}
		if err := syscall.Mount("tmpfs", "/run/netns", "tmpfs", 0, ""); err != nil {
			return err
		}
		return run(ctx)
	}
	if os.Getuid() != 0 {
		return errors.New("only root can create network namespaces and disks")
	}
	return namespaced(ctx, os.Args[1:]).Run()
}

// namespaced returns a command that executes this program in new namespaces.
func namespaced(ctx context.Context, arguments []string) *exec.Cmd {
	inside := exec.CommandContext(ctx, "/proc/self/exe", arguments...)
	inside.Env = append(os.Environ(), insideVariable+"=1")
	inside.Stdout, inside.Stderr = os.Stdout, os.Stderr
	inside.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGTERM}
	inside.Cancel = func() error { return inside.Process.Signal(syscall.SIGTERM) }
	return inside
}

func command(program string, arguments ...string) error {
	if output, err := exec.Command(program, arguments...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s %q: %w: %s", program, arguments, err, output)
	}
	return nil
}
