package load

import (
	"fmt"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/client/v3/concurrency"
)

// TestLocksSurviveRestartBesideSlowClient restarts a single member whose stop a client prolongs to 15 s. Holders of locks
// begin to reconnect at the start of the stop. If they were refused, they would still back off when their leases expire.
func TestLocksSurviveRestartBesideSlowClient(t *testing.T) {
	const holders, ttl = 20, 8
	m := start(t, "--election-timeout=5000", "--heartbeat-interval=500")
	ctx, writer := within(t, 3*time.Minute), m.connect()
	for i := range 12 {
		_, err := writer.Put(ctx, fmt.Sprint("large/", i), strings.Repeat("x", mebibyte))
		must(t, err)
	}
	var sessions []*concurrency.Session
	for i := range holders {
		session, err := concurrency.NewSession(m.connect().Client, concurrency.WithTTL(ttl))
		must(t, err)
		must(t, concurrency.NewMutex(session, fmt.Sprint("lock/", i)).Lock(ctx))
		sessions = append(sessions, session)
		// Spreads their renewals.
		time.Sleep(100 * time.Millisecond)
	}
	slow, err := net.Dial("tcp", m.client)
	must(t, err)
	defer slow.Close()
	const everything = `{"key":"AA==","range_end":"AA=="}`
	_, err = fmt.Fprintf(slow, "POST /v3/kv/range HTTP/1.1\r\nHost: m\r\nContent-Length: %d\r\n\r\n%s", len(everything), everything)
	must(t, err)
	_, err = slow.Read(make([]byte, 1))
	must(t, err)

	began := time.Now()
	m.stop(syscall.SIGTERM)
	stopped := time.Now()
	m.run()
	t.Logf("the stop took %v, and the start %v", stopped.Sub(began), time.Since(stopped))
	time.Sleep((ttl + 3) * time.Second)
	for i, session := range sessions {
		select {
		case <-session.Done():
			t.Errorf("holder %d has lost its lock", i)
		default:
		}
	}
}
