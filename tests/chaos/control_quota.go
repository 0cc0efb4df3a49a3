package main

import (
	"context"
	"fmt"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// Every schedule with a multiple of this seed ends near its quota.
	quotaSeeds = 6
	// With half of the keys updated between compactions, the database stays below 80 % of the quota.
	quotaBytes, quotaKeys, quotaValueBytes = 48_000_000, 20_000, 1000
	quotaCycles, quotaBatch                = 5, 100
)

// catchUpNearQuota lets the victim miss several compactions. It comes last, because the other checks need the whole history.
func (t *trial) catchUpNearQuota() {
	t.note("near the quota")
	for _, m := range t.members {
		m.halt(syscall.SIGTERM)
		m.settings = append(m.settings, fmt.Sprint("--quota-backend-bytes=", quotaBytes), "--snapshot-count=100000", "--snapshot-catchup-entries=100000")
		m.start()
		t.awaitRecovery()
	}
	at := t.members[t.bystander]
	t.updateAndCompact(at, 0)
	t.updateAndCompact(at, quotaKeys)
	t.awaitRecovery()
	t.chosen.halt(syscall.SIGTERM)
	for range quotaCycles {
		t.updateAndCompact(at, quotaKeys/2)
	}
	t.chosen.start()
	for end := t.now() + 2*streakLength; t.now() < end; sleep(t.ctx, 20*time.Millisecond) {
		t.tick()
		_, err := call(t.ctx, requestTimeout(), func(ctx context.Context) error {
			_, err := at.kv.Put(ctx, &pb.PutRequest{Key: []byte("probe")})
			return err
		})
		if strings.Contains(errorText(err), "space exceeded") {
			t.violate(belowQuota, nil, "%s rejects writes while %s catches up: %v", at, t.chosen, err)
			return
		}
	}
	t.await(belowQuota, nil, "the catch-up", func(ctx context.Context) error {
		_, err := t.chosen.kv.Range(ctx, &pb.RangeRequest{Key: []byte("probe")})
		return err
	})
}

func (t *trial) updateAndCompact(at *member, keys int) {
	for first := 0; first < keys; first += quotaBatch {
		request := &pb.TxnRequest{}
		for i := range quotaBatch {
			put := &pb.PutRequest{Key: fmt.Append(nil, "quota/", first+i), Value: make([]byte, quotaValueBytes)}
			request.Success = append(request.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		t.await(belowQuota, nil, "an update", func(ctx context.Context) error {
			_, err := at.kv.Txn(ctx, request)
			return err
		})
	}
	t.await(belowQuota, nil, "a compaction", func(ctx context.Context) error {
		reply, err := at.kv.Put(ctx, &pb.PutRequest{Key: []byte("probe")})
		if err == nil {
			_, err = at.kv.Compact(ctx, &pb.CompactionRequest{Revision: reply.Header.Revision, Physical: true})
		}
		return err
	})
}
