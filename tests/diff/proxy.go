package main

import (
	"context"
	"fmt"
	"math"
	"slices"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"tests/launch"
)

// etcd splits a catch-up of more revisions, with the latest revision in each header. Its proxy then loses events.
const proxiedRevisionsMax = 1000

// checkProxiedWatch compares a catch-up through etcd's gRPC proxy, which merges it with a live watch as soon as a header says
// that it has caught up. The proxy supports neither watch IDs nor progress requests, so the other watches cannot go through it.
func (r *run) checkProxiedWatch() {
	r.step("watch through etcd's proxy")
	member, address := r.subject.running()[0], freeAddress()
	command := r.command(context.Background(), r.upstream.etcd, "grpc-proxy", "start", "--endpoints="+member.client,
		"--listen-addr="+address, "--data-dir="+r.directory+"/proxy", fmt.Sprint("--max-recv-bytes=", math.MaxInt32))
	process, err := launch.Start(command, r.directory+"/proxy.log")
	must(err)
	defer process.Stop(syscall.SIGKILL, hangMax)
	connection, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.WaitForReady(true)))
	must(err)
	defer connection.Close()
	proxy := *member
	proxy.member, proxy.connection = "the proxy before "+member.member, connection

	// More than one of this server's responses holds.
	for index := range 6 {
		r.sendBulk(&pb.TxnRequest{Success: []*pb.RequestOp{r.writeOp(index, false, txnBytesMax/2)}})
	}
	r.sync()
	last := r.revision
	events := func(s *server, start int64) (*watchStream, []proto.Message) {
		stream := openWatchStream(s)
		must(stream.stream.Send(createRequest(&pb.WatchCreateRequest{Key: everything, RangeEnd: everything, StartRevision: start})))
		if stream.readUntil(waitMax, func(response *pb.WatchResponse) bool {
			count := len(response.Events)
			return count > 0 && response.Events[count-1].Kv.ModRevision == last
		}) == nil {
			fail("a watcher of %v from revision %d does not reach %d", s, start, last)
		}
		// Without the response to the request.
		return stream, stream.seen[0][1:]
	}
	live, _ := events(&proxy, last)
	defer live.close()
	start := max(r.compacted+1, last-proxiedRevisionsMax+1, 1)
	reference, want := events(r.reference, start)
	defer reference.close()
	behind, got := events(&proxy, start)
	defer behind.close()
	if !slices.EqualFunc(want, got, proto.Equal) {
		r.failWithDifference("the events through etcd's proxy", member, fmt.Sprint(len(want)), fmt.Sprint(len(got)))
	}
	r.reached[proxiedEvents] += len(want)
}
