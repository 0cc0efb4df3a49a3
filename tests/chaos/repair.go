package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// A service manager starts the member again.
	exitFailure = 1
	// It needs an operator.
	exitRefused = 78

	damagedDatabase = `etcd_disk_damaged_files{file="database"}`
)

// damage is what one fault has done to the files of a member.
type damage struct {
	*history
	member *member
	what   string
	// Whether the member was not running, and whether the page cache still has the intact data.
	isStopped, isBelowCache bool
	// Whether it has hit data that is in use.
	isCertain bool
	// The kinds of the repairs that followed.
	repairs []string
}

func (d *damage) String() string {
	switch {
	case d.isStopped:
		return d.what + ", stopped"
	case d.isBelowCache:
		return d.what + ", below the page cache"
	default:
		return d.what + ", running"
	}
}

// damage changes the files of a stopped or running member. The step ends when the member is intact again.
func (s *step) damage(m *member, what string, change func(*damage)) {
	mode := s.random.IntN(5)
	d := &damage{history: s.history, member: m, what: what, isStopped: mode < 2, isBelowCache: mode == 2}
	wasRebuilt, before := m.wasRebuilt(), len(m.logged(repairLine))
	s.undo.add(func() {
		defer func() { d.repairs = m.repairs()[before:] }()
		s.awaitRepair(m, wasRebuilt)
	})
	if d.isStopped {
		s.stop([]syscall.Signal{syscall.SIGKILL, syscall.SIGTERM}[s.random.IntN(2)], m)
	} else {
		// So that no block moves to another file meanwhile.
		m.Signal(syscall.SIGSTOP)
		defer m.Signal(syscall.SIGCONT)
	}
	s.damages = append(s.damages, d)
	change(d)
	s.note("damaged %s: %v", m.name, d)
}

// awaitRepair acts as the service manager until a scrub finds nothing and the member votes, perhaps under a new ID.
//
// A member rebuilds its database only once a day. If it has done so before this damage, it may wait for the next day.
func (s *step) awaitRepair(m *member, mayWait bool) {
	// The first scrub to end may have begun before the damage.
	scrubsMin := len(m.logged(scrubLine)) + 2
	nextDay := func() {
		s.note("let a day pass for %s", m.name)
		m.kill()
		must(os.Remove(m.repairState()))
		mayWait = false
	}
	s.await(repair, []*member{m}, m.String()+" to be intact", func(ctx context.Context) error {
		if m.HasEnded() {
			s.note("restart %s after %v", m.name, m.State())
			if status := m.State().ExitCode(); mayWait && status == exitFailure {
				nextDay()
			} else if status != exitFailure {
				s.violate(crashes, []*member{m}, "%s has ended after damage: %v", m, m.State())
				must(errRecorded)
			}
			m.start()
		}
		metrics, err := m.metrics(ctx)
		if err != nil {
			return err
		}
		if metrics[damagedDatabase] > 0 && mayWait {
			nextDay()
			m.start()
		}
		for name, value := range metrics {
			if strings.HasPrefix(name, "etcd_disk_damaged_") && value > 0 {
				return fmt.Errorf("%s is %v", name, value)
			}
		}
		if scrubs := m.logged(scrubLine); len(scrubs) < scrubsMin || scrubs[len(scrubs)-1].Unrepaired > 0 {
			return errors.New("no scrub has found it intact")
		}
		if err := s.promoteIfTold(ctx, m); err != nil {
			return err
		}
		return s.allVote(ctx)
	})
}

// promoteIfTold acts as the operator of a replaced member. With authentication, an upstream leader promotes only for root.
func (s *step) promoteIfTold(ctx context.Context, m *member) error {
	isMixed := slices.ContainsFunc(s.members, func(m *member) bool { return m.isOther })
	isTold := func(m *member) bool { return len(m.logged("the leader has not promoted the learner")) > 0 }
	if !s.hasAuth || !isMixed || !slices.ContainsFunc(s.members, isTold) {
		return nil
	}
	for _, voter := range s.members {
		if voter == m {
			continue
		}
		list, err := voter.cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		if err != nil {
			return err
		}
		for _, entry := range list.Members {
			if entry.IsLearner && entry.Name == m.name {
				s.note("promote %s, as the log advises", m.name)
				return promotion.request(ctx, voter.cluster, entry.ID)
			}
		}
	}
	return nil
}

