package main

import (
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

const (
	// Few, so that requests affect each other.
	activeKeys = 60
	leaseIDs   = 12
	watchIDs   = 24
	// Long enough not to expire during a run.
	ttlSeconds = 100_000
	// Maximum nesting of transactions that branch.
	branchingDepth = 3
	// This server rejects deeper nesting whatever --max-txn-ops is (docs/adr/0016-library-limits.md).
	txnDepthMax = 256
)

func (g *generator) keyIndex() int {
	if g.oneIn(5) {
		return g.IntN(g.keys)
	}
	return (g.busy + g.IntN(activeKeys)) % g.keys
}

// keyRange returns a single key, or in one of rangeOneIn cases a range. Both may be invalid.
func (g *generator) keyRange(rangeOneIn int) (key, end []byte) {
	index := g.keyIndex()
	switch {
	case g.oneIn(200):
		return nil, pick(g.Rand, nil, g.keyAt(3))
	case !g.oneIn(rangeOneIn):
	case g.keys <= manyKeys && g.oneIn(2+g.keys/50):
		end = pick(g.Rand, []byte{0}, []byte("b"), []byte("c"))
	default:
		end = g.keyAt(max(0, index-5+g.IntN(activeKeys)))
	}
	return g.keyAt(index), end
}

func (g *generator) lease() int64 { return g.between(1, leaseIDs) }

func (g *generator) anyRevision() int64 {
	switch g.IntN(10) {
	case 0:
		return g.revision + g.between(0, 2)
	case 1:
		return g.compacted + g.between(-1, 1)
	case 2, 3:
		return g.between(g.compacted, g.revision)
	default:
		return 0
	}
}

func (g *generator) put() *pb.PutRequest {
	put := &pb.PutRequest{PrevKv: g.oneIn(2), IgnoreValue: g.oneIn(12), IgnoreLease: g.oneIn(12)}
	put.Key, _ = g.keyRange(1)
	if !put.IgnoreValue || g.oneIn(6) {
		put.Value = g.value(g.IntN(64))
	}
	if g.oneIn(4) && (!put.IgnoreLease || g.oneIn(6)) {
		put.Lease = g.lease()
	}
	return put
}

func (g *generator) get() *pb.RangeRequest {
	bound := func() int64 {
		if g.oneIn(8) {
			return g.between(0, g.revision)
		}
		return 0
	}
	get := &pb.RangeRequest{
		Limit: pick(g.Rand, 0, g.between(-1, 11)), Revision: g.anyRevision(),
		Serializable: g.oneIn(2), KeysOnly: g.oneIn(4), CountOnly: g.oneIn(6),
		MinModRevision: bound(), MaxModRevision: bound(), MinCreateRevision: bound(), MaxCreateRevision: bound(),
	}
	get.Key, get.RangeEnd = g.keyRange(2)
	if g.oneIn(4) {
		get.SortOrder, get.SortTarget = pb.RangeRequest_SortOrder(g.enum(3)), pb.RangeRequest_SortTarget(g.enum(5))
	}
	return get
}

func (g *generator) deleteRange() *pb.DeleteRangeRequest {
	key, end := g.keyRange(8)
	return &pb.DeleteRangeRequest{Key: key, RangeEnd: end, PrevKv: g.oneIn(2)}
}

func (g *generator) condition() *pb.Compare {
	c := &pb.Compare{Result: pb.Compare_CompareResult(g.enum(4)), Target: pb.Compare_CompareTarget(g.enum(5))}
	c.Key, c.RangeEnd = g.keyRange(6)
	operand, number := c.Target, g.between(0, g.revision)
	if g.oneIn(8) {
		// That of another target, or none.
		operand = pb.Compare_CompareTarget(g.IntN(10))
	}
	switch operand {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: number % 4}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: number}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: number}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: g.value(g.IntN(64))}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: g.lease()}
	}
	return c
}

func asOp(request proto.Message) *pb.RequestOp {
	op := &pb.RequestOp{}
	switch request := request.(type) {
	case *pb.PutRequest:
		op.Request = &pb.RequestOp_RequestPut{RequestPut: request}
	case *pb.RangeRequest:
		op.Request = &pb.RequestOp_RequestRange{RequestRange: request}
	case *pb.DeleteRangeRequest:
		op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: request}
	case *pb.TxnRequest:
		op.Request = &pb.RequestOp_RequestTxn{RequestTxn: request}
	}
	return op
}

