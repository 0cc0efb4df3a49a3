package main

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	// The smallest that the server accepts.
	smallBudget = 16 << 20
	// Together they want several times that.
	pausedConnections, bulkValues, bulkBytes = 8, 8, 400 << 10
)

// pausable is a connection of a process that can be paused: it then neither reads nor sends.
type pausable struct {
	net.Conn
	isPaused *atomic.Bool
}

func (p pausable) wait() {
	for p.isPaused.Load() {
		time.Sleep(10 * time.Millisecond)
	}
}

func (p pausable) Read(buffer []byte) (int, error)  { p.wait(); return p.Conn.Read(buffer) }
func (p pausable) Write(buffer []byte) (int, error) { p.wait(); return p.Conn.Write(buffer) }

// pauseClients pauses clients of a member while they watch and list. The others on the same host must still be served, and the
// paused watchers must catch up afterwards.
func (s *step) pauseClients(m *member) {
	var isPaused atomic.Bool
	var running sync.WaitGroup
	ctx, cancel := context.WithCancel(s.ctx)
	defer func() { isPaused.Store(false); cancel(); running.Wait() }()
	bulk := &pb.RangeRequest{Key: []byte("bulk/"), RangeEnd: []byte("bulk0")}
	write := func() {
		for i := range bulkValues {
			s.await(recovery, nil, "a large put at "+m.String(), func(ctx context.Context) error {
				value := fmt.Sprint(s.now(), strings.Repeat("v", bulkBytes))
				_, err := m.kv.Put(ctx, &pb.PutRequest{Key: fmt.Append(nil, "bulk/", i), Value: []byte(value)})
				return err
			})
		}
	}
	write()
	start := s.awaitRecovery()
	var paused []*watcher
	for range pausedConnections {
		own := &member{name: m.name, isOther: m.isOther}
		own.connection = s.dial(m, grpc.WithInitialWindowSize(64<<10),
			grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
				return pausable{conn, &isPaused}, err
			}))
		defer own.Close()
		w := newWatcher(s.history, own)
		w.last.Store(start)
		paused = append(paused, w)
		running.Go(func() { w.run(ctx) })
		for range 2 {
			running.Go(func() {
				for ; ctx.Err() == nil; sleep(ctx, 20*time.Millisecond) {
					_, _ = own.kv.Range(ctx, bulk)
				}
			})
		}
	}
	s.sleep(200*time.Millisecond, 500*time.Millisecond)
	s.note("pause clients of %s", m.name)
	isPaused.Store(true)
	write()
	s.await(recovery, []*member{m}, "a list beside paused clients at "+m.String(), func(ctx context.Context) error {
		_, err := m.kv.Range(ctx, bulk)
		return err
	})
	s.await(recovery, nil, "a deletion at "+m.String(), func(ctx context.Context) error {
		_, err := m.kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: bulk.Key, RangeEnd: bulk.RangeEnd})
		return err
	})
	end := s.awaitRecovery()
	s.awaitWatchers(s.watchers, end)
	s.note("resume the clients of %s", m.name)
	isPaused.Store(false)
	s.awaitWatchers(paused, end)
}
