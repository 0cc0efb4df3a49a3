package main

import (
	"context"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/stats"
)

// connection is plain gRPC to one member. etcd's client would hide retries and which member has answered.
type connection struct {
	*grpc.ClientConn
	kv          pb.KVClient
	leases      pb.LeaseClient
	watches     pb.WatchClient
	cluster     pb.ClusterClient
	maintenance pb.MaintenanceClient
	auth        pb.AuthClient
	// Forgets the token.
	logOut func()
}

func connect(address string, options ...grpc.DialOption) *connection {
	c, err := grpc.NewClient("passthrough:///"+address, append(options,
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(), grpc.WithStatsHandler(trailers{}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(256<<20)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second},
			MinConnectTimeout: 20 * time.Second,
		}))...)
	must(err)
	return &connection{
		c, pb.NewKVClient(c), pb.NewLeaseClient(c), pb.NewWatchClient(c), pb.NewClusterClient(c), pb.NewMaintenanceClient(c),
		pb.NewAuthClient(c), func() {},
	}
}

type outcome string

const (
	acknowledged outcome = "acknowledged"
	// The server has responded with an error.
	refused outcome = "refused"
	// The connection broke, or the client gave up.
	unknown outcome = "unknown"
)

// call makes one request. It cancels instead of setting a deadline, which the server would turn into a response.
func call(ctx context.Context, patience time.Duration, request func(context.Context) error) (outcome, error) {
	var hasTrailer atomic.Bool
	ctx, cancel := context.WithCancel(context.WithValue(ctx, trailers{}, &hasTrailer))
	defer cancel()
	defer time.AfterFunc(patience, cancel).Stop()
	err := request(ctx)
	switch {
	case err == nil:
		return acknowledged, nil
	case hasTrailer.Load() && ctx.Err() == nil:
		return refused, err
	default:
		return unknown, err
	}
}

// trailers notices that a status came from the server. gRPC makes up the same codes for a broken connection.
type trailers struct{}

func (trailers) HandleRPC(ctx context.Context, event stats.RPCStats) {
	if _, is := event.(*stats.InTrailer); is {
		if hasTrailer, found := ctx.Value(trailers{}).(*atomic.Bool); found {
			hasTrailer.Store(true)
		}
	}
}

func (trailers) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (trailers) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (trailers) HandleConn(context.Context, stats.ConnStats)                       {}
