package main

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime/debug"
	"syscall"
	"time"

	"google.golang.org/protobuf/proto"
)

const (
	// Limits of a call or process, and of a wait for a condition. Only a failing seed reaches them.
	hangMax      = 3 * time.Minute
	waitMax      = 30 * time.Second
	pollInterval = 20 * time.Millisecond
	// Number of requests in the log of a failed seed.
	recentMax = 200
)

// run is the execution of one seed.
type run struct {
	programs
	*generator
	directory string
	// Upstream etcd, which never restarts or reads data that this server wrote.
	reference *server
	// One server or a mixed cluster.
	subject *cluster
	// The upstream version with which the subject exchanges data.
	other   *implementation
	servers []*server
	// The member that gets requests, the source of that choice, and the number of requests since it was made.
	target   *server
	routing  *rand.Rand
	unsynced int

	hasAuth, hasAlarm bool
	// Revisions of compactions; true if a member has started since, and so may have lost the cached hash.
	hashIsLost map[int64]bool

	steps    bytes.Buffer
	lastStep string
	recent   []func() string
}

// failure is the panic that ends a seed.
type failure struct{ error }

func fail(format string, arguments ...any) { panic(failure{fmt.Errorf(format, arguments...)}) }

func must(err error) {
	if err != nil {
		panic(failure{err})
	}
}

func eventually(condition func() bool) bool {
	for end := time.Now().Add(waitMax); !condition(); time.Sleep(pollInterval) {
		if time.Now().After(end) {
			return condition()
		}
	}
	return true
}

func newRun(seed int, programs programs, directory string) *run {
	r := &run{
		programs: programs, generator: newGenerator(seed), directory: directory, other: programs.upstream,
		subject: &cluster{tokens: map[string]string{}}, routing: rand.New(rand.NewPCG(uint64(seed), 1)),
		hashIsLost: map[int64]bool{},
	}
	if r.prefersOld && r.old != nil {
		r.other = r.old
	}
	return r
}

func (r *run) note(format string, arguments ...any) {
	fmt.Fprintf(&r.steps, "%s revision %d: %s\n", time.Now().Format("15:04:05.000"), r.revision, fmt.Sprintf(format, arguments...))
}

func (r *run) step(format string, arguments ...any) {
	r.lastStep = fmt.Sprintf(format, arguments...)
	r.note("%s", r.lastStep)
}

// remember defers the formatting of a request, which costs more than sending it.
func (r *run) remember(user string, request proto.Message, err error) {
	revision, member := r.revision, r.target.member
	r.recent = append(r.recent[max(0, len(r.recent)-recentMax+1):], func() string {
		return fmt.Sprintf("revision %d, %s: %.20000s: %v\n", revision, member, describe(user, request), err)
	})
}

func (r *run) execute(operations int) (err error) {
	defer func() {
		switch cause := recover().(type) {
		case nil:
		case failure:
			err = fmt.Errorf("step %q: %w", r.lastStep, cause)
		default:
			err = fmt.Errorf("%v\n%s", cause, debug.Stack())
		}
		err = r.cleanUp(err)
	}()
	must(os.Mkdir(r.directory, 0o755))
	r.step("first start")
	r.reference = r.addServer(&cluster{tokens: map[string]string{}}, "reference", r.upstream)
	r.addServer(r.subject, "m1", r.ours)
	if r.isMixed {
		r.addServer(r.subject, "m2", r.upstream)
		r.addServer(r.subject, "m3", pick(r.Rand, r.ours, r.upstream))
		r.reached[mixedClusterSeeds]++
	} else {
		r.reached[sideBySideSeeds]++
	}
	r.bringUp(r.servers...)
	r.runPhases(operations)
	return nil
}

func (r *run) cleanUp(err error) error {
	for _, s := range r.servers {
		if s.process == nil {
			continue
		}
		// A crashing server closes its connections before it exits.
		if s.process.HasEnded() || err != nil && s.process.EndsWithin(10*pollInterval) {
			err = errors.Join(err, s.exitReason())
		}
		s.end(syscall.SIGKILL)
	}
	if err == nil {
		return os.RemoveAll(r.directory)
	}
	r.note("%v", err)
	var requests []byte
	for _, format := range r.recent {
		requests = append(requests, format()...)
	}
	return errors.Join(err,
		os.WriteFile(filepath.Join(r.directory, "steps.log"), r.steps.Bytes(), 0o644),
		os.WriteFile(filepath.Join(r.directory, "requests.log"), requests, 0o644))
}
