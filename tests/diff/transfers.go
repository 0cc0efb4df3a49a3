package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"tests/launch"
)

// bringUp starts servers, and waits until all serve requests.
func (r *run) bringUp(servers ...*server) {
	for _, s := range servers {
		r.start(s)
	}
	for revision := range r.hashIsLost {
		r.hashIsLost[revision] = true
	}
	r.renewTokens()
	for _, s := range servers {
		s.await(&pb.RangeRequest{Key: unusedKey})
	}
	r.unsynced++
	r.sync()
}

// takeDown stops a member. In a cluster it first moves the leadership to the other implementation.
func (r *run) takeDown(s *server, signal syscall.Signal) {
	r.sync()
	if r.isMixed {
		r.moveLeader(r.counterpart(s))
	}
	s.stop(signal)
	if r.isMixed {
		r.unsynced++
		r.sync()
	}
}

// counterpart returns a member of the other implementation.
func (r *run) counterpart(s *server) *server {
	return pick(r.Rand, slices.DeleteFunc(r.subject.running(), func(m *server) bool { return m.implementation == s.implementation })...)
}

func (r *run) moveLeader(to *server) {
	id := to.status().Header.MemberId
	if !eventually(func() bool {
		isAgreed := true
		for _, s := range r.subject.running() {
			if status := s.status(); status.Leader != id {
				isAgreed = false
				if status.Leader == status.Header.MemberId {
					s.call(root, &pb.MoveLeaderRequest{TargetID: id})
				}
			}
		}
		return isAgreed
	}) {
		fail("%v does not become the leader", to)
	}
}

func (r *run) restart() {
	s, signal, kind := pick(r.Rand, r.subject.members...), syscall.SIGTERM, restarts
	if r.oneIn(2) {
		signal, kind = syscall.SIGKILL, kills
	}
	r.step("restart of %v, %v", s, signal)
	r.takeDown(s, signal)
	r.bringUp(s)
	r.reached[kind]++
	r.checkState()
	r.checkHistory()
}

// changeSides hands data to the other implementation, and continues there.
func (r *run) changeSides() {
	if r.isMixed {
		pick(r.Rand, r.convertMember, r.convertMember, r.replaceMember, r.lagMember, r.restoreCluster)()
		r.checkState()
		r.exercise()
		return
	}
	// A single server soon returns, since in the meantime etcd is compared with etcd.
	s := r.subject.members[0]
	for _, to := range []*implementation{r.other, r.ours} {
		if r.oneIn(2) && to.etcdutl != "" && to != r.old {
			r.restore(s, to)
		} else {
			r.convert(s, to)
		}
		r.checkState()
		if to == r.ours {
			r.checkHistory()
		} else {
			r.exercise()
		}
	}
}

// exercise modifies data that has just arrived. Deletions sometimes come first, while the pages are as they were written.
func (r *run) exercise() {
	phases := []func(){
		func() { r.compact(pick(r.Rand, r.revision, r.retainedRevision())) },
		func() { r.bulkPhase(r.logUniform(10, 2000)) },
	}
	if !r.isOnOld() {
		phases = append(phases, func() { r.randomPhase(30) })
		if r.usesAuth {
			phases = append(phases, r.authPhase)
		}
	}
	if r.oneIn(6) {
		phases = append(phases, r.restart)
	}
	for _, i := range r.Perm(len(phases)) {
		phases[i]()
	}
}

// convertMember migrates or rolls back one of the two members that have the same implementation.
func (r *run) convertMember() {
	for _, i := range r.Perm(len(r.subject.members)) {
		s := r.subject.members[i]
		if slices.ContainsFunc(r.subject.members, func(m *server) bool { return m != s && m.implementation == s.implementation }) {
			r.convert(s, r.counterpart(s).implementation)
			return
		}
	}
}

func (r *run) convert(s *server, to *implementation) {
	r.step("conversion of %v in place for %s", s, to.name)
	signal := pick(r.Rand, syscall.SIGTERM, syscall.SIGTERM, syscall.SIGKILL)
	// After a crash, etcdutl refuses a WAL tail that older versions would replay differently.
	if to == r.old {
		signal = syscall.SIGTERM
	}
	// It also refuses a member that has crashed before its first checkpoint. Hash writes one.
	if s.implementation == r.ours && signal == syscall.SIGKILL && !s.hasCheckpoint {
		s.hasCheckpoint = s.call(root, &pb.HashRequest{}).err == nil
	}
	r.takeDown(s, signal)
	kind := migrations
	if to != r.ours && !r.isSelfTest() {
		r.etcdutl(r.ours, "migrate", "--data-dir="+s.data, "--to="+to.version)
		r.checkDatabaseSize(s)
		if kind = rollbacks; to == r.old {
			kind = oldRollbacks
		}
	}
	s.implementation = to
	r.bringUp(s)
	r.reached[kind]++
}

