package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// confState is raft's configuration. No server uses joint consensus.
type confState struct{ Voters, Learners []uint64 }

func (c confState) String() string {
	return fmt.Sprintf("voters %x, learners %x", slices.Sorted(slices.Values(c.Voters)), slices.Sorted(slices.Values(c.Learners)))
}

// configuration is a member's view of who votes.
type configuration struct {
	member           *member
	id               uint64
	isLearner        bool
	inEffect, stored confState
	// Whether it runs etcd, and not a release of this server.
	isUpstream bool
}

// checkConfiguration compares with the member list, so it also finds an error of a single member, or one that all share.
func (h *history) checkConfiguration(listed confState, c configuration) {
	if c.inEffect.String() != listed.String() {
		h.violate(raftConfiguration, nil, "%s uses %v, but the member list has %v", c.member, c.inEffect, listed)
	}
	if c.stored.String() != listed.String() {
		var suspects []*member
		// etcd may write the result of an older change into a snapshot that it has received. It never reads the value.
		if c.isUpstream {
			suspects = []*member{c.member}
		}
		h.violate(raftConfiguration, suspects, "%s stores %v, but the member list has %v", c.member, c.stored, listed)
	}
	role := listed.Voters
	if c.isLearner {
		role = listed.Learners
	}
	if !slices.Contains(role, c.id) {
		h.violate(raftConfiguration, nil, "%s reports ID %x and IsLearner=%t, but the member list has %v", c.member, c.id, c.isLearner, listed)
	}
}

// compareConfigurations checks all running members, and ends the round at a violation, which later faults would only obscure.
// No membership change may be in progress.
func (r *round) compareConfigurations() {
	r.awaitRecovery()
	var listed confState
	r.await(recovery, nil, "the member list", func(ctx context.Context) error {
		list, err := r.members[0].cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		for _, entry := range list.GetMembers() {
			if entry.IsLearner {
				listed.Learners = append(listed.Learners, entry.ID)
			} else {
				listed.Voters = append(listed.Voters, entry.ID)
			}
		}
		return err
	})
	for i, m := range r.everyone {
		if m == r.spare && m.HasEnded() {
			continue
		}
		c := r.readConfiguration(m, listed)
		// The witness votes, but is not listed.
		if at := slices.IndexFunc(c.inEffect.Voters, isWitness); i == 0 && r.store != nil && at >= 0 {
			listed.Voters = append(listed.Voters, c.inEffect.Voters[at])
		}
		r.checkConfiguration(listed, c)
	}
	r.lock.Lock()
	defer r.lock.Unlock()
	if slices.ContainsFunc(r.violations, func(v violation) bool { return v.check == raftConfiguration && !v.isExcused }) {
		must(errRecorded)
	}
}

// awaitCatchUp returns the status of a voter or learner, once it has applied a new write.
func (r *round) awaitCatchUp(m *member) (status *pb.StatusResponse) {
	// The first write may arrive in a snapshot, whose keys can be visible before its members.
	for range 2 {
		revision := r.awaitRecovery()
		r.await(recovery, nil, m.String()+" to catch up", func(ctx context.Context) (err error) {
			r.requireRunning(m)
			if status, err = m.status(ctx); err == nil && status.Header.Revision < revision {
				return fmt.Errorf("it is at revision %d of %d", status.Header.Revision, revision)
			}
			return err
		})
	}
	return status
}

func (r *round) readConfiguration(m *member, listed confState) configuration {
	status := r.awaitCatchUp(m)
	c := configuration{member: m, id: status.Header.MemberId, isLearner: status.IsLearner}
	path := m.disk + ".snapshot"
	defer os.Remove(path)
	r.await(recovery, nil, "a snapshot of "+m.String(), func(ctx context.Context) error { return m.saveSnapshot(ctx, path) })
	log, err := os.ReadFile(m.log)
	must(err)
	c.isUpstream = m.isUpstream
	if c.stored, err = storedConfState(path); err == nil {
		c.inEffect, err = loggedConfState(string(log), slices.Concat(listed.Voters, listed.Learners))
	}
	if err != nil {
		must(fmt.Errorf("cannot read the configuration of %s: %w", m, err))
	}
	return c
}

func (m *member) saveSnapshot(ctx context.Context, path string) error {
	stream, err := m.maintenance.Snapshot(ctx, &pb.SnapshotRequest{})
	var content []byte
	for err == nil {
		var reply *pb.SnapshotResponse
		reply, err = stream.Recv()
		content = append(content, reply.GetBlob()...)
	}
	if err != io.EOF {
		return err
	}
	return os.WriteFile(path, content, 0o600)
}

func storedConfState(snapshot string) (c confState, err error) {
	db, err := bbolt.Open(snapshot, 0, &bbolt.Options{ReadOnly: true})
	if err != nil {
		return c, err
	}
	defer db.Close()
	err = db.View(func(tx *bbolt.Tx) error {
		meta, key := tx.Bucket([]byte("meta")), []byte("confState")
		if meta == nil || meta.Get(key) == nil {
			return errors.New("the snapshot has no confState")
		}
		return json.Unmarshal(meta.Get(key), &c)
	})
	return c, err
}

var configurationLine = regexp.MustCompile(`switched to configuration voters=\(([0-9a-f ]*)\)(?: learners=\(([0-9a-f ]*)\))?`)

// loggedConfState returns the configuration in effect. No API shows that of a follower.
func loggedConfState(log string, known []uint64) (c confState, err error) {
	lines := configurationLine.FindAllStringSubmatch(log, -1)
	if len(lines) == 0 {
		return c, errors.New("the log names no configuration")
	}
	for i, ids := range []*[]uint64{&c.Voters, &c.Learners} {
		for _, text := range strings.Fields(lines[len(lines)-1][i+1]) {
			// Before 3.7, etcd prints them in decimal.
			id, err := strconv.ParseUint(text, 10, 64)
			if len(text) <= 16 && !slices.Contains(known, id) {
				id, err = strconv.ParseUint(text, 16, 64)
			}
			if err != nil {
				return c, err
			}
			*ids = append(*ids, id)
		}
	}
	return c, nil
}
