package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// The time that etcd takes to fragment a response is quadratic in the number of events.
const fragmentedEventsMax = 4096

// watchers are the same watchers on several servers. Each must get the same events in the same order, however they are
// grouped into responses.
type watchers struct {
	run *run
	// The reference's comes first.
	streams []*watchStream
	active  []int64
}

type watchStream struct {
	server    *server
	stream    pb.Watch_WatchClient
	close     context.CancelFunc
	responses chan *pb.WatchResponse
	// Why responses was closed.
	err error
	// Events and control responses by watch ID, since the last comparison.
	seen map[int64][]proto.Message
}

func createRequest(watch *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: watch}}
}

func (r *run) openWatchers(members ...*server) *watchers {
	r.sync()
	w := &watchers{run: r}
	for _, s := range append([]*server{r.reference}, members...) {
		w.streams = append(w.streams, openWatchStream(s))
	}
	// etcd ignores progress requests on a stream without watchers.
	w.create(&pb.WatchCreateRequest{Key: unusedKey})
	w.active = nil
	return w
}

func openWatchStream(server *server) *watchStream {
	ctx, cancel := context.WithCancel(server.contextOf(root))
	s := &watchStream{server: server, close: cancel, responses: make(chan *pb.WatchResponse, 4096), seen: map[int64][]proto.Message{}}
	s.stream, s.err = pb.NewWatchClient(server.connection).Watch(ctx)
	must(s.err)
	go func() {
		defer close(s.responses)
		for {
			var response *pb.WatchResponse
			if response, s.err = s.stream.Recv(); s.err != nil {
				return
			}
			select {
			case s.responses <- response:
			case <-ctx.Done():
			}
		}
	}()
	return s
}

// readUntil records responses up to the wanted one. It returns nil if none arrives for the given time.
func (s *watchStream) readUntil(quiet time.Duration, isWanted func(*pb.WatchResponse) bool) *pb.WatchResponse {
	for {
		select {
		case <-time.After(quiet):
			return nil
		case response, isOpen := <-s.responses:
			if !isOpen {
				fail("the watch stream of %v ended: %v", s.server, s.err)
			}
			id := response.WatchId
			if response.Created || response.Canceled || response.CompactRevision != 0 {
				s.seen[id] = append(s.seen[id], normalize(nil, result{messages: []proto.Message{response}}).messages...)
			}
			for _, event := range response.Events {
				s.seen[id] = append(s.seen[id], event)
			}
			if isWanted(response) {
				return response
			}
		}
	}
}

// catchUp reads up to a progress notification. It repeats the request, which etcd drops while a watcher is behind.
func (s *watchStream) catchUp(revision int64) {
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
	for end := time.Now().Add(hangMax); time.Now().Before(end); {
		must(s.stream.Send(request))
		if s.readUntil(2*pollInterval, func(response *pb.WatchResponse) bool {
			return response.WatchId == -1 && !response.Created && response.Header.GetRevision() >= revision
		}) != nil {
			return
		}
	}
	fail("the watchers of %v do not reach revision %d", s.server, revision)
}

// control sends a request on all streams, and returns the reference's response, if one is due.
func (w *watchers) control(request *pb.WatchRequest, hasResponse bool) (response *pb.WatchResponse) {
	w.run.sync()
	w.run.remember(root, request, nil)
	for _, s := range slices.Backward(w.streams) {
		must(s.stream.Send(request))
		if hasResponse {
			if response = s.readUntil(hangMax, func(r *pb.WatchResponse) bool { return r.Created || r.Canceled }); response == nil {
				fail("%v does not respond to %v", s.server, request)
			}
		}
	}
	return response
}

func (w *watchers) create(watch *pb.WatchCreateRequest) {
	if watch.StartRevision > 0 && int(w.run.revision-watch.StartRevision)*w.run.txnOpsMax > fragmentedEventsMax {
		watch.Fragment = false
	}
	if !w.control(createRequest(watch), true).Canceled {
		w.active = append(w.active, watch.WatchId)
	}
}

// cancel cancels a random watcher, which may not exist.
func (w *watchers) cancel() {
	// etcd drops the unsent events of a cancelled watcher.
	w.compare()
	id := pick(w.run.Rand, append([]int64{w.run.between(1, watchIDs)}, w.active...)...)
	request := &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}
	w.control(&pb.WatchRequest{RequestUnion: request}, slices.Contains(w.active, id))
	w.active = slices.DeleteFunc(w.active, func(other int64) bool { return other == id })
}

func (w *watchers) compare() {
	w.run.sync()
	want := w.streams[0]
	want.catchUp(w.run.revision)
	for _, got := range w.streams[1:] {
		got.catchUp(w.run.revision)
		// A late response to a repeated progress request may have ended the reading too early.
		for end := time.Now().Add(waitMax / 10); want.count() != got.count() && time.Now().Before(end); time.Sleep(pollInterval) {
			want.catchUp(w.run.revision)
			got.catchUp(w.run.revision)
		}
		ids := slices.AppendSeq(slices.Collect(maps.Keys(want.seen)), maps.Keys(got.seen))
		slices.Sort(ids)
		for _, id := range slices.Compact(ids) {
			a, b := want.seen[id], got.seen[id]
			for len(a) > 0 && len(b) > 0 && proto.Equal(a[0], b[0]) {
				a, b = a[1:], b[1:]
			}
			if len(a)+len(b) > 0 {
				what := fmt.Sprintf("watcher %d, which got %d of %d messages,", id, len(got.seen[id]), len(want.seen[id]))
				w.run.failWithDifference(what, got.server, fmt.Sprint(a[:min(len(a), 1)]), fmt.Sprint(b[:min(len(b), 1)]))
			}
		}
	}
	w.run.reached[checkedEvents] += want.count()
	for _, s := range w.streams {
		clear(s.seen)
	}
}

func (s *watchStream) count() (count int) {
	for _, messages := range s.seen {
		count += len(messages)
	}
	return count
}

func (w *watchers) close() {
	w.compare()
	for _, s := range w.streams {
		s.close()
	}
}
