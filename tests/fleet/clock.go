package main

import (
	"context"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

var epoch = time.Now()

func clock() time.Duration { return time.Since(epoch) }

func sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(duration):
		return nil
	}
}

// everyTick calls tick at each multiple of tickInterval until ctx ends. The runtime's own timers are up to a
// millisecond late, which would count as the server's latency.
func everyTick(ctx context.Context, tick func()) error {
	descriptor, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return err
	}
	timer := os.NewFile(uintptr(descriptor), "timer")
	defer timer.Close()
	first := tickInterval - clock()%tickInterval
	setting := unix.ItimerSpec{Value: unix.NsecToTimespec(int64(first)), Interval: unix.NsecToTimespec(int64(tickInterval))}
	if err := unix.TimerfdSettime(descriptor, 0, &setting, nil); err != nil {
		return err
	}
	raw, err := timer.SyscallConn()
	if err != nil {
		return err
	}
	var expirations [8]byte
	return raw.Read(func(descriptor uintptr) bool {
		if _, errno := transfer(syscall.SYS_READ, descriptor, expirations[:]); errno == 0 {
			tick()
		}
		return ctx.Err() != nil
	})
}
