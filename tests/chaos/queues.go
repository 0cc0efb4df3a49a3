package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	queuePrefix = "queue/"
	// Long enough to wait, give up and continue elsewhere during a fault.
	sessionSeconds = 6
)

// service is Lock or Election. Their messages have the same field numbers, and are encoded here because their Go types are
// in the module of etcd's server.
type service struct{ name, acquire, release string }

var services = []service{
	{"lock", "/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock"},
	{"election", "/v3electionpb.Election/Campaign", "/v3electionpb.Election/Resign"},
}

// contender is a lease that competes for a lock or in an election.
type contender struct {
	service
	queue string
	lease int64
}

func (c contender) key() string { return fmt.Sprintf("%s/%x", c.queue, c.lease) }

// join returns a revision at which the key existed, and what leave needs.
func (c contender) join(ctx context.Context, m *member) (revision int64, ownership []byte, err error) {
	request := protowire.AppendTag(bytesField([]byte(c.queue)), 2, protowire.VarintType)
	reply, err := invoke(ctx, m, c.acquire, protowire.AppendVarint(request, uint64(c.lease)))
	if err != nil {
		return 0, nil, err
	}
	var header pb.ResponseHeader
	err = proto.Unmarshal(reply[1], &header)
	return header.Revision, reply[2], err
}

func (c contender) leave(ctx context.Context, m *member, ownership []byte) error {
	_, err := invoke(ctx, m, c.release, bytesField(ownership))
	return err
}

func bytesField(value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, 1, protowire.BytesType), value)
}

// invoke returns the fields of a response that has only messages and bytes.
func invoke(ctx context.Context, m *member, method string, request []byte) (map[protowire.Number][]byte, error) {
	var in, out emptypb.Empty
	in.ProtoReflect().SetUnknown(request)
	if err := m.Invoke(ctx, method, &in, &out); err != nil {
		return nil, err
	}
	fields := map[protowire.Number][]byte{}
	for rest := out.ProtoReflect().GetUnknown(); len(rest) > 0; {
		number, kind, length := protowire.ConsumeField(rest)
		if length < 0 || kind != protowire.BytesType {
			return nil, errors.New("unexpected field in the response")
		}
		fields[number], _ = protowire.ConsumeBytes(rest[protowire.SizeTag(number):])
		rest = rest[length:]
	}
	return fields, nil
}

// useServices acquires a lock or leadership up to three times per lease, and then lets the lease expire.
func (c *client) useServices() {
	for c.pace() {
		s := services[c.id%len(services)]
		lease, isAlive := c.grant(c.target(), sessionSeconds)
		// Its deletion tells the end of the lease from other deletions.
		isAlive = isAlive && c.acquire(c.target(), fmt.Sprint(lockPrefix, "session/", lease), lease)
		var abandoned []*member
		for turn := 0; isAlive && turn < 3; turn++ {
			isAlive = c.takeTurn(contender{s, queuePrefix + s.name, lease}, &abandoned)
		}
	}
}

// takeTurn gives up its calls early, and repeats them at any member. It returns whether the lease can be used again.
func (c *client) takeTurn(own contender, abandoned *[]*member) bool {
	isAlive := func() bool {
		ttl, err := c.keepAlive(c.target(), own.lease)
		return (err != nil || ttl > 0) && c.pace()
	}
	for isAlive() {
		h := hold{key: own.key(), member: c.target()}
		var ownership []byte
		// Some calls end while they join the queue, most while they wait.
		patience := time.Duration(c.random.Int64N(int64(2*time.Second))) >> (c.random.IntN(4) / 3 * 6)
		if _, err := call(c.ctx, patience, func(ctx context.Context) (err error) {
			h.revision, ownership, err = own.join(ctx, h.member)
			return err
		}); err != nil {
			if !slices.Contains(*abandoned, h.member) {
				*abandoned = append(*abandoned, h.member)
			}
			continue
		}
		h.acquired, h.abandoned = c.now(), slices.Clone(*abandoned)
		// Some holders outlast a fault.
		length := time.Duration(c.random.Int64N(int64(10*time.Second))) >> min(4, c.random.IntN(6))
		for c.now() < h.acquired+length && isAlive() {
		}
		c.recordHold(h)
		// A release that fails may still be applied, and would hit the next turn.
		_, err := call(c.ctx, 2*electionTimeout, func(ctx context.Context) error { return own.leave(ctx, c.target(), ownership) })
		return err == nil
	}
	return false
}

// recordHold precedes the release.
func (h *history) recordHold(held hold) {
	held.released = h.now()
	h.lock.Lock()
	defer h.lock.Unlock()
	h.holds = append(h.holds, held)
}
