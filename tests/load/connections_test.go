package load

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/metadata"
)

// descriptors returns the number of files and connections the process has open.
func (m *member) descriptors() int {
	entries, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", m.process.Pid))
	return len(entries)
}

// Tens of thousands of connections are opened and dropped at every stage of their use.
func TestConnectionsDropped(t *testing.T) {
	ctx := within(t, 2*time.Minute)
	m := start(t)
	c := m.connect()
	_, err := c.Put(ctx, "key", "value")
	must(t, err)
	before, memory := m.descriptors(), m.memory()
	other := bystand(ctx, c)
	stages := [][]byte{
		nil,
		[]byte("PRI * HTTP"),
		[]byte(http2.ClientPreface),
		[]byte("GET /health HTTP/1.1\r\nHos"),
		{22, 3, 1, 2, 0, 1},
		halfCall(1),
	}
	began := time.Now()
	must(t, parallel(30_000, 100, func(i int) error {
		connection, err := net.Dial("tcp", m.client)
		if err != nil {
			return err
		}
		_, _ = connection.Write(stages[i%len(stages)])
		if i%2 == 0 {
			_ = connection.(*net.TCPConn).SetLinger(0)
		}
		return connection.Close()
	}))
	t.Logf("30,000 connections in %v", time.Since(began).Round(time.Millisecond))
	time.Sleep(2 * time.Second)
	after := m.descriptors()
	t.Logf("descriptors: %d before, %d after; memory %d MiB, %d MiB", before, after, memory, m.memory())
	if after > before+10 {
		t.Error("connections stay open")
	}
	other.report(t, "bystander", 5*time.Second)
	c.checkConnection(t)
}

// halfCall is an HTTP/2 connection that starts calls without finishing them.
func halfCall(calls int) []byte {
	var out, head bytes.Buffer
	out.WriteString(http2.ClientPreface)
	framer := http2.NewFramer(&out, nil)
	_ = framer.WriteSettings()
	encoder := hpack.NewEncoder(&head)
	for i := range calls {
		head.Reset()
		for _, field := range [][2]string{
			{":method", "POST"}, {":scheme", "http"}, {":path", "/etcdserverpb.KV/Put"}, {":authority", "localhost"},
			{"content-type", "application/grpc"}, {"te", "trailers"},
		} {
			_ = encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]})
		}
		id := uint32(2*i + 1)
		_ = framer.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: head.Bytes(), EndHeaders: true})
		_ = framer.WriteData(id, false, []byte{0, 0, 0, 1, 0, 10, 3, 'k', 'e'})
	}
	return out.Bytes()
}

// Connections that send nothing, or an occasional byte, do not affect others on any port.
func TestSlowConnections(t *testing.T) {
	ctx := within(t, time.Minute)
	m := start(t)
	c := m.connect()
	other := bystand(ctx, c)
	for _, address := range []string{m.client, m.peer, m.metrics} {
		for range 1000 {
			slow, err := net.Dial("tcp", address)
			must(t, err)
			defer slow.Close()
			go func() {
				head := "GET /health HTTP/1.1\r\nHost: localhost\r\nX-Slow: " + strings.Repeat("x", 1000)
				for i := 0; ctx.Err() == nil && i < len(head); i++ {
					if _, err := slow.Write([]byte{head[i]}); err != nil {
						return
					}
					time.Sleep(50 * time.Millisecond)
				}
			}()
		}
	}
	for range 5 {
		time.Sleep(time.Second)
		for _, page := range [][2]string{{m.client, "/health"}, {m.metrics, "/health"}, {m.peer, "/version"}} {
			if _, err := m.probe(page[0], page[1]); err != nil {
				t.Error(err)
			}
		}
	}
	t.Logf("%d MiB", m.memory())
	other.report(t, "bystander", 5*time.Second)
	c.checkConnection(t)
}

// 10,000 calls are started on one connection and never finished.
func TestHalfSentCalls(t *testing.T) {
	ctx := within(t, time.Minute)
	m := start(t)
	c := m.connect()
	before := m.memory()
	half, err := net.Dial("tcp", m.client)
	must(t, err)
	defer half.Close()
	go func() {
		buffer := make([]byte, 4096)
		for {
			if _, err := half.Read(buffer); err != nil {
				return
			}
		}
	}()
	other := bystand(ctx, c)
	_, err = half.Write(halfCall(10_000))
	must(t, err)
	time.Sleep(5 * time.Second)
	t.Logf("%d MiB, before %d MiB", m.memory(), before)
	other.report(t, "bystander", 5*time.Second)
}

// Hundreds of TLS handshakes hang; others succeed.
func TestHandshakesThatHang(t *testing.T) {
	ctx := within(t, time.Minute)
	m := start(t, "--auto-tls")
	address := m.listenSecurely()
	for i := range 1000 {
		hung, err := net.Dial("tcp", address)
		must(t, err)
		defer hung.Close()
		_, _ = hung.Write([]byte{22, 3, 1, 2, 0, 1, 0, 1}[:i%9])
	}
	var took durations
	for range 20 {
		began := time.Now()
		c, err := clientv3.New(clientv3.Config{Endpoints: []string{"https://" + address}, TLS: &tls.Config{InsecureSkipVerify: true}})
		must(t, err)
		patient, done := context.WithTimeout(ctx, 5*time.Second)
		_, err = c.Put(patient, "key", "value")
		done()
		c.Close()
		must(t, err)
		took.add(time.Since(began))
	}
	t.Logf("connecting and putting: %v", &took)
}

// A hundred TLS clients at a time connect, put a key and disconnect. Others do not wait for their handshakes.
func TestHandshakesAtOnce(t *testing.T) {
	ctx := within(t, time.Minute)
	m := start(t, "--auto-tls")
	secure := m.listenSecurely()
	other := bystand(ctx, m.connect())
	began := time.Now()
	must(t, parallel(2000, 100, func(i int) error {
		connection, err := tls.Dial("tcp", secure, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
		if err != nil {
			return err
		}
		return connection.Close()
	}))
	t.Logf("2000 handshakes in %v", time.Since(began).Round(time.Millisecond))
	other.report(t, "bystander", 5*time.Second)
}

// listenSecurely restarts the member with an additional TLS address for clients.
func (m *member) listenSecurely() string {
	address := freeAddress(m.t)
	for i, argument := range m.command {
		if strings.HasPrefix(argument, "--listen-client-urls=") {
			m.command[i] += ",https://" + address
		}
	}
	m.stop(syscall.SIGTERM)
	m.run()
	return address
}

// Calls with excessively large headers only affect themselves.
func TestHugeHeaders(t *testing.T) {
	ctx := within(t, time.Minute)
	m := start(t)
	c := m.connect()
	events := c.Watch(ctx, "key")
	refused := map[string]int{}
	for size := 1 << 10; size <= 1<<20; size *= 2 {
		_, err := c.Put(metadata.AppendToOutgoingContext(ctx, "x-large", strings.Repeat("x", size)), "key", "value")
		if err != nil {
			refused[err.Error()]++
			t.Logf("%d bytes: %v", size, err)
			continue
		}
		if heard := <-events; len(heard.Events) != 1 {
			t.Errorf("heard %v, %v", heard, heard.Err())
		}
	}
	must(t, parallel(1500, 10, func(int) error {
		_, _ = c.Get(metadata.AppendToOutgoingContext(ctx, "x-large", strings.Repeat("x", 100<<10)), "key")
		return nil
	}))
	_, err := c.Put(ctx, "key", "value")
	must(t, err)
	c.checkConnection(t)
}
