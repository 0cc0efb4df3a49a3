package load

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	// All activities start on a tick, so that their writes share syncs.
	churnTick = 250 * time.Millisecond
	// Keys that are only updated. Each has a watcher behind the proxy.
	lastingKeys = 100
)

// With 16 of them per tick, a WAL segment is full after 8 minutes.
var churnValue = strings.Repeat("x", 2048)

// activities are the load of the soak test. Each uses new names, and also removes what its failed predecessors have left.
var activities = []struct {
	name string
	// In ticks.
	interval int
	run      func(c *churn, ctx context.Context, via *clientv3.Client, n int) error
}{
	{"keys", 1, (*churn).replaceKeys},
	{"reads", 1, (*churn).read},
	{"leases", 1, (*churn).useLease},
	{"watches", 1, (*churn).useWatches},
	{"connections", 2, (*churn).useConnection},
	{"locks", 8, (*churn).useLock},
	{"users", 8, (*churn).replaceUser},
	{"compactions", 40, (*churn).compact},
}

// churn is three members and a proxy under the load of the soak test.
type churn struct {
	name    string
	members []*member
	proxy   *member
	hasAuth bool
	// One for each member, and two for the proxy. They last for the whole test.
	clients  []*clientv3.Client
	requests atomic.Int64

	lock             sync.Mutex
	attempts, failed map[string]int
	lastError        map[string]error
}

func startChurn(ctx context.Context, t *testing.T, name string, hasAuth bool) *churn {
	c := &churn{name: name, hasAuth: hasAuth, attempts: map[string]int{}, failed: map[string]int{}, lastError: map[string]error{}}
	// Whatever is retained for a while must be full before the warm-up ends.
	c.members = startCluster(t, 3, "--bcrypt-cost=4", "--auth-token-ttl=30", "--snapshot-count=500", "--snapshot-catchup-entries=500",
		"--max-snapshots=2", fmt.Sprint("--max-wals=", soakWALs))
	c.proxy = startProxy(t, c.members)
	setup := connectAll(t, c.members)
	must(t, errorOf(setup.UserAdd(ctx, "root", password)))
	must(t, errorOf(setup.UserGrantRole(ctx, "root", "root")))
	if hasAuth {
		must(t, errorOf(setup.AuthEnable(ctx)))
	}
	must(t, setup.Close())
	for _, m := range append(slices.Clone(c.members), c.proxy, c.proxy) {
		client, err := c.connect(ctx, "http://"+m.client, "root")
		must(t, err)
		t.Cleanup(func() { client.Close() })
		c.clients = append(c.clients, client)
	}
	return c
}

func (c *churn) connect(ctx context.Context, endpoint, user string) (*clientv3.Client, error) {
	count := func(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, next grpc.UnaryInvoker, options ...grpc.CallOption) error {
		c.requests.Add(1)
		return next(ctx, method, in, out, conn, options...)
	}
	config := clientv3.Config{
		Context: ctx, Endpoints: []string{endpoint}, Logger: zap.NewNop(), DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(count)},
	}
	if c.hasAuth {
		config.Username, config.Password = user, password
	}
	return clientv3.New(config)
}

// run returns when the context has ended. The rate does not depend on the speed of the servers.
func (c *churn) run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	for _, client := range c.clients {
		running.Go(func() { keepWatching(ctx, client, "lasting/", clientv3.WithPrefix(), clientv3.WithPrevKV()) })
		running.Go(func() { keepLease(ctx, client) })
	}
	for i := range lastingKeys {
		running.Go(func() { keepWatching(ctx, c.clients[len(c.members)], fmt.Sprint("lasting/", i)) })
	}
	ticker := time.NewTicker(churnTick)
	defer ticker.Stop()
	for tick := 0; ctx.Err() == nil; tick++ {
		<-ticker.C
		for _, a := range activities {
			if n := tick / a.interval; tick%a.interval == 0 {
				running.Go(func() {
					ctx, cancel := context.WithTimeout(ctx, soakTerm)
					defer cancel()
					c.count(a.name, a.run(c, ctx, c.clients[n%len(c.clients)], n))
				})
			}
		}
	}
}

var errLeftOut = errors.New("not attempted")

func (c *churn) count(activity string, err error) {
	if err == errLeftOut {
		return
	}
	c.lock.Lock()
	defer c.lock.Unlock()
	c.attempts[activity]++
	if err != nil {
		c.failed[activity]++
		c.lastError[activity] = err
	}
}

// report fails the test if the load was too incomplete to show anything. Elections make some requests fail.
func (c *churn) report(t *testing.T) {
	c.lock.Lock()
	defer c.lock.Unlock()
	for _, name := range slices.Sorted(maps.Keys(c.attempts)) {
		line := fmt.Sprintf("%s: %s: %d of %d failed", c.name, name, c.failed[name], c.attempts[name])
		if c.failed[name] > 0 {
			line += fmt.Sprint(", the last with: ", c.lastError[name])
		}
		if c.failed[name] > c.attempts[name]/4 {
			t.Error(line, "TOO MANY")
		} else {
			t.Log(line)
		}
	}
}

// keepWatching also keeps the client's watch stream open, on which other watchers come and go.
func keepWatching(ctx context.Context, via *clientv3.Client, key string, options ...clientv3.OpOption) {
	for ; ctx.Err() == nil; time.Sleep(churnTick) {
		for range via.Watch(ctx, key, options...) {
		}
	}
}

