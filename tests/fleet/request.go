package main

import (
	"errors"
	"time"
)

// slot holds the model of one pod or Lease object. A deleted pod's slot is reused under a new ID.
type slot struct {
	object
	isBusy bool
}

// request is a write or a get. The load's mutex guards it.
type request struct {
	stream
	load     *load
	tally    *tally
	member   *member
	via      *connection
	resource *resource
	// Nil for an Event, which is written only once.
	slot *slot
	// The model's version when the request was sent.
	before                  object
	due                     time.Duration
	isGet, isDelete, isDone bool
}

// predict returns the change that a put or delete of an object makes, without its revision.
func (r *resource) predict(before object, isDelete bool) change {
	c := change{ID: before.id, IsDelete: isDelete}
	if !*usesCache {
		c.PrevKVRevision, c.PrevBytes = before.revision, r.valueBytes(before.id, before.version)
	}
	if !isDelete {
		c.Bytes = r.valueBytes(before.id, before.version+1)
	}
	return c
}

func (r *request) receive(response message) {
	now, l := clock(), r.load
	l.mutex.Lock()
	defer l.mutex.Unlock()
	switch {
	case r.isDone:
		return
	case now-r.due > requestTimeout:
		r.fail(errTimeout)
		return
	case r.isGet:
		r.tally.gets.add(now - r.due)
		r.checkGet(response)
	default:
		r.tally.writes.add(now - r.due)
		l.revision = max(l.revision, response.revision())
		if response.integer(txnSucceeded) != 0 {
			r.acknowledge(response.revision(), now)
		} else {
			r.resolveConflict(response.bytes(txnResponses).bytes(operationRange).bytes(rangeKVs))
		}
	}
	r.release()
}

func (r *request) checkGet(response message) {
	if *usesCache {
		if response.revision() < r.before.revision {
			r.load.problems.add("a get returned revision %d, after %d was acknowledged", response.revision(), r.before.revision)
		}
		r.load.cacheRevision = max(r.load.cacheRevision, response.revision())
		return
	}
	found, size := pods.parse(response.bytes(rangeKVs))
	if found.revision == 0 {
		mayBeDeleted := r.slot.isBusy || r.slot.id != r.before.id || r.slot.revision == 0 || r.load.doubts[pods.predict(r.slot.object, true)]
		if r.before.revision != 0 && !mayBeDeleted {
			r.load.problems.add("a get did not find %+v", r.before)
		}
	} else if found.id != r.before.id || found.revision < r.before.revision || size != pods.valueBytes(found.id, found.version) {
		r.load.problems.add("a get returned %+v with %d bytes, after %+v was acknowledged", found, size, r.before)
	}
}

func (r *request) acknowledge(revision int64, now time.Duration) {
	write := r.resource.predict(r.before, r.isDelete)
	write.Revision = revision
	for _, w := range r.load.watches {
		if w.resource == r.resource && !w.isCanceled {
			w.acknowledge(write, now)
		}
	}
	if r.isDelete {
		r.slot.object = object{id: r.before.id}
	} else if r.slot != nil {
		r.slot.object = object{r.before.id, revision, r.before.version + 1}
	}
}

// resolveConflict adopts the server's version. Only an earlier write in doubt can have changed the key.
func (r *request) resolveConflict(kv message) {
	found, size := r.resource.parse(kv)
	cause := r.resource.predict(r.before, found.revision == 0)
	if !r.load.doubts[cause] || size != cause.Bytes || found.revision == r.before.revision {
		r.load.problems.add("a comparison failed: the server has %+v instead of %+v", found, r.before)
	}
	if r.slot != nil {
		r.slot.object = object{r.before.id, found.revision, found.version}
	}
}

var (
	errTimeout    = errors.New("no response within " + requestTimeout.String())
	errNoResponse = errors.New("the response has no message")
)

func (r *request) finish(err error) {
	r.load.mutex.Lock()
	defer r.load.mutex.Unlock()
	if err == nil {
		err = errNoResponse
	}
	if !r.isDone {
		r.fail(err)
	}
}

func (r *request) fail(err error) {
	if !r.isGet {
		r.load.doubts[r.resource.predict(r.before, r.isDelete)] = true
	}
	r.load.countFailure(r.tally, r.isGet, r.member.isDown.Load(), err)
	r.release()
}

func (r *request) release() {
	r.isDone = true
	r.load.inFlight--
	r.tally.inFlight--
	if r.slot != nil && !r.isGet {
		r.slot.isBusy = false
		if r.resource == pods && r.slot.revision == 0 {
			r.load.vacant = append(r.load.vacant, r.slot)
		}
	}
}