// checkDatabaseSize compares a rolled-back database with the reference's defragmented one.
func (r *run) checkDatabaseSize(s *server) {
	// For the buckets of members and metadata, whose contents differ.
	const allowance = 4 * pageBytes
	file, err := os.Stat(filepath.Join(s.data, "member/snap/db"))
	must(err)
	must(r.reference.call(root, &pb.DefragmentRequest{}).err)
	if own := r.reference.status().DbSize; file.Size() > own+allowance {
		fail("the rolled-back database has %d bytes, etcd's own has %d", file.Size(), own)
	}
}

func (r *run) restoreCluster() {
	var programs []*implementation
	for _, s := range r.subject.members {
		programs = append(programs, s.implementation)
	}
	if r.upstream.etcdutl != "" {
		r.restore(pick(r.Rand, r.subject.members...), programs...)
	}
}

// restore recreates all members from a snapshot of one, each with the given implementation and its etcdutl.
func (r *run) restore(source *server, programs ...*implementation) {
	r.step("restore from a snapshot of %v", source)
	r.sync()
	kind := restoresByUs
	if source.implementation == r.ours {
		kind = restoresByEtcd
	}
	download := source.call(root, &pb.SnapshotRequest{})
	must(download.err)
	var snapshot []byte
	for _, chunk := range download.messages {
		snapshot = append(snapshot, chunk.(*pb.SnapshotResponse).Blob...)
	}
	path := filepath.Join(r.directory, "snapshot.db")
	must(os.WriteFile(path, snapshot, 0o600))
	for _, s := range r.subject.members {
		s.stop(syscall.SIGKILL)
	}
	for i, s := range r.subject.members {
		must(os.RemoveAll(s.data))
		s.implementation, s.joins = programs[i], false
		r.etcdutl(s.implementation, "snapshot", "restore", path, "--name="+s.member, "--data-dir="+s.data,
			"--initial-advertise-peer-urls="+s.peer, launch.InitialCluster(s.cluster.members...))
	}
	r.bringUp(r.subject.members...)
	r.reached[kind]++
}

// replaceMember replaces a member with an empty one of the same implementation, under a leader of the other.
func (r *run) replaceMember() {
	removed := pick(r.Rand, r.subject.members...)
	r.step("replacement of %v", removed)
	id := removed.status().Header.MemberId
	r.takeDown(removed, syscall.SIGTERM)
	must(r.target.call(root, &pb.MemberRemoveRequest{ID: id}).err)
	r.subject.members = r.subject.running()
	// Raft drops a membership change until the leader has applied the previous one.
	r.write(r.source(uniform), 5, 1, 5, 8)
	r.sync()
	s := r.addServer(r.subject, fmt.Sprint("m", len(r.servers)), removed.implementation)
	s.joins = true
	must(r.target.call(root, &pb.MemberAddRequest{PeerURLs: []string{s.peer}}).err)
	r.unsynced++
	r.sync()
	r.catchUp(s, 0, joinsOfOurs, joinsOfEtcd)
}

// lagMember keeps a member down until the leader has discarded the entries that it needs.
func (r *run) lagMember() {
	s := pick(r.Rand, r.subject.members...)
	r.step("outage of %v", s)
	r.takeDown(s, pick(r.Rand, syscall.SIGTERM, syscall.SIGKILL))
	r.randomPhase(60)
	if r.usesAuth {
		r.authPhase()
	}
	if r.oneIn(2) {
		r.compact(r.retainedRevision())
	}
	const entries = snapshotCount + catchUpEntries
	r.write(r.source(r.patterns...), 4*entries, 4, entries, 32)
	r.step("return of %v", s)
	r.catchUp(s, s.raftSnapshotsReceived(), catchUpsOfOurs, catchUpsOfEtcd)
}

// catchUp starts a member, and counts a Raft snapshot only if it did receive one.
func (r *run) catchUp(s *server, receivedBefore int, ofOurs, ofEtcd kind) {
	r.bringUp(s)
	switch {
	case s.raftSnapshotsReceived() == receivedBefore:
	case s.implementation != r.ours:
		r.reached[ofEtcd]++
	default:
		r.reached[ofOurs]++
	}
}
