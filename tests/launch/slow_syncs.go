package launch

import (
	"fmt"
	"runtime"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// SlowSyncs delays each fsync and fdatasync of the processes that are started through it. It uses seccomp notifications
// (seccomp_unotify(2)), which work for Go programs too and cost other calls nothing. It lasts as long as this process.
type SlowSyncs struct {
	calls chan func()
	delay atomic.Int64
}

// NewSlowSyncs begins without a delay.
func NewSlowSyncs() (*SlowSyncs, error) {
	s := &SlowSyncs{calls: make(chan func())}
	go func() {
		// Never unlocked, so no other goroutine runs with the filter.
		runtime.LockOSThread()
		for call := range s.calls {
			call()
		}
	}()
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // The number of the system call.
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FSYNC, Jt: 1},
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FDATASYNC, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
	}
	var listener uintptr
	var errno unix.Errno
	s.Run(func() {
		_ = unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
		listener, _, errno = unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
			unix.SECCOMP_FILTER_FLAG_NEW_LISTENER|unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV,
			uintptr(unsafe.Pointer(&unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]})))
	})
	if errno != 0 {
		close(s.calls)
		return nil, fmt.Errorf("cannot delay syncs, which needs Linux 5.19 or newer: seccomp: %w", errno)
	}
	go s.serve(listener)
	return s, nil
}

// Run calls a function on the thread whose child processes are affected. Nil calls it on the caller's thread.
func (s *SlowSyncs) Run(call func()) {
	if s == nil {
		call()
		return
	}
	done := make(chan struct{})
	s.calls <- func() { call(); close(done) }
	<-done
}

// SetDelay affects the syncs that begin from now on.
func (s *SlowSyncs) SetDelay(delay time.Duration) { s.delay.Store(int64(delay)) }

func (s *SlowSyncs) serve(listener uintptr) {
	for {
		var request struct {
			id uint64
			_  [72]byte
		}
		// Fails after a signal, or if the process has been killed meanwhile.
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&request))); errno != 0 {
			continue
		}
		time.AfterFunc(time.Duration(s.delay.Load()), func() {
			response := struct {
				id    uint64
				_     [12]byte
				flags uint32
			}{id: request.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			// A lost response would block the sync for good.
			for errno := unix.EINTR; errno == unix.EINTR; {
				_, _, errno = unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&response)))
			}
		})
	}
}