func (r *round) allVote(ctx context.Context) error {
	for _, m := range r.members {
		list, err := m.cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		if err != nil {
			return err
		}
		if len(list.Members) != r.size || slices.ContainsFunc(list.Members, (*pb.Member).GetIsLearner) {
			return fmt.Errorf("%s lists %v", m, list.Members)
		}
	}
	return nil
}

// checkRepairs: damage to data in use is noticed, and nothing else is taken for damage.
func checkRepairs(h *history) {
	for _, d := range h.damages {
		if d.isCertain && len(d.repairs) == 0 {
			h.violate(repair, []*member{d.member}, "%s has not repaired its damage (%v)", d.member, d)
		}
	}
	for _, m := range h.everyone {
		if len(h.repairs[m]) > 0 && !slices.ContainsFunc(h.damages, func(d *damage) bool { return d.member == m }) {
			h.violate(repair, []*member{m}, "%s was never damaged, but has made the repairs %v", m, h.repairs[m])
		}
	}
}

// caresForDisk returns whether a member runs the server under test, and that handles damaged and full disks.
func (r *round) caresForDisk(m *member) (does bool) {
	if !m.isOther {
		r.await(recovery, []*member{m}, "the metrics of "+m.String(), func(ctx context.Context) error {
			metrics, err := m.metrics(ctx)
			_, does = metrics[damagedDatabase]
			return err
		})
	}
	return does
}

func (m *member) database() string    { return filepath.Join(m.data(), "member/snap/db") }
func (m *member) repairState() string { return filepath.Join(m.data(), "member/repairs.json") }

// wasRebuilt returns whether the member remembers a rebuild of its database, or a stop for one.
func (m *member) wasRebuilt() bool {
	var state struct {
		RepairedAt map[string]int64 `json:"repaired_at"`
		StoppedAt  int64            `json:"stopped_at"`
	}
	content, _ := os.ReadFile(m.repairState())
	return json.Unmarshal(content, &state) == nil && (state.RepairedAt["database"] > 0 || state.StoppedAt > 0)
}

const repairLine, scrubLine = "repaired disk damage", "finished scrub"

type logLine struct {
	Msg, Kind  string
	Unrepaired int
}

// logged returns the lines with this message. Unlike the metrics, they survive a restart.
func (m *member) logged(message string) (lines []logLine) {
	log, _ := os.ReadFile(m.log)
	for text := range bytes.Lines(log) {
		var line logLine
		if bytes.Contains(text, []byte(message)) && json.Unmarshal(text, &line) == nil && line.Msg == message {
			lines = append(lines, line)
		}
	}
	return lines
}

func (m *member) repairs() (kinds []string) {
	for _, line := range m.logged(repairLine) {
		kinds = append(kinds, line.Kind)
	}
	return kinds
}

// Without a proxy, and without connections that outlive a member.
var web = http.Client{Transport: &http.Transport{DisableKeepAlives: true}}

// metrics returns the samples by name and labels.
func (m *member) metrics(ctx context.Context) (map[string]float64, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+m.address+":2379/metrics", nil)
	must(err)
	reply, err := web.Do(request)
	if err != nil {
		return nil, err
	}
	defer reply.Body.Close()
	if reply.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("/metrics: %s", reply.Status)
	}
	text, err := io.ReadAll(reply.Body)
	samples := map[string]float64{}
	for line := range strings.Lines(string(text)) {
		if fields := strings.Fields(line); len(fields) == 2 {
			samples[fields[0]], _ = strconv.ParseFloat(fields[1], 64)
		}
	}
	return samples, err
}
