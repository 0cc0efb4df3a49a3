package main

import (
	"net"
	"net/http"
	"os"
	"runtime"

	"golang.org/x/sys/unix"
)

// serveAtPeerURL runs a web server in the place of a stopped member, until the end of the step.
func (s *step) serveAtPeerURL(m *member, handler http.HandlerFunc) {
	server := &http.Server{Handler: handler}
	listener := m.listen(m.address + ":2380")
	go func() { _ = server.Serve(listener) }()
	s.undo.add(func() { _ = server.Close() })
}

// listen opens a socket in the member's network namespace.
func (m *member) listen(address string) (listener net.Listener) {
	namespace := checked(os.Open("/run/netns/" + m.name))
	defer namespace.Close()
	result := make(chan error)
	go func() {
		runtime.LockOSThread()
		result <- try(func() {
			own := checked(os.Open("/proc/thread-self/ns/net"))
			defer own.Close()
			must(unix.Setns(int(namespace.Fd()), unix.CLONE_NEWNET))
			var err error
			listener, err = net.Listen("tcp", address)
			must(unix.Setns(int(own.Fd()), unix.CLONE_NEWNET))
			// If the thread ended, the members that it has started would be killed.
			runtime.UnlockOSThread()
			must(err)
		})
	}()
	must(<-result)
	return listener
}
