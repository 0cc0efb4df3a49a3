package main

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

const (
	listingKeys = 50_000
	// At each retained revision, this many adjacent keys are counted, and the first of them are read.
	windowKeys, windowLimit = 50, 5
	// After this many bytes, the windows omit values. The watch has compared them all.
	windowBytesMax = 1 << 20
)

// everything is both the key and the range end of a request for all keys.
var everything = []byte{0}

// isOnOld reports whether the older etcd runs. It gets only requests to which it responds like the reference.
func (r *run) isOnOld() bool { return r.subject.members[0].implementation == r.old }

// checkState compares the current keys, the hash, leases, alarms, users and roles of every member with the reference.
func (r *run) checkState() {
	r.sync()
	if r.checkKeys(0) >= 1_000_000 {
		r.reached[millionKeys]++
	}
	r.checkHash(0)
	for _, lease := range responseOf[*pb.LeaseLeasesResponse](r.check(&pb.LeaseLeasesRequest{})).Leases {
		r.check(&pb.LeaseTimeToLiveRequest{ID: lease.ID, Keys: true})
	}
	r.check(&pb.AlarmRequest{})
	r.check(&pb.AuthStatusRequest{})
	for _, user := range responseOf[*pb.AuthUserListResponse](r.check(&pb.AuthUserListRequest{})).Users {
		r.check(&pb.AuthUserGetRequest{Name: user})
	}
	for _, role := range responseOf[*pb.AuthRoleListResponse](r.check(&pb.AuthRoleListRequest{})).Roles {
		r.check(&pb.AuthRoleGetRequest{Role: role})
	}
}

// checkKeys compares all keys at a revision. It pages by key range, since with a limit etcd counts the rest each time.
func (r *run) checkKeys(revision int64) (count int64) {
	for index, from := 0, everything; index < r.keys; index += listingKeys {
		end := everything
		if index+listingKeys < r.keys {
			end = r.keyAt(index + listingKeys)
		}
		count += responseOf[*pb.RangeResponse](r.check(&pb.RangeRequest{Key: from, RangeEnd: end, Revision: revision})).Count
		from = end
	}
	return count
}

func (r *run) checkHash(revision int64) {
	request := &pb.HashKVRequest{Revision: revision}
	switch {
	case r.hashIsLost[revision]:
	case r.isOnOld():
		// Its response lacks a field.
		want := responseOf[*pb.HashKVResponse](r.reference.call(root, request))
		got := responseOf[*pb.HashKVResponse](r.target.call(root, request))
		if want.Hash != got.Hash || want.CompactRevision != got.CompactRevision {
			r.failWithDifference(describe(root, request), r.target, want.String(), got.String())
		}
	default:
		r.check(request)
	}
}

// awaitCompaction waits for the members that did not get the request. The hash that a completed compaction caches has
// the previous compact revision.
func (r *run) awaitCompaction() {
	requested := r.target
	r.sync()
	for _, s := range r.subject.running() {
		if s != requested && !eventually(func() bool {
			return responseOf[*pb.HashKVResponse](s.call(root, &pb.HashKVRequest{Revision: r.compacted})).CompactRevision < r.compacted
		}) {
			fail("%v has no hash of the compaction", s)
		}
	}
}

// checkHistory compares every retained event, and a range at every retained revision.
func (r *run) checkHistory() {
	oldest := max(r.compacted, 1)
	replay := r.openWatchers(r.subject.running()...)
	replay.create(&pb.WatchCreateRequest{
		Key: everything, RangeEnd: everything, StartRevision: oldest, PrevKv: true, Fragment: r.oneIn(2), WatchId: 1,
	})
	if r.compacted > 1 && r.oneIn(4) && !r.isOnOld() {
		r.check(createRequest(&pb.WatchCreateRequest{Key: unusedKey, StartRevision: 1}))
	}
	replay.close()

	var windows []*pb.RequestOp
	for revision := oldest; revision <= r.revision; revision++ {
		index := max(0, r.keyIndex()-windowLimit)
		windows = append(windows, asOp(&pb.RangeRequest{
			Key: r.keyAt(index), RangeEnd: r.keyAt(index + windowKeys), Limit: windowLimit, Revision: revision,
		}))
	}
	readBytes := 0
	for ops := range slices.Chunk(windows, 64) {
		for _, op := range ops {
			op.GetRequestRange().KeysOnly = readBytes > windowBytesMax && !r.isOnOld()
		}
		readBytes += proto.Size(r.check(&pb.TxnRequest{Success: ops}).messages[0])
	}
	r.reached[checkedRevisions] += len(windows)

	if oldest < r.revision {
		r.checkKeys(oldest)
		revision := r.between(oldest, r.revision)
		r.check(&pb.RangeRequest{Key: everything, RangeEnd: everything, Revision: revision, CountOnly: true})
		r.checkHash(revision)
	}
	r.checkHash(oldest)
}
