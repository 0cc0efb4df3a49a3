package main

import (
	"context"
	"net"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestOnlyAResponseIsARefusal(t *testing.T) {
	for name, c := range map[string]struct {
		handle   func(*grpc.Server, grpc.ServerStream)
		patience time.Duration
		wanted   outcome
	}{
		"error":             {func(*grpc.Server, grpc.ServerStream) {}, hangMax, refused},
		"broken connection": {func(s *grpc.Server, call grpc.ServerStream) { go s.Stop(); <-call.Context().Done() }, hangMax, unknown},
		"silence":           {func(_ *grpc.Server, call grpc.ServerStream) { <-call.Context().Done() }, 100 * ms, unknown},
	} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		var server *grpc.Server
		server = grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, call grpc.ServerStream) error {
			c.handle(server, call)
			return status.Error(codes.Unavailable, "etcdserver: request timed out")
		}))
		go server.Serve(listener)
		connection := connect(listener.Addr().String())
		found, err := call(t.Context(), c.patience, func(ctx context.Context) error {
			_, err := connection.kv.Put(ctx, &pb.PutRequest{})
			return err
		})
		if found != c.wanted {
			t.Errorf("%s: %s (%v)", name, found, err)
		}
		connection.Close()
		server.Stop()
	}
}
