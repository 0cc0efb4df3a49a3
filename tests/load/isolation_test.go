package load

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	offenderKeys, offenderPrefix = 500_000, "/offender/large/"
	offenceLength                = 8 * time.Second
	// Of each call of the victim.
	victimTimeout  = 5 * time.Second
	memoryLimitMiB = 1024
	// For the process of TestOffender: the offence, the user, and the endpoints, separated by spaces.
	offenceVariable = "OFFENCE"
	// Without authentication, the offender is known by its address.
	offenderHost = "127.0.0.2"
)

// offence is what a faulty application does: `workers` repeat `call`, or a single one makes it once.
type offence struct {
	name    string
	workers int
	call    func(ctx context.Context, c *clientv3.Client, worker int) error
}

func errorOf[T any](_ T, err error) error { return err }

func puts(bytes int) func(context.Context, *clientv3.Client, int) error {
	value := make([]byte, bytes)
	return func(ctx context.Context, c *clientv3.Client, worker int) error {
		request := &pb.PutRequest{Key: fmt.Append(nil, "/offender/k", worker), Value: value}
		return errorOf(pb.NewKVClient(c.ActiveConnection()).Put(ctx, request))
	}
}

var offences = []offence{
	{"Compares", 32, func(ctx context.Context, c *clientv3.Client, _ int) error {
		condition := clientv3.Compare(clientv3.Value(offenderPrefix), "!=", "busy").WithPrefix()
		return errorOf(c.Txn(ctx).If(condition).Then(clientv3.OpPut("/offender/k", "")).Commit())
	}},
	{"RangesInWrites", 4, func(ctx context.Context, c *clientv3.Client, _ int) error {
		all := clientv3.OpGet(offenderPrefix, clientv3.WithPrefix())
		return errorOf(c.Txn(ctx).Then(clientv3.OpPut("/offender/k", ""), all).Commit())
	}},
	{"LargePuts", 400, puts(mebibyte)},
	{"SmallPuts", 10_000, puts(100)},
	{"Sorts", 24, func(ctx context.Context, c *clientv3.Client, worker int) error {
		order := clientv3.WithSort([]clientv3.SortTarget{clientv3.SortByValue, clientv3.SortByModRevision}[worker%2], clientv3.SortDescend)
		return errorOf(c.Get(ctx, offenderPrefix, clientv3.WithPrefix(), clientv3.WithLimit(10), order))
	}},
	{"Lists", 4, func(ctx context.Context, c *clientv3.Client, _ int) error {
		all := &pb.RangeRequest{Key: []byte(offenderPrefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(offenderPrefix))}
		return c.ActiveConnection().Invoke(ctx, "/etcdserverpb.KV/Range", all, &emptypb.Empty{}, grpc.MaxCallRecvMsgSize(1<<30))
	}},
	{"Delete", 1, func(ctx context.Context, c *clientv3.Client, _ int) error {
		return errorOf(c.Delete(ctx, offenderPrefix, clientv3.WithPrefix()))
	}},
	{"WrongPasswords", 100, func(ctx context.Context, c *clientv3.Client, _ int) error {
		return errorOf(pb.NewAuthClient(c.ActiveConnection()).Authenticate(ctx, &pb.AuthenticateRequest{Name: "offender", Password: "old"}))
	}},
	{"Quota", 8, puts(100 << 10)},
}

// One application misbehaves in each of several ways, at all members. Another one loses no lease and has no failed call, no
// election happens, the members stay within 1 GiB, and `etcdctl top --clients` lists the first one first.
func TestIsolation(t *testing.T) {
	etcdctl := filepath.Join(filepath.Dir(*binary), "etcdctl")
	if help, _ := exec.Command(etcdctl, "top", "--help").Output(); !strings.Contains(string(help), "--clients") {
		t.Skip("the etcdctl beside this etcd does not list clients")
	}
	for _, size := range []int{1, 3} {
		t.Run(fmt.Sprint("Members", size), func(t *testing.T) {
			// First, so that their cgroups are removed after the members have ended.
			var launchers [][]string
			for range size {
				launchers = append(launchers, memoryLimit(t))
			}
			members := startCluster(t, size)
			seedTenants(t, members)
			for i, m := range members {
				m.command = append(launchers[i], m.command...)
				m.launch()
			}
			for _, users := range []string{"Anonymous", "Users"} {
				for _, offence := range offences {
					t.Run(users+"/"+offence.name, func(t *testing.T) {
						restartFromSeed(t, members, offence)
						isolate(t, etcdctl, members, offence, users == "Users")
					})
				}
			}
		})
	}
}

