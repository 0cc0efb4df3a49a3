package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"syscall"
	"time"
)

const pageKeys = 10_000

type phase struct {
	// Returns a note for its row.
	run func(*run, context.Context) (string, error)
	// The metric of compactions cannot tell two apart, and a restart resets it.
	excludesCompaction bool
}

var phases = map[string]phase{
	"steady":   {run: (*run).steady},
	"list":     {run: (*run).listPods},
	"snapshot": {run: (*run).snapshot},
	"join":     {run: (*run).join},
	"defrag":   {run: (*run).defragment},
	"compact":  {run: (*run).compactPhysically, excludesCompaction: true},
	"restart":  {run: (*run).restart, excludesCompaction: true},
}

// fill loads the model from the data that exists, and creates the objects that are missing.
func (r *run) fill(ctx context.Context) (string, error) {
	l := r.load
	revision, err := r.mark(ctx)
	if err != nil {
		return "", err
	}
	// Above the IDs of earlier runs.
	l.locked(func() { l.lastID = uint64(revision) << 32 })
	for _, kind := range []*resource{leases, pods} {
		var slots []slot
		err := list(ctx, r.members[0], kind, true, func(o object, _ int) { slots = append(slots, slot{object: o}) })
		if err != nil {
			return "", err
		}
		existing, wanted := len(slots), map[*resource]int{leases: *nodes, pods: *podCount}[kind]
		slots = append(slots, make([]slot, max(wanted-existing, 0))...)
		l.locked(func() { l.slots[kind] = slots })
		next := existing
		err = l.await(ctx, func() bool {
			for ; next < len(slots) && len(l.unfilled) < 20*fillInFlight; next++ {
				slots[next].object = l.newObject()
				l.unfilled = append(l.unfilled, &request{resource: kind, slot: &slots[next]})
			}
			return l.tally.failed > 0 || len(l.unfilled) == 0 && l.inFlight == 0
		})
		if err != nil {
			return "", err
		} else if l.locked(func() { next = int(l.tally.failed) }); next > 0 {
			return "", errors.New("not all objects were created")
		}
	}
	return fmt.Sprintf("%d pods, %d Lease objects", len(l.slots[pods]), len(l.slots[leases])), nil
}

func (r *run) steady(ctx context.Context) (string, error) {
	return "", sleep(ctx, r.steadyEnd-clock())
}

// withSecondThread keeps a bulk transfer from delaying the load. At other times, a second thread would only spin.
func withSecondThread() (restore func()) {
	before := runtime.GOMAXPROCS(2)
	return func() { runtime.GOMAXPROCS(before) }
}

// list visits all objects of a resource at one revision, and checks their order and number.
func list(ctx context.Context, m *member, kind *resource, isKeysOnly bool, visit func(o object, valueBytes int)) error {
	defer withSecondThread()()
	c, err := dial(m.client)
	if err != nil {
		return err
	}
	defer c.close()
	ctx, cancel := context.WithTimeout(ctx, operationMax)
	defer cancel()
	var revision, expected, count int64
	var wrong error
	last := []byte(kind.prefix)
	for hasMore := true; hasMore; {
		request := message{}.withBytes(rangeKey, append(last, 0)).withBytes(rangeEnd, kind.end()).
			withInteger(rangeLimit, pageKeys).withInteger(rangeRevision, revision)
		if isKeysOnly {
			request = request.withInteger(rangeKeysOnly, 1)
		}
		before := count
		err := c.call(ctx, methodRange, request, func(page message) {
			if revision == 0 {
				revision, expected = page.revision(), page.integer(rangeCount)
			}
			for kv := range page.repeated(rangeKVs) {
				o, size := kind.parse(kv)
				key := kv.bytes(kvKey)
				if o.id == 0 || o.revision > revision || bytes.Compare(key, last) <= 0 || !isKeysOnly && size != kind.valueBytes(o.id, o.version) {
					wrong = fmt.Errorf("the list at revision %d has %q after %q, as %+v with %d bytes", revision, key, last, o, size)
				}
				last = append(last[:0], key...)
				count++
				visit(o, size)
			}
			hasMore = page.integer(rangeMore) != 0
		})
		if err := errors.Join(err, wrong); err != nil {
			return err
		} else if hasMore && count == before {
			return errors.New("a page is empty, but not the last")
		}
	}
	if count != expected {
		return fmt.Errorf("the list has %d of %d keys", count, expected)
	}
	return nil
}

func (r *run) listPods(ctx context.Context) (string, error) {
	m, err := r.follower(ctx)
	if err != nil {
		return "", err
	}
	var count, total int64
	err = list(ctx, m, pods, false, func(_ object, size int) { count, total = count+1, total+int64(size) })
	return fmt.Sprintf("%d pods, %s MB from %s", count, megabytes(total), m.name), err
}

func (r *run) snapshot(ctx context.Context) (string, error) {
	defer withSecondThread()()
	m, err := r.follower(ctx)
	if err != nil {
		return "", err
	}
	c, err := dial(m.client)
	if err != nil {
		return "", err
	}
	defer c.close()
	ctx, cancel := context.WithTimeout(ctx, operationMax)
	defer cancel()
	hash, total := sha256.New(), int64(0)
	// The last bytes so far, which are the checksum if nothing follows.
	var tail []byte
	err = c.call(ctx, methodSnapshot, nil, func(response message) {
		blob := response.bytes(snapshotBlob)
		total += int64(len(blob))
		if body := len(blob) - sha256.Size; body >= 0 {
			hash.Write(tail)
			hash.Write(blob[:body])
			tail = append(tail[:0], blob[body:]...)
		} else {
			tail = append(tail, blob...)
			excess := max(len(tail)-sha256.Size, 0)
			hash.Write(tail[:excess])
			tail = tail[excess:]
		}
	})
	if err == nil && !bytes.Equal(tail, hash.Sum(nil)) {
		err = errors.New("the snapshot's SHA-256 is wrong")
	}
	return fmt.Sprintf("%s MB from %s", megabytes(total), m.name), err
}

