package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

var allKeys = []byte{0}

// watcher follows all keys at one member, so it must receive every revision. It resumes only if its stream breaks.
type watcher struct {
	*history
	member *member
	last   atomic.Int64
}

func newWatcher(h *history, m *member) *watcher {
	w := &watcher{history: h, member: m}
	// The revision of an empty store.
	w.last.Store(1)
	return w
}

func (r *round) startWatchers(ctx context.Context, running *sync.WaitGroup) {
	for _, m := range r.members {
		w := newWatcher(r.history, m)
		r.watchers = append(r.watchers, w)
		running.Go(func() { w.run(ctx) })
	}
}

func (w *watcher) run(ctx context.Context) {
	for ; ctx.Err() == nil; sleep(ctx, 100*time.Millisecond) {
		w.follow(ctx)
	}
}

// awaitWatchers follows awaitRecovery, so a silent watch is the fault of its own member, which is known to apply writes.
func (r *round) awaitWatchers(watchers []*watcher, revision int64) {
	for _, w := range watchers {
		r.await(watchLiveness, []*member{w.member}, "the watch at "+w.member.String(), func(ctx context.Context) error {
			if last := w.last.Load(); last < revision {
				r.restartExited()
				return fmt.Errorf("it is at revision %d of %d", last, revision)
			}
			return nil
		})
	}
}

func (w *watcher) follow(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := w.member.watches.Watch(ctx)
	create := &pb.WatchCreateRequest{Key: allKeys, RangeEnd: allKeys, StartRevision: w.last.Load() + 1}
	if err != nil || stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) != nil {
		return
	}
	for {
		reply, err := stream.Recv()
		if err != nil {
			return
		}
		if reply.Canceled && reply.Created && asksForLogin(reply.CancelReason) {
			return
		}
		if reply.Canceled {
			w.violate(watchCompleteness, []*member{w.member}, "%s canceled a watch: %v", w.member, reply)
			return
		}
		var changes []change
		for i, event := range reply.Events {
			changes = append(changes, changeOf(event.Kv, event.Type == mvccpb.DELETE))
			if i+1 == len(reply.Events) || reply.Events[i+1].Kv.ModRevision != event.Kv.ModRevision {
				w.receive(commit{changes, w.member, reply.Header.GetRaftTerm(), w.now()})
				changes = nil
			}
		}
	}
}

func (w *watcher) receive(c commit) {
	revision := c.changes[0].revision
	w.lock.Lock()
	first, isKnown := w.commits[revision]
	if !isKnown {
		w.commits[revision] = c
	}
	w.lock.Unlock()
	if last := w.last.Swap(revision); revision != last+1 {
		w.violate(watchCompleteness, []*member{w.member}, "%s sent revision %d after %d", w.member, revision, last)
	}
	if isKnown && !slices.Equal(first.changes, c.changes) {
		w.violate(watchCompleteness, nil, "%s sent %v, but %s sent %v", w.member, c.changes, first.member, first.changes)
	}
}
