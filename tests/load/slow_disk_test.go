package load

import (
	"runtime"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// withSlowSyncs returns a function that runs its argument on a thread whose child processes take longer for each fsync and
// fdatasync. It uses seccomp notifications (seccomp_unotify(2)), which work for Go programs too and cost other calls nothing.
func withSlowSyncs(t *testing.T, delay time.Duration) (run func(func())) {
	const concurrentSyncs = 12
	calls, done := make(chan func()), make(chan struct{})
	go func() {
		// Never unlocked, so the thread and its filter end with this goroutine.
		runtime.LockOSThread()
		for call := range calls {
			call()
			done <- struct{}{}
		}
	}()
	t.Cleanup(func() { close(calls) })
	run = func(call func()) {
		calls <- call
		<-done
	}
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // The number of the system call.
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FSYNC, Jt: 1},
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FDATASYNC, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
	}
	var (
		listener uintptr
		errno    unix.Errno
	)
	run(func() {
		_ = unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
		listener, _, errno = unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
			unix.SECCOMP_FILTER_FLAG_NEW_LISTENER|unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV,
			uintptr(unsafe.Pointer(&unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]})))
	})
	if errno != 0 {
		t.Fatalf("cannot delay syncs, which needs Linux 5.19 or newer: seccomp: %v", errno)
	}
	for range concurrentSyncs {
		go func() {
			for t.Context().Err() == nil || !hasHungUp(listener) {
				delaySync(listener, delay)
			}
		}()
	}
	return run
}

func hasHungUp(listener uintptr) bool {
	polled := []unix.PollFd{{Fd: int32(listener)}}
	_, err := unix.Poll(polled, 0)
	return err == nil && polled[0].Revents&unix.POLLHUP != 0
}

// delaySync waits for a sync and lets it continue after the delay.
func delaySync(listener uintptr, delay time.Duration) {
	var request struct {
		id uint64
		_  [72]byte
	}
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&request))); errno != 0 {
		return
	}
	sleepUntil(time.Now().Add(delay))
	response := struct {
		id    uint64
		_     [12]byte
		flags uint32
	}{id: request.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
	_, _, _ = unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&response)))
}
