package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"

	"golang.org/x/sys/unix"
)

const insideVariable = "FLEET_INSIDE_NAMESPACE"

// errReported means that the reason has been printed.
var errReported = errors.New("failed")

// inOwnNetwork executes this program again in a new network namespace, and calls run there. Members can therefore have
// fixed ports, which kept data needs.
func inOwnNetwork(ctx context.Context, run func(context.Context) error) error {
	if os.Getenv(insideVariable) != "" {
		if err := raiseLoopback(); err != nil {
			return fmt.Errorf("cannot bring up the loopback interface: %w", err)
		}
		return run(ctx)
	}
	inside := exec.CommandContext(ctx, "/proc/self/exe", os.Args[1:]...)
	inside.Env = append(os.Environ(), insideVariable+"=1")
	inside.Stdout, inside.Stderr = os.Stdout, os.Stderr
	inside.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGTERM}
	inside.Cancel = func() error { return inside.Process.Signal(syscall.SIGTERM) }
	if err := inside.Start(); err != nil {
		return fmt.Errorf("cannot create a network namespace; run as root, or under `unshare --map-root-user`: %w", err)
	}
	if err := inside.Wait(); inside.ProcessState.ExitCode() != 1 {
		return err
	}
	return errReported
}

func raiseLoopback() error {
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(socket)
	request, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	request.SetUint16(unix.IFF_UP | unix.IFF_LOOPBACK | unix.IFF_RUNNING)
	return unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, request)
}
