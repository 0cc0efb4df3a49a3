package main

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

const (
	requestTimeout = 10 * time.Second
	// A request that could not be sent for this long has failed. A longer queue would prolong an overload.
	sendDelayMax = time.Second
	// Requests are due at multiples of this.
	tickInterval   = time.Millisecond
	fillInFlight   = 500
	eventsPerLease = 1000
	// Events must not expire, because the model does not predict when they would.
	eventTTLSeconds = 365 * 24 * 3600
)

var errUnsent = errors.New("it could not be sent within " + sendDelayMax.String())

// Values are slices of this.
var noise = sync.OnceValue(func() []byte {
	buffer := make([]byte, 32<<20)
	rand.NewChaCha8([32]byte{}).Read(buffer)
	return buffer
})

// schedule is a series of requests at a fixed rate. The overdue ones are only counted.
type schedule struct {
	perSecond float64
	isGet     bool
	// Returns nil if there is no key without a write in flight.
	choose func(count int64) *request
	count  int64
}

// load is the open-loop workload, and the model of the data.
type load struct {
	members  []*member
	problems *problems
	// Held while connecting.
	connecting sync.Mutex

	mutex sync.Mutex
	// By member; nil before the first connection.
	connections []*connection
	turn        int
	random      *rand.Rand
	scratch     message

	slots    map[*resource][]slot
	vacant   []*slot
	lastID   uint64
	revision int64
	doubts   doubts
	watches  []*watch
	// The etcd lease for new Events.
	lease, leaseUses int64
	// With -watch-cache: the revision that gets wait for, and when progress was last requested.
	cacheRevision int64
	refreshed     time.Duration

	unfilled  []*request
	schedules []*schedule
	began     time.Duration
	// In the order of sending, from the oldest in flight.
	sent     []*request
	inFlight int
	tally    *tally
	// Requests that are due before this have no member to go to, because the only one was killed.
	outageEnd time.Duration
	isClosed  bool
}

func newLoad(members []*member, p *problems) *load {
	return &load{
		members: members, problems: p, connections: make([]*connection, len(members)), random: rand.New(rand.NewPCG(1, 1)),
		slots: map[*resource][]slot{}, doubts: doubts{}, tally: &tally{},
	}
}

func (l *load) locked(action func()) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	action()
}

// newObject returns a key that has never existed.
func (l *load) newObject() object {
	l.lastID++
	return object{id: l.lastID}
}

// start begins the workload and its watches. Events use the given lease first.
func (l *load) start(lease int64) {
	l.locked(func() {
		l.lease = lease
		for apiServer := range *apiServers {
			for _, r := range resources {
				l.watches = append(l.watches, l.newWatch(r, apiServer))
			}
		}
	})
	l.connect()
	l.locked(func() {
		l.began = clock().Truncate(tickInterval)
		l.schedules = []*schedule{
			{perSecond: float64(*nodes) / 10, choose: l.chooseLease},
			{perSecond: *churn, choose: l.choosePod},
			{perSecond: *churn, choose: l.chooseEvent},
			{perSecond: *gets, choose: l.chooseGet, isGet: true},
		}
	})
}

func (l *load) chooseLease(count int64) *request {
	if s := &l.slots[leases][count%int64(len(l.slots[leases]))]; !s.isBusy {
		return &request{resource: leases, slot: s}
	}
	return nil
}

// choosePod deletes one pod and creates one for every four updates.
func (l *load) choosePod(count int64) *request {
	if count%6 != 3 || len(l.vacant) == 0 {
		all := l.slots[pods]
		for range 100 {
			if s := &all[l.random.IntN(len(all))]; !s.isBusy && s.revision != 0 {
				return &request{resource: pods, slot: s, isDelete: count%6 == 0}
			}
		}
	}
	if len(l.vacant) == 0 {
		return nil
	}
	s := l.vacant[0]
	l.vacant = l.vacant[1:]
	// A create in doubt is repeated, so that no pod exists outside the model.
	if !l.doubts[pods.predict(s.object, false)] {
		s.object = l.newObject()
	}
	return &request{resource: pods, slot: s}
}

