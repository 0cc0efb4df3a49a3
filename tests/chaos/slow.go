package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// A slow transaction compares all of these keys many times.
	ballastKeys, txnOpsMax = 4000, 10000
	// How long it takes at its target, and at most at any member: every member applies it, and servers differ in speed.
	slowApplyTime, slowApplyTimeMax = 400 * time.Millisecond, 1500 * time.Millisecond
)

func compareBallast(count int, then *pb.RequestOp) *pb.TxnRequest {
	compare := &pb.Compare{
		Key: []byte("ballast/"), RangeEnd: []byte("ballast0"),
		Target: pb.Compare_VALUE, Result: pb.Compare_NOT_EQUAL, TargetUnion: &pb.Compare_Value{Value: []byte("x")},
	}
	return &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{compare}, count), Success: []*pb.RequestOp{then}}
}

func putOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}}
}

func (s *step) commit(m *member, what string, txn *pb.TxnRequest) {
	s.await(recovery, nil, what+" at "+m.String(), func(ctx context.Context) error {
		reply, err := m.kv.Txn(ctx, txn)
		if err == nil && !reply.Succeeded {
			return errors.New("a comparison has failed")
		}
		return err
	})
}

// slowTxn returns a write that keeps the state machine of the target busy. All members must be running.
func (s *step) slowTxn(target *member) *pb.TxnRequest {
	if !s.hasBallast {
		txn := &pb.TxnRequest{}
		for i := range ballastKeys {
			txn.Success = append(txn.Success, putOp(fmt.Sprint("ballast/", i)))
		}
		s.commit(target, "a large transaction", txn)
		s.hasBallast = true
		// Keys that are still in a write buffer are read at another speed.
		for _, m := range s.members {
			s.await(recovery, nil, "a defragmentation at "+m.String(), func(ctx context.Context) error {
				_, err := m.maintenance.Defragment(ctx, &pb.DefragmentRequest{})
				return err
			})
		}
		s.awaitRecovery()
	}
	count := min(txnOpsMax, int(slowApplyTime/s.compareTime(target)))
	for _, m := range without(s.members, target) {
		count = min(count, int(slowApplyTimeMax/s.compareTime(m)))
	}
	count = max(1, count)
	s.note("a slow transaction has %d comparisons", count)
	return compareBallast(count, putOp("probe"))
}

// compareTime measures one comparison of the ballast. The fastest sample is the least affected by other processes.
func (s *step) compareTime(m *member) time.Duration {
	const samples, count = 4, 4
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("probe"), Serializable: true}}}
	fastest := hangMax
	for range samples {
		began := time.Now()
		s.commit(m, "a read-only transaction", compareBallast(count, read))
		fastest = min(fastest, time.Since(began))
	}
	return fastest / count
}

// attempt sends one request, which a fault may interrupt.
func (s *step) attempt(what string, request func(context.Context) error) {
	began := time.Now()
	result, err := call(s.ctx, requestTimeout(), request)
	s.note("%s: %s after %v %s", what, result, time.Since(began).Round(time.Millisecond), errorText(err))
}

// startSlowApply returns while the members are probably applying the transaction.
func (s *step) startSlowApply(via *member, txn *pb.TxnRequest, running *sync.WaitGroup) {
	running.Go(func() {
		s.attempt("slow transaction at "+via.name, func(ctx context.Context) error {
			_, err := via.kv.Txn(ctx, txn)
			return err
		})
	})
	s.sleep(slowApplyTime/8, slowApplyTime/4)
}

// slowApply fills the queues in front of a busy state machine.
func (s *step) slowApply(m *member) {
	var running sync.WaitGroup
	defer running.Wait()
	s.startSlowApply(m, s.slowTxn(m), &running)
	for i := range 600 {
		// Keys of their own, so that the revisions show the order.
		running.Go(func() {
			_, _ = call(s.ctx, requestTimeout(), func(ctx context.Context) error {
				_, err := m.kv.Put(ctx, &pb.PutRequest{Key: fmt.Append(nil, "burst/", i)})
				return err
			})
		})
		// Otherwise they would arrive as a few batches.
		time.Sleep(time.Millisecond)
	}
}

// slowDisk freezes and thaws a disk in turn, until its result is called or the step ends.
func (s *step) slowDisk(m *member) (heal func()) {
	// Running fsfreeze this often would take much CPU time.
	const fifreeze, fithaw = 0xc0045877, 0xc0045878
	s.note("slow down the disk of %s", m.name)
	disk, err := os.Open(m.disk)
	must(err)
	ctx, cancel := context.WithCancel(s.ctx)
	random, result := rand.New(rand.NewPCG(s.random.Uint64(), 0)), make(chan error, 1)
	hold := func(request uintptr, most time.Duration) {
		if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, disk.Fd(), request, 0); errno != 0 {
			must(fmt.Errorf("cannot freeze or thaw %s: %w", m.disk, errno))
		}
		sleep(ctx, time.Duration(random.Int64N(int64(most))))
	}
	go func() {
		result <- try(func() {
			for ctx.Err() == nil {
				hold(fifreeze, 400*time.Millisecond)
				hold(fithaw, 20*time.Millisecond)
			}
		})
	}()
	heal = sync.OnceFunc(func() { cancel(); must(errors.Join(<-result, disk.Close())) })
	s.undo.add(heal)
	return heal
}
