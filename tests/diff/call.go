package main

import (
	"context"
	"fmt"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// streamedRange is a request for RangeStream, the only method that its request type does not identify.
type streamedRange struct{ *pb.RangeRequest }

// result is the outcome of a call. Only streams have more than one message.
type result struct {
	messages []proto.Message
	err      error
}

var services = new(pb.RangeRequest).ProtoReflect().Descriptor().ParentFile().Services()

func methodOf(request proto.Message) protoreflect.MethodDescriptor {
	if _, isStream := request.(streamedRange); isStream {
		return services.ByName("KV").Methods().ByName("RangeStream")
	}
	input := request.ProtoReflect().Descriptor()
	for i := range services.Len() {
		methods := services.Get(i).Methods()
		for j := range methods.Len() {
			if methods.Get(j).Input() == input {
				return methods.Get(j)
			}
		}
	}
	panic("no method takes " + input.FullName())
}

func (s *server) contextOf(user string) context.Context {
	if token := s.cluster.tokens[user]; token != "" {
		return metadata.AppendToOutgoingContext(s.alive, "token", token)
	}
	return s.alive
}

// call sends one request. It reads a watch only until it is created or, if it starts at revision 1, cancelled.
func (s *server) call(user string, request proto.Message) (outcome result) {
	ctx, cancel := context.WithTimeout(s.contextOf(user), hangMax)
	defer cancel()
	method := methodOf(request)
	output, err := protoregistry.GlobalTypes.FindMessageByName(method.Output().FullName())
	must(err)
	watch, isWatch := request.(*pb.WatchRequest)
	stream, err := s.connection.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: isWatch},
		fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name()))
	if err != nil {
		return result{err: err}
	}
	if err := stream.SendMsg(request); err != nil && err != io.EOF {
		return result{err: err}
	}
	for {
		response := output.New().Interface()
		if err := stream.RecvMsg(response); err == io.EOF {
			return outcome
		} else if err != nil {
			return result{err: err}
		}
		outcome.messages = append(outcome.messages, response)
		if isWatch && (watch.GetCreateRequest().StartRevision != 1 || len(outcome.messages) == 2) {
			return outcome
		}
	}
}

// responseOf returns the response of a call that has to succeed.
func responseOf[T proto.Message](outcome result) T {
	if outcome.err != nil {
		fail("expected %T: %v", *new(T), outcome.err)
	}
	return outcome.messages[0].(T)
}

// await repeats a request as root until it succeeds.
func (s *server) await(request proto.Message) (outcome result) {
	if !eventually(func() bool {
		outcome = s.call(root, request)
		return outcome.err == nil || s.alive.Err() != nil
	}) || outcome.err != nil {
		fail("%v: %s: %v", s, methodOf(request).Name(), outcome.err)
	}
	return outcome
}

func (s *server) status() *pb.StatusResponse {
	return responseOf[*pb.StatusResponse](s.await(&pb.StatusRequest{}))
}

func headerOf(response proto.Message) *pb.ResponseHeader {
	if chunk, isChunk := response.(*pb.RangeStreamResponse); isChunk {
		return chunk.GetRangeResponse().GetHeader()
	}
	return response.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader()
}
