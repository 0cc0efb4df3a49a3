package load

import (
	"bytes"
	"fmt"
	"net"
	"sync"
	"syscall"
	"testing"
	"time"

	"tests/launch"
)

// link is a TCP proxy in front of a member's peer port, with a delay in each direction.
type link struct {
	t               *testing.T
	address, target string
	delay           time.Duration

	lock        sync.Mutex
	listener    net.Listener
	connections []*net.TCPConn
}

// linked is a member that the others reach through a link.
type linked struct {
	*member
	link   *link
	scheme string
}

func (m *linked) Peer() (name, url string) { return m.name, m.scheme + m.link.address }

// prepareLinked prepares a cluster with one member per server, and links with this round-trip time.
func prepareLinked(t *testing.T, servers []string, scheme string, roundTrip time.Duration, options ...string) []*linked {
	var all []*linked
	for i, server := range servers {
		m := prepare(t, nil, fmt.Sprint("m", i), options...)
		l := &link{t: t, address: freeAddress(t), target: m.peer, delay: roundTrip / 2}
		l.open()
		t.Cleanup(l.close)
		m.command[0] = server
		m.command = append(m.command, "--initial-advertise-peer-urls="+scheme+l.address, "--listen-peer-urls="+scheme+m.peer,
			"--listen-client-urls="+scheme+m.client, "--advertise-client-urls="+scheme+m.client)
		all = append(all, &linked{m, l, scheme})
	}
	for _, m := range all {
		m.command = append(m.command, launch.InitialCluster(all...))
	}
	return all
}

func (l *link) open() {
	listener, err := net.Listen("tcp", l.address)
	must(l.t, err)
	l.lock.Lock()
	defer l.lock.Unlock()
	l.listener = listener
	go func() {
		for {
			near, err := listener.Accept()
			if err != nil {
				return
			}
			far, err := net.Dial("tcp", l.target)
			if err != nil {
				near.Close()
				continue
			}
			l.lock.Lock()
			l.connections = append(l.connections, near.(*net.TCPConn), far.(*net.TCPConn))
			l.lock.Unlock()
			go l.relay(near, far)
			go l.relay(far, near)
		}
	}()
}

// refuse refuses new connections, as the port of a dead process does.
func (l *link) refuse() {
	l.lock.Lock()
	defer l.lock.Unlock()
	l.listener.Close()
}

// close also resets the established connections.
func (l *link) close() {
	l.refuse()
	l.lock.Lock()
	defer l.lock.Unlock()
	for _, connection := range l.connections {
		_ = connection.SetLinger(0)
		connection.Close()
	}
	l.connections = nil
}

func (l *link) relay(to, from net.Conn) {
	type packet struct {
		sent time.Time
		data []byte
	}
	inFlight := make(chan packet, 1024)
	go func() {
		defer close(inFlight)
		buffer := make([]byte, 64<<10)
		for {
			count, err := from.Read(buffer)
			if err != nil {
				return
			}
			inFlight <- packet{time.Now(), bytes.Clone(buffer[:count])}
		}
	}()
	defer to.Close()
	for p := range inFlight {
		sleepUntil(p.sent.Add(l.delay))
		_, _ = to.Write(p.data)
	}
}

// sleepUntil is more precise than Go's timers, which round up to a millisecond.
func sleepUntil(end time.Time) {
	for left := time.Until(end); left > 0; left = time.Until(end) {
		length := syscall.NsecToTimespec(left.Nanoseconds())
		_ = syscall.Nanosleep(&length, nil)
	}
}