// seedTenants writes the keys and users, and keeps a copy of each member's data.
func seedTenants(t *testing.T, members []*member) {
	ctx, c := within(t, 5*time.Minute), members[0].connect()
	must(t, fill(ctx, c, offenderPrefix, offenderKeys, strings.Repeat("v", 100)))
	must(t, fill(ctx, c, "/victim/list/", 2000, strings.Repeat("v", 100)))
	for _, name := range []string{"root", "victim", "offender", "newcomer"} {
		must(t, errorOf(c.UserAdd(ctx, name, password)))
		must(t, errorOf(c.RoleAdd(ctx, name)))
		must(t, errorOf(c.RoleGrantPermission(ctx, name, "/"+name+"/", "/"+name+"0", clientv3.PermissionType(clientv3.PermReadWrite))))
		must(t, errorOf(c.UserGrantRole(ctx, name, name)))
	}
	must(t, c.Close())
	for _, m := range members {
		m.stop(syscall.SIGTERM)
		must(t, command("cp", "-a", m.data, m.data+".seed"))
	}
}

// memoryLimit returns a launcher that runs a member in a cgroup with the memory limit, where this process may create one.
// Elsewhere it sets the budget that the member would derive from that limit.
func memoryLimit(t *testing.T) []string {
	groups, _ := os.ReadFile("/proc/self/cgroup")
	if own := regexp.MustCompile(`:memory:(.*)`).FindSubmatch(groups); own != nil {
		if group, err := os.MkdirTemp("/sys/fs/cgroup/memory"+string(own[1]), "etcd-load"); err == nil {
			t.Cleanup(func() { must(t, os.Remove(group)) })
			must(t, os.WriteFile(group+"/memory.limit_in_bytes", fmt.Append(nil, memoryLimitMiB*mebibyte), 0))
			return []string{"sh", "-c", `echo $$ > "$0" && exec "$@"`, group + "/cgroup.procs"}
		}
	}
	return []string{"env", fmt.Sprint("ETCD_MEMORY_BUDGET_BYTES=", memoryLimitMiB*mebibyte/8)}
}

func restartFromSeed(t *testing.T, members []*member, offence offence) {
	quota := 8 << 30
	if offence.name == "Quota" {
		quota = 250_000_000
	}
	for _, m := range members {
		m.stop(syscall.SIGKILL)
	}
	must(t, parallel(len(members), len(members), func(i int) error {
		m := members[i]
		m.command = append(m.command, fmt.Sprint("--quota-backend-bytes=", quota))
		err := command("sh", "-c", `rm -r "$0" && cp -a "$0.seed" "$0" && sync -f "$0"`, m.data)
		if err == nil {
			m.run()
		}
		return err
	}))
}

func connectAs(endpoints []string, user string, changes ...func(*clientv3.Config)) (*clientv3.Client, error) {
	config := clientv3.Config{Endpoints: endpoints, Username: user, Password: password, DialTimeout: startMax, Logger: zap.NewNop()}
	for _, change := range changes {
		change(&config)
	}
	return clientv3.New(config)
}

