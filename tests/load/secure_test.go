package load

import (
	"context"
	"crypto/tls"
	"fmt"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	secureWriters = 40
	secureRounds  = 300
)

// A workload like that of Kubernetes on three members with TLS and authentication. `make profile` records it.
func TestSecureCluster(t *testing.T) {
	ctx := within(t, 5*time.Minute)
	members := prepareLinked(t, []string{*binary, *binary, *binary}, "https://", 0, "--auto-tls", "--peer-auto-tls")
	for _, m := range members {
		m.launch()
	}
	for _, m := range members {
		m.awaitHealth()
	}
	connect := func(m *linked, user string) *clientv3.Client {
		config := clientv3.Config{Endpoints: []string{"https://" + m.client}, TLS: &tls.Config{InsecureSkipVerify: true}, Logger: zap.NewNop()}
		if user != "" {
			config.Username, config.Password = user, password
		}
		c, err := clientv3.New(config)
		must(t, err)
		t.Cleanup(func() { c.Close() })
		return c
	}
	allowRegistry(ctx, t, connect(members[0], ""))
	var clients []*clientv3.Client
	for i := range secureWriters / 4 {
		clients = append(clients, connect(members[i%len(members)], "application"))
	}

	events := clients[1].Watch(ctx, "/registry/", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(1))
	must(t, parallel(secureWriters, secureWriters, func(i int) error {
		return updateObject(ctx, clients[i%len(clients)], fmt.Sprint("/registry/objects/", i))
	}))
	for seen := 0; seen < secureWriters*secureRounds*2; {
		response, open := <-events
		if !open || response.Err() != nil {
			t.Fatalf("the watch ended after %d events: %v", seen, response.Err())
		}
		seen += len(response.Events)
	}
	if _, err := clients[0].Put(ctx, "/elsewhere", ""); err == nil {
		t.Error("a put outside the role's prefix succeeded")
	}
}

// allowRegistry enables authentication, with a user "application" who may use /registry/.
func allowRegistry(ctx context.Context, t *testing.T, c *clientv3.Client) {
	check := func(_ any, err error) { must(t, err) }
	check(c.RoleAdd(ctx, "application"))
	check(c.RoleGrantPermission(ctx, "application", "/registry/", "/registry0", clientv3.PermissionType(clientv3.PermReadWrite)))
	for _, name := range []string{"root", "application"} {
		check(c.UserAdd(ctx, name, password))
		check(c.UserGrantRole(ctx, name, name))
	}
	check(c.AuthEnable(ctx))
}

// updateObject repeats a read, a compare-and-swap and a put with a lease. No other client writes this key, so each swap must succeed.
func updateObject(ctx context.Context, c *clientv3.Client, key string) error {
	value := strings.Repeat("x", 1024)
	lease, err := c.Grant(ctx, 600)
	if err != nil {
		return err
	}
	var revision int64
	for round := range secureRounds {
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
		swap, err := c.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
		if err != nil || !swap.Succeeded {
			return fmt.Errorf("swap of revision %d: %v, %v", revision, swap, err)
		}
		revision = swap.Header.Revision
		read, err := c.Get(ctx, key)
		if err != nil || len(read.Kvs) != 1 || read.Kvs[0].ModRevision != revision {
			return fmt.Errorf("read of revision %d: %v, %v", revision, read, err)
		}
		if _, err := c.Put(ctx, key+"/event", value, clientv3.WithLease(lease.ID)); err != nil {
			return err
		}
		if round%20 == 0 {
			if _, err := c.Get(ctx, "/registry/", clientv3.WithPrefix(), clientv3.WithLimit(50)); err != nil {
				return err
			}
			if _, err := c.KeepAliveOnce(ctx, lease.ID); err != nil {
				return err
			}
		}
	}
	return nil
}
