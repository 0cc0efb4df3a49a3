package main

import (
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// history is what happened in a round. Times count from its start, on one monotonic clock.
type history struct {
	began    time.Time
	everyone []*member
	// Who led in each term.
	leaders map[uint64][]*member
	stalls  []stall
	// When so many leases were due that others might have to wait.
	crowds      []span
	finalStates []finalState
	states      map[*member]state
	// How often a catch-up was interrupted, by its kind.
	catchUps map[string]int
	// The members by the hash of their history.
	hashes   map[uint32][]*member
	injected map[string]int
	damages  []*damage
	// The kinds of all repairs.
	repairs map[*member][]string
	// Whether the round reached its end, so that commits has every write that was applied.
	isComplete        bool
	isEtcdctlUpstream bool

	// Guards the following while clients run.
	lock       sync.Mutex
	operations []operation
	promises   []promise
	holds      []hold
	// The leases with a keep-alive that failed, and may have been served at any time.
	doubtful map[int64]bool
	// By revision, as the first watcher received them. Nothing is compacted, and watchers cover all keys.
	commits    map[int64]commit
	schedule   []string
	violations []violation
}

type operationKind string

const (
	get operationKind = "get"
	put operationKind = "put"
	// A put if the key's revision is the expected one, otherwise a get.
	swap operationKind = "swap"
)

// operation is a request of a client, which has one at a time.
type operation struct {
	client int
	member *member
	kind   operationKind
	// Every value is sent only once.
	key, value     string
	expected       int64
	sent, returned time.Duration
	outcome        outcome
	failure        string
	// The response: the term and the revision in its header, and either that it wrote or what it read.
	term     uint64
	revision int64
	wrote    bool
	read     register
}

// register is the value of a key and the revision of its last change.
type register struct {
	value    string
	revision int64
}

// promise is an acknowledged grant or keep-alive.
type promise struct {
	lease               int64
	member              *member
	term                uint64
	sent, returned, ttl time.Duration
}

// commit is the events of one revision.
type commit struct {
	changes []change
	// Where and when it was first seen. It was committed no later than that, in that term or an earlier one.
	member *member
	term   uint64
	seen   time.Duration
}

type change struct {
	key string
	register
	version, lease int64
	isDeletion     bool
}

func changeOf(kv *mvccpb.KeyValue, isDeletion bool) change {
	return change{string(kv.Key), register{string(kv.Value), kv.ModRevision}, kv.Version, kv.Lease, isDeletion}
}

type span struct{ began, ended time.Duration }

type stall struct {
	member       *member
	began, ended time.Duration
}

type finalState struct {
	member   *member
	revision int64
	keys     map[string]change
}

func newHistory() *history {
	return &history{
		began: time.Now(), leaders: map[uint64][]*member{}, hashes: map[uint32][]*member{}, injected: map[string]int{},
		repairs: map[*member][]string{}, commits: map[int64]commit{}, catchUps: map[string]int{}, doubtful: map[int64]bool{},
	}
}

func (h *history) now() time.Duration { return time.Since(h.began) }

// note adds a line to the schedule, with the time of day for finding it in the members' logs.
func (h *history) note(format string, arguments ...any) {
	h.lock.Lock()
	defer h.lock.Unlock()
	clock := time.Now().UTC().Format("15:04:05.000")
	h.schedule = append(h.schedule, fmt.Sprintf("%s %8.3fs  %s", clock, h.now().Seconds(), fmt.Sprintf(format, arguments...)))
}

// applied returns the revisions at which each value of a client was written, in ascending order.
func (h *history) applied() map[string][]int64 {
	revisions := map[string][]int64{}
	for _, c := range h.changes() {
		if c.value != "" {
			revisions[c.value] = append(revisions[c.value], c.revision)
		}
	}
	return revisions
}

func (h *history) changes() (all []change) {
	for _, revision := range sortedKeys(h.commits) {
		all = append(all, h.commits[revision].changes...)
	}
	return all
}

func (o operation) String() string {
	request := fmt.Sprintf("client %d at %v, %.3fs to %.3fs: %s %s %q", o.client, o.member, o.sent.Seconds(), o.returned.Seconds(),
		o.kind, o.key, o.value)
	switch {
	case o.outcome != acknowledged:
		return fmt.Sprintf("%s: %s (%s)", request, o.outcome, o.failure)
	case o.wrote:
		return fmt.Sprintf("%s: wrote at revision %d", request, o.revision)
	default:
		return fmt.Sprintf("%s: read %v at revision %d", request, o.read, o.revision)
	}
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}
