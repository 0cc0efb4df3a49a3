package main

import (
	"errors"
	"fmt"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// compare sends a request to the reference and to members, and returns the result on which they must agree.
func (r *run) compare(user string, request proto.Message, members ...*server) result {
	servers := append([]*server{r.reference}, members...)
	results := make([]result, len(servers))
	var calls sync.WaitGroup
	for i, s := range servers {
		calls.Go(func() { results[i] = s.call(user, request) })
	}
	calls.Wait()
	r.unsynced += len(members)
	r.remember(user, request, results[0].err)
	for i, s := range servers {
		switch err := results[i].err; status.Code(err) {
		case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
			fail("%v did not respond to %.600s: %v", s, describe(user, request), err)
		}
		if login, isLogin := request.(*pb.AuthenticateRequest); isLogin && results[i].err == nil {
			s.cluster.tokens[login.Name] = responseOf[*pb.AuthenticateResponse](results[i]).Token
		}
		results[i] = normalize(request, results[i])
		if want, got := results[0], results[i]; i > 0 && !want.equals(got) {
			r.failWithDifference(describe(user, request), s, want.String(), got.String())
		}
	}
	return results[0]
}

func (a result) equals(b result) bool {
	return errors.Is(a.err, b.err) && slices.EqualFunc(a.messages, b.messages, proto.Equal)
}

func (a result) String() string {
	if a.err != nil {
		return a.err.Error()
	}
	return fmt.Sprint(a.messages)
}

func describe(user string, request proto.Message) string {
	return fmt.Sprintf("%s as %.20q {%v}", methodOf(request).Name(), user, request)
}

func (r *run) failWithDifference(what string, s *server, want, got string) {
	r.note("%s\n%v: %s\n%v: %s", what, r.reference, want, s, got)
	same := 0
	for same < min(len(want), len(got)) && want[same] == got[same] {
		same++
	}
	from := max(0, same-150)
	fail("%.600s\n  differs; from character %d:\n  %16v: %.400s\n  %16v: %.400s", what, from, r.reference, want[from:], s, got[from:])
}

// sync waits until all members have applied what was acknowledged, and chooses the one that gets the next requests.
func (r *run) sync() {
	members := r.subject.running()
	if len(members) > 1 && r.unsynced > 0 {
		for _, s := range members {
			s.await(&pb.RangeRequest{Key: unusedKey})
		}
	}
	r.unsynced = 0
	r.target = members[r.routing.IntN(len(members))]
}

// pace keeps a slow member from needing a Raft snapshot, with which it would miss tokens and compaction hashes.
func (r *run) pace() {
	if r.unsynced >= catchUpEntries/3 {
		r.sync()
	}
}

// check compares a read, which has to succeed, on all members. They must be in sync.
func (r *run) check(request proto.Message) result {
	r.pace()
	r.reached[checkRequests]++
	outcome := r.compare(root, request, r.subject.running()...)
	if outcome.err != nil {
		fail("%.600s: %v", describe(root, request), outcome.err)
	}
	return outcome
}

// send compares a request of the workload on one member.
func (r *run) send(user string, request proto.Message) result {
	r.pace()
	outcome := r.compare(user, request, r.target)
	for _, response := range outcome.messages {
		r.revision = max(r.revision, headerOf(response).GetRevision())
	}
	r.count(user, request, outcome)
	return outcome
}

func (r *run) count(user string, request proto.Message, outcome result) {
	countIf := func(kind kind, isReached bool) {
		if isReached {
			r.reached[kind]++
		}
	}
	executed, deepest := 0, 0
	if outcome.err == nil {
		switch request := request.(type) {
		case *pb.TxnRequest:
			walkTxn(request, responseOf[*pb.TxnResponse](outcome), 1, func(_ *pb.RequestOp, _ *pb.ResponseOp, depth int) {
				executed, deepest = executed+1, max(deepest, depth)
			})
		case *pb.PutRequest, *pb.RangeRequest, *pb.DeleteRangeRequest:
			countIf(permittedRequests, r.hasAuth && user != root)
		case *pb.LeaseRevokeRequest:
			r.reached[revokedLeases]++
		case *pb.AuthRoleGrantPermissionRequest:
			r.reached[grantedPermissions]++
		case *pb.AuthRoleAddRequest:
			countIf(longNames, len(request.Name) > pageBytes)
		}
	}
	r.reached[sentRequests]++
	r.reached[sentOperations] += max(executed, 1)
	countIf(deepestTxns, deepest == min(r.txnOpsMax, txnDepthMax))
	countIf(nestedUnderAlarm, deepest > 1 && r.hasAlarm)
	countIf(rejectedRequests, outcome.err != nil)
	countIf(deniedRequests, errors.Is(outcome.err, rpctypes.ErrGRPCPermissionDenied))
	countIf(noSpaceRejections, errors.Is(outcome.err, rpctypes.ErrGRPCNoSpace))
	countIf(corruptRejections, errors.Is(outcome.err, rpctypes.ErrGRPCCorrupt))
}