func (r *run) join(ctx context.Context) (note string, err error) {
	learner := newMember(r.directory, "learner", len(r.members))
	if *joinDirectory != "" {
		learner.data = filepath.Join(*joinDirectory, filepath.Base(r.directory)+"-learner")
	}
	// An interrupted run may have left it.
	if err := os.RemoveAll(learner.data); err != nil {
		return "", err
	}
	// etcd refuses changes of the membership for some seconds after members have connected.
	err = retry(ctx, hangMax, func() error {
		if err := r.removeLearners(ctx); err != nil {
			return err
		}
		_, err := r.members[0].call(ctx, hangMax, methodMemberAdd,
			message{}.withBytes(addPeerURL, []byte(learner.peer)).withInteger(addIsLearner, 1))
		return err
	})
	if err != nil {
		return "", err
	}
	defer func() {
		err = errors.Join(err, learner.remove(false))
		if ctx.Err() == nil {
			err = errors.Join(err, retry(ctx, hangMax, func() error { return r.removeLearners(ctx) }))
		}
	}()
	alive, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	began := clock()
	if err := learner.start(r.program, "existing", append(slices.Clone(r.members), learner), cancel); err != nil {
		return "", err
	}
	err = r.awaitCatchUp(alive, learner)
	used, _ := learner.sample()
	return fmt.Sprintf("learner: %.1f s, %.1f CPU s, %s MB anonymous, %s MB written", (clock() - began).Seconds(), used.cpu.Seconds(),
		megabytes(learner.sampleMemory(false)), megabytes(used.writtenBytes)), err
}

// awaitCatchUp waits until the learner has applied what a voter had applied one poll earlier. It makes progress while its
// data grows before it first reports an index, and afterwards while it gets closer than ever.
func (r *run) awaitCatchUp(ctx context.Context, learner *member) error {
	var largest int64
	closest := int64(math.MaxInt64)
	for began, advanced := clock(), clock(); clock()-advanced < stallMax; {
		voter, err := r.members[0].call(ctx, hangMax, methodStatus, nil)
		if err != nil {
			return err
		} else if err := sleep(ctx, 2*pollInterval(began)); err != nil {
			return err
		}
		learner.sampleMemory(false)
		// It fails until the learner serves.
		status, _ := learner.call(ctx, time.Second, methodStatus, nil)
		applied := status.integer(statusAppliedIndex)
		gap := voter.integer(statusAppliedIndex) - applied
		if applied > 0 && gap <= 0 {
			return nil
		} else if applied > 0 && gap < closest {
			closest, advanced = gap, clock()
		} else if size := diskBytes(learner.data); closest == math.MaxInt64 && size > largest {
			largest, advanced = size, clock()
		}
	}
	return fmt.Errorf("the learner has made no progress for %v; see %s", stallMax, learner.log)
}

func (r *run) removeLearners(ctx context.Context) error {
	response, err := r.members[0].call(ctx, hangMax, methodMemberList, nil)
	for m := range response.repeated(listedMembers) {
		if err == nil && m.integer(memberIsLearner) != 0 {
			_, err = r.members[0].call(ctx, hangMax, methodMemberRemove, message{}.withInteger(removeID, m.integer(memberID)))
		}
	}
	return err
}

func (r *run) defragment(ctx context.Context) (string, error) {
	m, err := r.follower(ctx)
	if err != nil {
		return "", err
	}
	_, err = m.call(ctx, operationMax, methodDefragment, nil)
	return m.name, err
}

func (r *run) compactPhysically(ctx context.Context) (string, error) {
	revision, err := r.mark(ctx)
	if err != nil {
		return "", err
	}
	// A server may cancel a watch that is behind the compaction.
	if err := r.load.awaitWatches(ctx, revision); err != nil {
		return "", err
	}
	return "", r.compact(ctx, revision, true)
}

func (r *run) restart(ctx context.Context) (string, error) {
	m, err := r.follower(ctx)
	if err != nil {
		return "", err
	}
	l := r.load
	if len(r.members) == 1 {
		l.locked(func() { l.outageEnd = math.MaxInt64 })
		defer l.locked(func() { l.outageEnd = clock() })
	}
	m.stop(syscall.SIGKILL)
	l.disconnect(m)
	// The new process counts from zero.
	delete(r.commits, m)
	if err := m.start(r.program, "new", r.members, r.abort); err != nil {
		return "", err
	}
	err = m.awaitService(ctx)
	l.connect()
	return m.name, err
}

// follower returns the member to maintain: one that does not lead, or the only one.
func (r *run) follower(ctx context.Context) (*member, error) {
	last := r.members[len(r.members)-1]
	status, err := last.call(ctx, hangMax, methodStatus, nil)
	if status.integer(statusLeader) == status.bytes(responseHeader).integer(headerMember) {
		return r.members[len(r.members)/2], err
	}
	return last, err
}