func (g *generator) txn() *pb.TxnRequest {
	var (
		puts      []*pb.PutRequest
		hasDelete bool
		build     func(depth int) *pb.TxnRequest
	)
	ops := func(depth int) (ops []*pb.RequestOp) {
		for range g.IntN(4) {
			var request proto.Message
			switch n := g.IntN(60); {
			case n < 21:
				puts = append(puts, g.put())
				request = puts[len(puts)-1]
			case n < 30:
				request, hasDelete = g.deleteRange(), true
			case n < 40 && depth < branchingDepth:
				request = build(depth + 1)
			case n < 59:
				request = g.get()
			}
			ops = append(ops, asOp(request))
		}
		return ops
	}
	build = func(depth int) *pb.TxnRequest {
		txn := &pb.TxnRequest{Success: ops(depth), Failure: ops(depth)}
		for range g.IntN(3) {
			txn.Compare = append(txn.Compare, g.condition())
		}
		return txn
	}
	txn := build(0)
	// etcd panics if such a put follows the deletion of its key (docs/reference/compatibility.md).
	if hasDelete {
		for _, put := range puts {
			put.IgnoreValue, put.IgnoreLease = false, false
		}
	}
	return txn
}

// chain nests one operation in transactions, up to one level more than --max-txn-ops allows.
func (g *generator) chain() proto.Message {
	depth := 2 + g.IntN(4)
	if g.nestsDeeply {
		depth = pick(g.Rand, depth, g.logUniform(2, g.txnOpsMax), 1+g.IntN(g.txnOpsMax), g.txnOpsMax+g.IntN(2))
	}
	request := pick[proto.Message](g.Rand, g.put(), g.put(), g.get(), g.deleteRange())
	never := []*pb.Compare{{Key: unusedKey, Result: pb.Compare_GREATER}}
	for range min(depth, txnDepthMax) {
		if ops := []*pb.RequestOp{asOp(request)}; g.oneIn(8) {
			request = &pb.TxnRequest{Compare: never, Failure: ops}
		} else {
			request = &pb.TxnRequest{Success: ops}
		}
	}
	return request
}

func (g *generator) keyRequest() proto.Message {
	switch n := g.IntN(100); {
	case n < 30:
		return g.put()
	case n < 55:
		return g.get()
	case n < 60:
		return streamedRange{g.get()}
	case n < 68:
		return g.deleteRange()
	case n < 72:
		return g.chain()
	default:
		return g.txn()
	}
}

func (g *generator) leaseRequest() proto.Message {
	switch n := g.IntN(30); {
	case n < 1:
		return &pb.LeaseGrantRequest{ID: g.lease(), TTL: math.MaxInt64}
	case n < 15:
		return &pb.LeaseGrantRequest{ID: g.lease(), TTL: ttlSeconds + g.between(0, 100)}
	case n < 20:
		return &pb.LeaseRevokeRequest{ID: g.lease()}
	case n < 26:
		return &pb.LeaseTimeToLiveRequest{ID: g.lease(), Keys: g.oneIn(2)}
	case n < 28:
		return &pb.LeaseKeepAliveRequest{ID: g.lease()}
	default:
		return &pb.LeaseLeasesRequest{}
	}
}

func (g *generator) watch() *pb.WatchCreateRequest {
	watch := &pb.WatchCreateRequest{WatchId: g.between(1, watchIDs), PrevKv: g.oneIn(2), Fragment: g.oneIn(2)}
	watch.Key, watch.RangeEnd = g.keyRange(2)
	if g.oneIn(3) {
		watch.Filters = append(watch.Filters, pb.WatchCreateRequest_FilterType(g.enum(2)))
	}
	return watch
}

// retainedRevision is as often a few revisions below the head as anywhere in the history.
func (g *generator) retainedRevision() int64 {
	oldest := max(g.compacted, 1)
	return pick(g.Rand, g.between(oldest, g.revision), g.revision+1-int64(g.logUniform(1, int(g.revision-oldest+1))))
}