func isolate(t *testing.T, etcdctl string, members []*member, offence offence, hasUsers bool) {
	ctx := within(t, 2*time.Minute)
	var endpoints []string
	for _, m := range members {
		endpoints = append(endpoints, m.client)
	}
	administer := func(arguments ...string) []byte {
		if hasUsers && arguments[0] != "auth" {
			arguments = append(arguments, "--user=root:"+password)
		}
		tool := exec.Command(etcdctl, append(arguments, "--endpoints="+endpoints[0])...)
		tool.Stderr = os.Stderr
		output, err := tool.Output()
		must(t, err)
		return output
	}
	victimName, offenderName := "", ""
	if hasUsers {
		administer("auth", "enable")
		victimName, offenderName = "victim", "offender"
	}
	if offence.name == "Quota" {
		administer("quota", "set", "/offender/", "--bytes=100MB", "--history-bytes=20MB")
	}
	victim, err := connectAs(endpoints, victimName)
	must(t, err)
	defer victim.Close()
	lease, err := victim.Grant(ctx, 5)
	must(t, err)
	must(t, errorOf(victim.Put(ctx, "/victim/alive", "", clientv3.WithLease(lease.ID))))
	renewals, err := victim.KeepAlive(ctx, lease.ID)
	must(t, err)
	var isLost atomic.Bool
	go func() {
		for range renewals {
		}
		isLost.Store(true)
	}()

	offender := exec.Command(os.Args[0], "-test.run=^TestOffender$")
	offender.Env = append(os.Environ(), "GOMEMLIMIT=1GiB", fmt.Sprintf("%s=%s %s %s", offenceVariable, offence.name, offenderName, strings.Join(endpoints, ",")))
	var outcomes strings.Builder
	offender.Stdout, offender.Stderr = &outcomes, os.Stderr
	must(t, offender.Start())
	var (
		faults      faults
		puts, lists durations
	)
	call := func(kind string, took *durations, do func(context.Context) error) {
		ctx, cancel := context.WithTimeout(ctx, victimTimeout)
		defer cancel()
		began := time.Now()
		if err := do(ctx); err != nil {
			faults.add(kind, "%v", err)
		}
		took.add(time.Since(began))
	}
	atRate(offenceLength, 50, func(i int) {
		var others durations
		call("put", &puts, func(ctx context.Context) error { return errorOf(victim.Put(ctx, "/victim/k", "v")) })
		call("get", &others, func(ctx context.Context) error { return errorOf(victim.Get(ctx, "/victim/k")) })
		if i%25 == 0 {
			call("list", &lists, func(ctx context.Context) error {
				return errorOf(victim.Get(ctx, "/victim/list/", clientv3.WithPrefix()))
			})
			m := members[i/25%len(members)]
			call("health check", &others, func(context.Context) error { return errorOf(m.probe(m.metrics, "/readyz")) })
		}
		if i == 100 && hasUsers {
			call("login", &others, func(ctx context.Context) error { return errorOf(victim.Authenticate(ctx, "newcomer", password)) })
		}
	})
	var top struct {
		Clients []struct{ User, Address string }
	}
	must(t, json.Unmarshal(administer("top", "--clients", "--interval=200ms", "--write-out=json"), &top))
	must(t, offender.Wait())

	if first := top.Clients[0]; first.User != offenderName || !hasUsers && !strings.HasPrefix(first.Address, offenderHost) {
		faults.add("top", "lists %v first", first)
	}
	alive, err := victim.Get(ctx, "/victim/alive")
	must(t, err)
	if isLost.Load() || alive.Count != 1 {
		faults.add("lease", "lost")
	}
	if alive.Header.RaftTerm != lease.RaftTerm {
		faults.add("election", "term %d after %d", alive.Header.RaftTerm, lease.RaftTerm)
	}
	peak := 0
	for _, m := range members {
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", m.process.Pid))
		found := regexp.MustCompile(`VmHWM:\s*(\d+)`).FindSubmatch(status)
		if found == nil {
			t.Fatalf("a member has ended:\n%s", m.lastLines(8))
		}
		kibibytes, _ := strconv.Atoi(string(found[1]))
		peak = max(peak, kibibytes>>10)
	}
	if peak >= memoryLimitMiB {
		faults.add("memory", "%d MiB", peak)
	}
	summary, _, _ := strings.Cut(outcomes.String(), "\n")
	if offence.name == "Quota" && strings.HasSuffix(summary, " 0 failed") {
		faults.add("quota", "never reached")
	}
	t.Logf("put p99 %v, slowest list %v, peak %d MiB; the offender's calls: %s", puts.of(0.99), lists.of(1), peak, summary)
	faults.report(t)
}

// The process of the faulty application, so that its garbage collector does not delay the victim.
func TestOffender(t *testing.T) {
	words := strings.Split(os.Getenv(offenceVariable), " ")
	if len(words) != 3 {
		t.Skip("started by TestIsolation")
	}
	name, user, endpoints := words[0], words[1], strings.Split(words[2], ",")
	host := offenderHost
	if user != "" {
		host = "127.0.0.1"
	}
	c, err := connectAs(endpoints, user, from(host))
	must(t, err)
	var succeeded, failed atomic.Int64
	for _, offence := range offences {
		for worker := 0; offence.name == name && worker < offence.workers; worker++ {
			go func() {
				for again := true; again; again = offence.workers > 1 {
					if offence.call(context.Background(), c, worker) == nil {
						succeeded.Add(1)
					} else {
						failed.Add(1)
					}
				}
			}()
		}
	}
	time.Sleep(offenceLength)
	fmt.Printf("%d succeeded, %d failed\n", succeeded.Load(), failed.Load())
}

func command(program string, arguments ...string) error {
	output, err := exec.Command(program, arguments...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s %q: %w: %s", program, arguments, err, output)
	}
	return nil
}