func (l *load) chooseEvent(int64) *request {
	l.leaseUses++
	return &request{resource: events, before: l.newObject()}
}

func (l *load) chooseGet(int64) *request {
	return &request{resource: pods, slot: &l.slots[pods][l.random.IntN(len(l.slots[pods]))], isGet: true}
}

// tick sends what is due, in one write to one member if that has room.
func (l *load) tick() {
	now := clock()
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.expire(now)
	l.refreshCaches(now)
	for len(l.unfilled) > 0 && l.inFlight < fillInFlight && l.findRoom() {
		l.send(l.unfilled[0], now)
		l.unfilled = l.unfilled[1:]
	}
	for {
		s, due := l.earliest()
		if due > now {
			break
		} else if now-due > sendDelayMax {
			l.countFailure(l.tally, s.isGet, due < l.outageEnd, errUnsent)
		} else if l.inFlight >= *inFlightMax || !l.findRoom() {
			break
		} else if r := s.choose(s.count); r != nil {
			l.send(r, due)
		} else {
			l.countFailure(l.tally, s.isGet, false, errors.New("its key still had a write in flight"))
		}
		s.count++
	}
	for _, c := range l.connections {
		if c != nil {
			c.flush()
		}
	}
	// At random, because a rotation would tie each schedule to one member at some rates.
	l.turn = l.random.IntN(len(l.members))
}

func (l *load) earliest() (first *schedule, due time.Duration) {
	due = math.MaxInt64
	for _, s := range l.schedules {
		if s.perSecond > 0 {
			if next := l.began + time.Duration(float64(s.count)*float64(time.Second)/s.perSecond); next < due {
				first, due = s, next
			}
		}
	}
	return first, due.Truncate(tickInterval)
}

// findRoom turns to a member that accepts a request.
func (l *load) findRoom() bool {
	for range l.members {
		if c := l.connections[l.turn]; c != nil && !l.members[l.turn].isDown.Load() && c.hasRoom() {
			return true
		}
		l.turn = (l.turn + 1) % len(l.members)
	}
	return false
}

func (l *load) send(r *request, due time.Duration) {
	r.receiver, r.load, r.tally, r.due = r, l, l.tally, due
	r.member, r.via = l.members[l.turn], l.connections[l.turn]
	lease := l.lease
	if r.slot != nil {
		r.before, lease = r.slot.object, 0
		r.slot.isBusy = r.slot.isBusy || !r.isGet
	}
	var buffer [keyBytes]byte
	key, method, value := r.resource.appendKey(buffer[:0], r.before.id), methodTxn, []byte(nil)
	if r.isGet {
		if *usesCache {
			key, r.before.revision = []byte(r.resource.prefix), l.revision
		}
		l.scratch, method = l.scratch[:0].withBytes(rangeKey, key), methodRange
	} else {
		size := r.resource.predict(r.before, r.isDelete).Bytes
		value = noise()[l.random.IntN(len(noise())-size):][:size]
		l.scratch = appendWrite(l.scratch[:0], key, r.before.revision, lease, size)
	}
	l.inFlight++
	l.tally.inFlight++
	l.sent = append(l.sent, r)
	if !r.via.open(&r.stream, method, true, l.scratch, value) {
		r.fail(errors.New("its connection stopped accepting requests"))
	}
}

func (l *load) expire(now time.Duration) {
	for len(l.sent) > 0 && (l.sent[0].isDone || now-l.sent[0].due > requestTimeout) {
		if r := l.sent[0]; !r.isDone {
			r.via.reset(&r.stream)
			r.fail(errTimeout)
		}
		l.sent[0], l.sent = nil, l.sent[1:]
	}
}

// countFailure excuses a failure that no server could have avoided, because the restart phase killed the member.
func (l *load) countFailure(t *tally, isGet, isExcused bool, err error) {
	switch {
	case isGet && !isExcused:
		l.problems.add("a get failed: %v", err)
	case !isGet && !isExcused:
		t.failed++
		l.problems.add("a write failed: %v", err)
	case !isGet:
		t.excused++
	}
}

