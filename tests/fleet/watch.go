package main

import (
	"context"
	"fmt"
	"time"
)

// watch is an API server's watch of one resource. The load's mutex guards it.
type watch struct {
	*checker
	load     *load
	resource *resource
	// Nil while the watch has no stream.
	connection *connection
	stream     *stream
	member     *member
	isCanceled bool
}

// newWatch returns a watch of the changes after the load's current revision.
func (l *load) newWatch(r *resource, apiServer int) *watch {
	name := fmt.Sprintf(" (watch of %s by API server %d)", r.name, apiServer+1)
	report := func(format string, arguments ...any) { l.problems.add(format+name, arguments...) }
	return &watch{checker: newChecker(l.revision, l.doubts, report), load: l, resource: r}
}

func (w *watch) resume(m *member, c *connection) {
	create := message{}.withBytes(createKey, []byte(w.resource.prefix)).withBytes(createEnd, w.resource.end()).
		withInteger(createRevision, w.revision+1)
	if !*usesCache {
		create = create.withInteger(createPrevKV, 1)
	}
	w.stream = &stream{receiver: w}
	if !c.open(w.stream, methodWatch, false, message{}.withBytes(watchCreate, create), nil) {
		go c.close()
		return
	}
	w.connection, w.member = c, m
	c.flush()
}

func (w *watch) requestProgress() {
	if w.connection != nil {
		w.connection.send(w.stream, message{}.withBytes(watchProgress, nil))
		w.connection.flush()
	}
}

// refreshCaches requests progress for the watches behind the revision of a get, as often as an API server does.
func (l *load) refreshCaches(now time.Duration) {
	if now-l.refreshed < 100*time.Millisecond {
		return
	}
	l.refreshed = now
	for _, w := range l.watches {
		if w.resource == pods && w.revision < l.cacheRevision {
			w.requestProgress()
		}
	}
}

func (w *watch) receive(response message) {
	now := clock()
	w.load.mutex.Lock()
	defer w.load.mutex.Unlock()
	tally, isProgress := w.load.tally, true
	for f, rest := response.next(); f.number != 0; f, rest = rest.next() {
		switch {
		case f.number == watchEvents:
			isProgress = false
			tally.events++
			tally.lagMax = max(tally.lagMax, w.observe(w.parse(f.bytes), now))
		case f.number == watchCreated && f.integer != 0:
			isProgress = false
		case f.number == watchCanceled && f.integer != 0:
			isProgress, w.isCanceled = false, true
			w.report("a watch was cancelled at revision %d, with compact revision %d and reason %q",
				w.revision, response.integer(watchCompacted), response.bytes(watchReason))
		}
	}
	if isProgress && !w.isCanceled {
		w.progress(response.revision())
	}
}

func (w *watch) parse(event message) change {
	current, size := w.resource.parse(event.bytes(eventKV))
	previous, previousSize := w.resource.parse(event.bytes(eventPrevKV))
	if previous.revision != 0 && previous.id != current.id {
		w.report("prev_kv has another key at revision %d", current.revision)
	}
	return change{
		ID: current.id, IsDelete: event.integer(eventType) == typeDelete, Revision: current.revision, Bytes: size,
		PrevKVRevision: previous.revision, PrevBytes: previousSize,
	}
}

func (w *watch) finish(err error) {
	w.load.mutex.Lock()
	defer w.load.mutex.Unlock()
	if !w.member.isDown.Load() && !w.load.isClosed {
		w.report("a watch ended: %v", err)
	}
	go w.connection.close()
	w.connection = nil
}

// awaitWatches waits until each watch has passed a revision, for as long as they advance.
func (l *load) awaitWatches(ctx context.Context, revision int64) error {
	var before int64
	for advanced := clock(); clock()-advanced < hangMax; {
		var missing int64
		l.mutex.Lock()
		for _, w := range l.watches {
			if !w.isCanceled && w.revision < revision {
				missing += revision - w.revision
				w.requestProgress()
			}
		}
		l.mutex.Unlock()
		if missing == 0 {
			return nil
		} else if missing != before {
			before, advanced = missing, clock()
		}
		if err := sleep(ctx, 50*time.Millisecond); err != nil {
			return err
		}
	}
	return fmt.Errorf("a watch has not reached revision %d, nor advanced for %v", revision, hangMax)
}
