// etcd's Go client 3.5.0, as in Kubernetes 1.23 and CoreDNS 1.8. It sends "#initially=[...]" with its endpoints as
// :authority, which is not a URI authority.
package clients

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
)

const testDurationMax = 15 * time.Second

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// withClients runs a test with one endpoint and with several, each time with a new client and a key of its own.
func withClients(t *testing.T, test func(t *testing.T, ctx context.Context, client *clientv3.Client, key string)) {
	endpoints := strings.Split(os.Getenv("ETCD_ADDRESSES"), ",")
	for _, count := range []int{1, len(endpoints)} {
		t.Run(fmt.Sprintf("endpoints=%d", count), func(t *testing.T) {
			ctx, cancel := context.WithTimeout(context.Background(), testDurationMax)
			defer cancel()
			client, err := clientv3.New(clientv3.Config{
				Context:   ctx,
				Endpoints: endpoints[:count],
				Username:  os.Getenv("ETCD_USER"),
				Password:  os.Getenv("ETCD_PASSWORD"),
				Logger:    zap.NewNop(),
			})
			must(t, err)
			defer client.Close()
			test(t, ctx, client, t.Name())
		})
	}
}

func TestPutAndGet(t *testing.T) {
	withClients(t, func(t *testing.T, ctx context.Context, client *clientv3.Client, key string) {
		put, err := client.Put(ctx, key, "value")
		must(t, err)
		got, err := client.Get(ctx, key)
		must(t, err)
		equal(t, "keys", len(got.Kvs), 1)
		equal(t, "value", string(got.Kvs[0].Value), "value")
		equal(t, "revision", got.Kvs[0].ModRevision, put.Header.Revision)
	})
}

func TestTxn(t *testing.T) {
	withClients(t, func(t *testing.T, ctx context.Context, client *clientv3.Client, key string) {
		create := func(value string) *clientv3.TxnResponse {
			missing := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
			response, err := client.Txn(ctx).If(missing).Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
			must(t, err)
			return response
		}
		equal(t, "the first succeeded", create("first").Succeeded, true)
		second := create("second")
		equal(t, "the second succeeded", second.Succeeded, false)
		equal(t, "value", string(second.Responses[0].GetResponseRange().Kvs[0].Value), "first")
	})
}

func TestWatch(t *testing.T) {
	withClients(t, func(t *testing.T, ctx context.Context, client *clientv3.Client, key string) {
		put, err := client.Put(ctx, key, "value")
		must(t, err)
		watch := client.Watch(ctx, key, clientv3.WithRev(put.Header.Revision))
		next := func() *clientv3.Event {
			response := <-watch
			must(t, response.Err())
			equal(t, "events", len(response.Events), 1)
			return response.Events[0]
		}
		equal(t, "past value", string(next().Kv.Value), "value")
		_, err = client.Delete(ctx, key)
		must(t, err)
		equal(t, "new event", next().Type, mvccpb.DELETE)
	})
}

func TestLease(t *testing.T) {
	withClients(t, func(t *testing.T, ctx context.Context, client *clientv3.Client, key string) {
		lease, err := client.Grant(ctx, 60)
		must(t, err)
		_, err = client.Put(ctx, key, "value", clientv3.WithLease(lease.ID))
		must(t, err)
		// With authentication, the gRPC proxy of etcd 3.7.1 does not renew this lease.
		if os.Getenv("ETCD_USER") == "" || os.Getenv("ETCD_THROUGH") != "grpc-proxy" {
			renewed, err := client.KeepAliveOnce(ctx, lease.ID)
			must(t, err)
			equal(t, "TTL", renewed.TTL, 60)
		}
		state, err := client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
		must(t, err)
		equal(t, "attached keys", fmt.Sprintf("%s", state.Keys), "["+key+"]")
		_, err = client.Revoke(ctx, lease.ID)
		must(t, err)
		got, err := client.Get(ctx, key)
		must(t, err)
		equal(t, "keys after the revocation", len(got.Kvs), 0)
	})
}

// Later calls refer to :authority in HPACK's dynamic table, and their changing timeouts evict it from there.
func TestManyCallsOnOneConnection(t *testing.T) {
	const writers, putsPerWriter = 4, 100
	withClients(t, func(t *testing.T, ctx context.Context, client *clientv3.Client, key string) {
		// The client would hide a lost connection by opening another.
		_, err := client.Get(ctx, key)
		must(t, err)
		connection := client.ActiveConnection()
		state, changed := connection.GetState(), make(chan bool, 1)
		observing, stop := context.WithCancel(ctx)
		defer stop()
		go func() { changed <- connection.WaitForStateChange(observing, state) }()

		var group errgroup.Group
		for writer := 0; writer < writers; writer++ {
			group.Go(func() (err error) {
				for put := 0; put < putsPerWriter && err == nil; put++ {
					_, err = client.Put(ctx, key, "value")
				}
				return err
			})
		}
		must(t, group.Wait())
		got, err := client.Get(ctx, key)
		must(t, err)
		equal(t, "version", got.Kvs[0].Version, writers*putsPerWriter)
		stop()
		equal(t, "the connection was lost", <-changed, false)
	})
}

func TestPermissions(t *testing.T) {
	if os.Getenv("ETCD_USER") == "" {
		t.Skip("without authentication")
	}
	withClients(t, func(t *testing.T, ctx context.Context, client *clientv3.Client, key string) {
		_, err := client.Put(ctx, "~"+key, "value")
		equal(t, "error", fmt.Sprint(err), rpctypes.ErrPermissionDenied.Error())
	})
}
