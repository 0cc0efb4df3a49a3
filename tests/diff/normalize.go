package main

import (
	"bytes"
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// Go's sort is stable up to this number of elements.
const stableSortMax = 12

// normalize removes what may differ between two clusters of etcd, and the order of ties (docs/reference/compatibility.md).
func normalize(request proto.Message, outcome result) result {
	for _, message := range outcome.messages {
		if header := headerOf(message); header != nil {
			header.ClusterId, header.MemberId, header.RaftTerm = 0, 0, 0
		}
		switch response := message.(type) {
		case *pb.RangeResponse:
			normalizeRange(request.(*pb.RangeRequest), response)
		case *pb.RangeStreamResponse:
			dropLeases(request.(streamedRange).RangeRequest, response.GetRangeResponse())
		case *pb.TxnResponse:
			walkTxn(request.(*pb.TxnRequest), response, 1, func(op *pb.RequestOp, response *pb.ResponseOp, _ int) {
				if op.GetRequestRange() != nil && response.GetResponseRange() != nil {
					normalizeRange(op.GetRequestRange(), response.GetResponseRange())
				}
			})
		case *pb.LeaseTimeToLiveResponse:
			response.TTL = min(response.TTL, 1)
			slices.SortFunc(response.Keys, bytes.Compare)
		case *pb.LeaseLeasesResponse:
			slices.SortFunc(response.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
		case *pb.AlarmResponse:
			slices.SortFunc(response.Alarms, func(a, b *pb.AlarmMember) int {
				return cmp.Or(cmp.Compare(a.MemberID, b.MemberID), cmp.Compare(a.Alarm, b.Alarm))
			})
		case *pb.AuthenticateResponse:
			response.Token = ""
		}
	}
	if stream, isStream := request.(streamedRange); isStream && stream.SortTarget != pb.RangeRequest_KEY {
		outcome.messages = normalizeChunks(stream.RangeRequest, outcome.messages)
	}
	return outcome
}

// walkTxn visits the operations that were executed, except for the nested transactions themselves.
func walkTxn(request *pb.TxnRequest, response *pb.TxnResponse, depth int, visit func(*pb.RequestOp, *pb.ResponseOp, int)) {
	ops := request.Failure
	if response.GetSucceeded() {
		ops = request.Success
	}
	for i, op := range ops[:min(len(ops), len(response.GetResponses()))] {
		if nested := op.GetRequestTxn(); nested != nil {
			walkTxn(nested, response.Responses[i].GetResponseTxn(), depth+1, visit)
		} else {
			visit(op, response.Responses[i], depth)
		}
	}
}

// dropLeases removes the leases that etcd 3.7 omits with keys_only, unlike its predecessors and this server.
func dropLeases(request *pb.RangeRequest, response *pb.RangeResponse) {
	if request.KeysOnly && request.SortTarget != pb.RangeRequest_VALUE {
		for _, kv := range response.GetKvs() {
			kv.Lease = 0
		}
	}
}

func normalizeRange(request *pb.RangeRequest, response *pb.RangeResponse) {
	dropLeases(request, response)
	hasFilters := request.MinModRevision|request.MaxModRevision|request.MinCreateRevision|request.MaxCreateRevision != 0
	sorted := response.Count
	// Without a sort order, etcd applies the limit plus one before sorting.
	if request.Limit > 0 && request.SortOrder == pb.RangeRequest_NONE && !hasFilters {
		sorted = min(sorted, request.Limit+1)
	}
	if sorted > stableSortMax && request.SortTarget != pb.RangeRequest_KEY {
		normalizeTies(request.SortTarget, response)
	}
}

// normalizeTies sorts ties by key, and blanks those at the limit, of which etcd may return any.
func normalizeTies(target pb.RangeRequest_SortTarget, response *pb.RangeResponse) {
	sortKey := func(kv *mvccpb.KeyValue) *mvccpb.KeyValue {
		switch target {
		case pb.RangeRequest_VERSION:
			return &mvccpb.KeyValue{Version: kv.Version}
		case pb.RangeRequest_CREATE:
			return &mvccpb.KeyValue{CreateRevision: kv.CreateRevision}
		case pb.RangeRequest_MOD:
			return &mvccpb.KeyValue{ModRevision: kv.ModRevision}
		default:
			return &mvccpb.KeyValue{Value: kv.Value}
		}
	}
	for rest := response.Kvs; len(rest) > 0; {
		tie, count := sortKey(rest[0]), 1
		for count < len(rest) && proto.Equal(tie, sortKey(rest[count])) {
			count++
		}
		if count == len(rest) && response.More {
			for i := range rest {
				rest[i] = tie
			}
		}
		slices.SortFunc(rest[:count], func(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
		rest = rest[count:]
	}
}

// normalizeChunks ends a stream at its first chunk that is sorted unstably, since the next starts after its last key.
func normalizeChunks(request *pb.RangeRequest, chunks []proto.Message) []proto.Message {
	for i, message := range chunks {
		chunk := message.(*pb.RangeStreamResponse).GetRangeResponse()
		if i < len(chunks)-1 || chunk.GetMore() {
			// One more element was sorted than the chunk contains.
			if len(chunk.GetKvs()) >= stableSortMax {
				return chunks[:i]
			}
		} else if len(chunk.GetKvs()) > stableSortMax {
			normalizeTies(request.SortTarget, chunk)
		}
	}
	return chunks
}