func keepLease(ctx context.Context, via *clientv3.Client) {
	for ; ctx.Err() == nil; time.Sleep(churnTick) {
		if lease, err := via.Grant(ctx, 5); err == nil {
			if renewals, err := via.KeepAlive(ctx, lease.ID); err == nil {
				for range renewals {
				}
			}
		}
	}
}

func generation(n int) string { return fmt.Sprintf("keys/%09d/", max(0, n)) }

func (c *churn) replaceKeys(ctx context.Context, via *clientv3.Client, n int) error {
	const generations = 50
	changes := []clientv3.Op{
		clientv3.OpDelete("keys/", clientv3.WithRange(generation(n-generations))),
		clientv3.OpPut(fmt.Sprint("lasting/", n%lastingKeys), churnValue),
	}
	for i := range 15 {
		changes = append(changes, clientv3.OpPut(fmt.Sprint(generation(n), i), churnValue))
	}
	return errorOf(via.Txn(ctx).Then(changes...).Commit())
}

func (c *churn) read(ctx context.Context, via *clientv3.Client, n int) error {
	return errorOf(via.Get(ctx, generation(n-10), clientv3.WithPrefix()))
}

// useLease revokes every second lease. The others expire.
func (c *churn) useLease(ctx context.Context, via *clientv3.Client, n int) error {
	lease, err := via.Grant(ctx, 4)
	if err != nil {
		return err
	}
	_, err = via.Put(ctx, fmt.Sprint("leased/", n), churnValue, clientv3.WithLease(lease.ID))
	// etcd's proxy renews nothing when authentication is enabled.
	renewal, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_, _ = via.KeepAliveOnce(renewal, lease.ID)
	if err == nil && n%2 == 0 {
		return errorOf(via.Revoke(ctx, lease.ID))
	}
	return err
}

// useWatches cancels its watchers once one of them has received an event.
func (c *churn) useWatches(ctx context.Context, via *clientv3.Client, n int) error {
	for i := range 3 {
		via.Watch(ctx, fmt.Sprint("unwritten/", n, "/", i))
	}
	response, isOpen := <-via.Watch(ctx, generation(n+1), clientv3.WithRange("keys0"))
	if !isOpen {
		return errors.New("no event")
	}
	return response.Err()
}

// useConnection logs in, and disconnects with an open watch. Its token is left to expire.
func (c *churn) useConnection(ctx context.Context, via *clientv3.Client, n int) error {
	return c.visit(ctx, via, "root", fmt.Sprint("visited/", n))
}

func (c *churn) visit(ctx context.Context, via *clientv3.Client, user, key string) error {
	own, err := c.connect(ctx, via.Endpoints()[0], user)
	if err != nil {
		return err
	}
	defer own.Close()
	created := <-own.Watch(ctx, key, clientv3.WithCreatedNotify())
	return errors.Join(created.Err(), errorOf(own.Get(ctx, key)))
}

// useLock acquires a lock or wins an election through the JSON API, and abandons a second call that waits behind it.
func (c *churn) useLock(ctx context.Context, via *clientv3.Client, n int) error {
	token := ""
	if c.hasAuth {
		login, err := via.Authenticate(ctx, "root", password)
		if err != nil {
			return err
		}
		token = login.Token
	}
	page := c.members[n%len(c.members)].client + []string{"/v3/lock/lock", "/v3/election/campaign"}[n%2]
	name := base64.StdEncoding.EncodeToString(fmt.Append(nil, "lock/", n))
	for _, isHolder := range []bool{true, false} {
		lease, err := via.Grant(ctx, 4)
		if err != nil {
			return err
		}
		patience := churnTick
		if isHolder {
			patience = soakTerm
		}
		call, cancel := context.WithTimeout(ctx, patience)
		_, err = fetch(call, http.MethodPost, page, token, fmt.Sprintf(`{"name": %q, "lease": "%d"}`, name, lease.ID))
		cancel()
		if isHolder && err != nil {
			return err
		}
	}
	return nil
}

func (c *churn) replaceUser(ctx context.Context, via *clientv3.Client, n int) error {
	const kept = 5
	// With authentication, a change of users fails the writes and logins in flight. Frequent ones would starve them on a busy machine.
	if c.hasAuth {
		if n%10 != 1 {
			return errLeftOut
		}
		n /= 10
	}
	nameOf := func(n int) string { return fmt.Sprintf("guest%09d", max(0, n)) }
	users, err := via.UserList(ctx)
	if err != nil {
		return err
	}
	roles, err := via.RoleList(ctx)
	if err != nil {
		return err
	}
	// A concurrent call may be faster, and the next one tries again.
	for _, name := range slices.Compact(slices.Sorted(slices.Values(append(users.Users, roles.Roles...)))) {
		if name < nameOf(n-kept) {
			_, _ = via.UserDelete(ctx, name)
			_, _ = via.RoleDelete(ctx, name)
		}
	}
	name := nameOf(n)
	if err := errors.Join(
		errorOf(via.RoleAdd(ctx, name)),
		errorOf(via.RoleGrantPermission(ctx, name, name, "", clientv3.PermissionType(clientv3.PermRead))),
		errorOf(via.UserAdd(ctx, name, password)),
		errorOf(via.UserGrantRole(ctx, name, name)),
	); err != nil {
		return err
	}
	return c.visit(ctx, via, name, name)
}

func (c *churn) compact(ctx context.Context, via *clientv3.Client, _ int) error {
	const revisionsKept = 100
	now, err := via.Get(ctx, "unwritten")
	if err != nil || now.Header.Revision <= revisionsKept {
		return err
	}
	return errorOf(via.Compact(ctx, now.Header.Revision-revisionsKept))
}