// connect replaces the connections that have ended. A watch moves to the next member if its own is down.
func (l *load) connect() {
	l.connecting.Lock()
	defer l.connecting.Unlock()
	var watches []*watch
	l.locked(func() { watches = l.watches })
	// A member that refuses connections shows in failed requests, or in a watch that does not catch up.
	for i, m := range l.members {
		if c := l.connections[i]; !m.isDown.Load() && (c == nil || !c.isOpen()) {
			if c, err := dial(m.client); err == nil {
				l.locked(func() { l.connections[i] = c })
			}
		}
	}
	for i, w := range watches {
		m := l.members[(i+i/len(resources))%len(l.members)]
		if m.isDown.Load() {
			m = l.members[(i+i/len(resources)+1)%len(l.members)]
		}
		var isNeeded bool
		l.locked(func() { isNeeded = w.connection == nil && !w.isCanceled })
		if isNeeded && !m.isDown.Load() {
			if c, err := dial(m.client); err == nil {
				l.locked(func() { w.resume(m, c) })
			}
		}
	}
}

// disconnect ends the requests and watches of a killed member while their failure is still excused.
func (l *load) disconnect(m *member) {
	l.connecting.Lock()
	defer l.connecting.Unlock()
	for _, c := range l.allConnections() {
		if c.address == m.client {
			c.close()
			<-c.ended
		}
	}
}

func (l *load) allConnections() []*connection {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	all := slices.Clone(l.connections)
	for _, w := range l.watches {
		all = append(all, w.connection)
	}
	return slices.DeleteFunc(all, func(c *connection) bool { return c == nil })
}

// maintain does what is needed once a second.
func (l *load) maintain() {
	l.connect()
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for _, w := range l.watches {
		w.requestProgress()
		if !w.isCanceled {
			l.tally.lagMax = max(l.tally.lagMax, w.sweep(clock(), false))
		}
	}
	if l.leaseUses >= eventsPerLease && l.findRoom() {
		m, c := l.members[l.turn], l.connections[l.turn]
		granted := func(response message) { l.locked(func() { l.lease = response.integer(grantID) }) }
		finished := func(err error) {
			l.locked(func() {
				if err != nil && !m.isDown.Load() && !l.isClosed {
					l.problems.add("a lease grant failed: %v", err)
				}
			})
		}
		if c.open(&stream{receiver: callbacks{granted, finished}}, methodLeaseGrant, true, grantRequest, nil) {
			l.leaseUses = 0
		}
	}
}

var grantRequest = message{}.withInteger(grantTTL, eventTTLSeconds)

// await polls a condition under the mutex.
func (l *load) await(ctx context.Context, condition func() bool) error {
	for {
		var isMet bool
		if l.locked(func() { isMet = condition() }); isMet {
			return nil
		} else if err := sleep(ctx, 20*time.Millisecond); err != nil {
			return err
		}
	}
}

// drain stops the requests, and completes the check of the watches.
func (l *load) drain(ctx context.Context) error {
	var stopped time.Duration
	l.locked(func() { stopped = clock() })
	err := l.await(ctx, func() bool {
		if _, due := l.earliest(); due > stopped {
			l.schedules = nil
		}
		return l.schedules == nil && l.inFlight == 0
	})
	if err != nil {
		return err
	}
	var revision int64
	l.locked(func() { revision = l.revision })
	if err := l.awaitWatches(ctx, revision); err != nil {
		return err
	}
	l.locked(func() {
		for _, w := range l.watches {
			if !w.isCanceled {
				w.sweep(clock(), true)
			}
		}
	})
	return nil
}

// close must follow the last tick.
func (l *load) close() {
	l.locked(func() {
		l.isClosed = true
		for _, r := range l.sent {
			if !r.isDone {
				r.release()
			}
		}
	})
	for _, c := range l.allConnections() {
		c.close()
	}
}
