package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const registers = 8

// workloads are the kinds of clients. The roaming ones choose a member for each request.
var workloads = []struct {
	roaming int
	// Whether one more stays with each member.
	hasResidents bool
	run          func(*client)
}{
	{2, true, (*client).useRegisters},
	{1, true, (*client).writeInOrder},
	{2, true, (*client).holdLocks},
	{0, true, (*client).administer},
	{6, false, (*client).useServices},
	{2, false, (*client).useEtcdctl},
	{4, false, (*client).holdWithEtcdctl},
	{1, false, (*client).abandonLeases},
}

type client struct {
	*round
	// Ends with the load.
	load   context.Context
	id     int
	random *rand.Rand
	// Nil if it roams.
	home   *member
	writes int
}

func (r *round) startClients(load context.Context, running *sync.WaitGroup) {
	id := 0
	for _, w := range workloads {
		homes := make([]*member, w.roaming)
		if w.hasResidents {
			homes = append(homes, r.members...)
		}
		for _, home := range homes {
			id++
			c := &client{round: r, load: load, id: id, random: rand.New(rand.NewPCG(^r.seed, uint64(id))), home: home}
			running.Go(func() { w.run(c) })
		}
	}
}

// pace waits until the next request is due, and returns whether the load goes on.
func (c *client) pace() bool {
	sleep(c.load, time.Duration(c.random.Int64N(int64(2*time.Second)/int64(*rate))))
	return c.load.Err() == nil
}

func (c *client) target() *member {
	if c.home != nil {
		return c.home
	}
	return c.members[c.random.IntN(len(c.members))]
}

// useRegisters shares keys with other clients. It gives up early, to keep sending requests during a fault.
func (c *client) useRegisters() {
	var known [registers]int64
	for c.pace() {
		i, kind := c.random.IntN(registers), []operationKind{get, get, put, swap}[c.random.IntN(4)]
		o := c.perform(operation{kind: kind, key: fmt.Sprint("register/", i), expected: known[i]}, 2*electionTimeout)
		if known[i] = o.read.revision; o.wrote {
			known[i] = o.revision
		}
	}
}

// writeInOrder waits for the server's response to each write, and then sends the next.
func (c *client) writeInOrder() {
	for c.pace() {
		c.perform(operation{kind: put, key: fmt.Sprint("ordered/", c.id)}, requestTimeout()+time.Second)
	}
}

// perform puts a unique prefix before the value of a write.
func (c *client) perform(o operation, patience time.Duration) operation {
	if o.kind != get {
		c.writes++
		o.value = fmt.Sprint(c.id, "-", c.writes) + o.value
	}
	o.client, o.member, o.sent = c.id, c.target(), c.now()
	result, err := call(c.ctx, patience, o.send)
	o.outcome, o.failure, o.returned = result, errorText(err), c.now()
	c.lock.Lock()
	defer c.lock.Unlock()
	c.operations = append(c.operations, o)
	return o
}

func (o *operation) send(ctx context.Context) (err error) {
	read, write := &pb.RangeRequest{Key: []byte(o.key)}, &pb.PutRequest{Key: []byte(o.key), Value: []byte(o.value)}
	var found *pb.RangeResponse
	switch o.kind {
	case get:
		found, err = o.member.kv.Range(ctx, read)
		o.revision = found.GetHeader().GetRevision()
	case put:
		var reply *pb.PutResponse
		reply, err = o.member.kv.Put(ctx, write)
		o.term, o.revision, o.wrote = reply.GetHeader().GetRaftTerm(), reply.GetHeader().GetRevision(), err == nil
	case swap:
		var reply *pb.TxnResponse
		request := putIfUnchanged(write, o.expected)
		request.Failure = []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: read}}}
		reply, err = o.member.kv.Txn(ctx, request)
		o.term, o.revision, o.wrote = reply.GetHeader().GetRaftTerm(), reply.GetHeader().GetRevision(), reply.GetSucceeded()
		for _, response := range reply.GetResponses() {
			found = response.GetResponseRange()
		}
	}
	for _, kv := range found.GetKvs() {
		o.read = register{string(kv.Value), kv.ModRevision}
	}
	return err
}

// putIfUnchanged requires that the key does not exist if the revision is 0.
func putIfUnchanged(write *pb.PutRequest, revision int64) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: write.Key, Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: revision}}},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: write}}},
	}
}
