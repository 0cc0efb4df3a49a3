package main

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

const rootUser, rootPassword = "root", "chaos"

func (r *round) enableAuth() {
	r.note("enable authentication")
	auth := r.members[0].auth
	r.await(recovery, nil, "the root user", func(ctx context.Context) error {
		_, err := auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: rootUser, Password: rootPassword})
		if err == nil || errors.Is(err, rpctypes.ErrGRPCUserAlreadyExist) {
			_, err = auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: rootUser, Role: "root"})
		}
		return err
	})
	r.await(recovery, nil, "authentication", func(ctx context.Context) error {
		// An earlier attempt may have succeeded.
		_, _ = auth.AuthEnable(ctx, &pb.AuthEnableRequest{})
		_, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: rootUser, Password: rootPassword})
		return err
	})
	r.needsLogin.Store(true)
	r.awaitRecovery()
}

// login is the token of one connection. A shared one would make an isolated member wait for logins that it has missed.
type login struct {
	*round
	token atomic.Value
}

// dial returns a connection that logs in when it has to.
func (r *round) dial(m *member, options ...grpc.DialOption) *connection {
	l := &login{round: r}
	c := connect(m.address+":2379", append(options, grpc.WithUnaryInterceptor(l.unary), grpc.WithStreamInterceptor(l.stream))...)
	c.logOut = func() { l.token.Store("") }
	return c
}

func (l *login) unary(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, next grpc.UnaryInvoker, options ...grpc.CallOption) error {
	if !l.needsLogin.Load() || method == pb.Auth_Authenticate_FullMethodName {
		return next(ctx, method, in, out, conn, options...)
	}
	for isRetry := false; ; isRetry = true {
		signed, err := l.sign(ctx, conn)
		if err != nil {
			return err
		}
		if err = next(signed, method, in, out, conn, options...); isRetry || !errors.Is(err, rpctypes.ErrGRPCInvalidAuthToken) {
			return err
		}
		l.token.Store("")
		// That response says nothing about the outcome of the retry.
		if hasTrailer, found := ctx.Value(trailers{}).(*atomic.Bool); found {
			hasTrailer.Store(false)
		}
	}
}

// stream leaves it to the unary calls of its connection to replace a rejected token.
func (l *login) stream(ctx context.Context, kind *grpc.StreamDesc, conn *grpc.ClientConn, method string, next grpc.Streamer, options ...grpc.CallOption) (_ grpc.ClientStream, err error) {
	if l.needsLogin.Load() {
		if ctx, err = l.sign(ctx, conn); err != nil {
			return nil, err
		}
	}
	return next(ctx, kind, conn, method, options...)
}

func (l *login) sign(ctx context.Context, conn *grpc.ClientConn) (context.Context, error) {
	token, _ := l.token.Load().(string)
	if token == "" {
		own := context.WithValue(ctx, trailers{}, nil)
		request := &pb.AuthenticateRequest{Name: rootUser, Password: rootPassword}
		reply, err := pb.NewAuthClient(conn).Authenticate(own, request)
		if errors.Is(err, rpctypes.ErrGRPCNotSupportedForLearner) {
			for i := 0; err != nil && i < len(l.members); i++ {
				reply, err = l.members[i].auth.Authenticate(own, request)
			}
		}
		if err != nil {
			return nil, err
		}
		token = reply.Token
		l.token.Store(token)
	}
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token), nil
}

// asksForLogin returns whether a new token helps against this reason for rejecting a watch.
func asksForLogin(reason string) bool {
	return strings.Contains(reason, rpctypes.ErrInvalidAuthToken.Error()) || strings.Contains(reason, rpctypes.ErrAuthOldRevision.Error())
}
