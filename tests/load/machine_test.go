package load

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"launch"
)

const (
	bridge  = "etcd-load"
	network = "10.77.84"
	diskMiB = 1024
)

// machine is a member with its own network namespace and disk, both of which can fail.
type machine struct {
	*member
	namespace, address, disk string
}

func command(program string, arguments ...string) error {
	output, err := exec.Command(program, arguments...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s %q: %w: %s", program, arguments, err, output)
	}
	return nil
}

// startMachines runs members that found a cluster together, each on its own machine.
func startMachines(t *testing.T, count int, options ...string) []*machine {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("only root can create network namespaces and disks")
	}
	run := func(program string, arguments ...string) { t.Helper(); must(t, command(program, arguments...)) }
	remove := func() {
		for i := range count {
			_ = command("ip", "netns", "del", fmt.Sprintf("%sm%d", bridge, i))
			// The namespace may live on until its last connection has timed out.
			_ = command("ip", "link", "del", fmt.Sprintf("%sm%d", bridge, i))
		}
		_ = command("ip", "link", "del", bridge)
	}
	remove() // An interrupted run leaves them behind.
	t.Cleanup(remove)
	run("ip", "link", "add", bridge, "type", "bridge")
	run("ip", "addr", "add", network+".1/24", "dev", bridge)
	run("ip", "link", "set", bridge, "up")
	var machines []*machine
	for i := range count {
		name, directory := fmt.Sprintf("m%d", i), t.TempDir()
		host := fmt.Sprintf("%s.%d", network, 10+i)
		x := &machine{namespace: bridge + name, address: host, disk: filepath.Join(directory, "disk")}
		run("ip", "netns", "add", x.namespace)
		run("ip", "link", "add", bridge+name, "type", "veth", "peer", "name", "eth0", "netns", x.namespace)
		run("ip", "link", "set", bridge+name, "master", bridge, "up")
		run("ip", "-n", x.namespace, "addr", "add", host+"/24", "dev", "eth0")
		run("ip", "-n", x.namespace, "link", "set", "eth0", "up")
		run("ip", "-n", x.namespace, "link", "set", "lo", "up")

		must(t, os.Mkdir(x.disk, 0o700))
		run("truncate", "-s", fmt.Sprintf("%dM", diskMiB), x.disk+".image")
		run("mkfs.ext4", "-q", "-m", "0", x.disk+".image")
		run("mount", "-o", "loop", x.disk+".image", x.disk)
		t.Cleanup(func() { _ = command("umount", x.disk) })

		x.member = &member{
			t: t, client: host + ":2379", peer: host + ":2380", metrics: host + ":2381",
			data: filepath.Join(x.disk, "data"), log: filepath.Join(directory, "log"),
		}
		x.prepare([]string{"ip", "netns", "exec", x.namespace}, name, options...)
		machines = append(machines, x)
	}
	must(t, parallel(count, count, func(i int) error {
		machines[i].command = append(machines[i].command, launch.InitialCluster(machines...))
		machines[i].run()
		return nil
	}))
	return machines
}

func members(machines []*machine) (all []*member) {
	for _, x := range machines {
		all = append(all, x.member)
	}
	return all
}

func others(machines []*machine, x *machine) (others []*machine) {
	for _, other := range machines {
		if other != x {
			others = append(others, other)
		}
	}
	return others
}

// loseWhatGoesTo drops what this machine sends to others: the frames are addressed to nobody.
func (x *machine) loseWhatGoesTo(machines ...*machine) {
	for _, other := range others(machines, x) {
		must(x.t, command("ip", "-n", x.namespace, "neigh", "replace", other.address, "lladdr", "02:00:00:00:00:01", "dev", "eth0", "nud", "permanent"))
	}
}

func (x *machine) loseNothing(machines ...*machine) {
	for _, other := range others(machines, x) {
		must(x.t, command("ip", "-n", x.namespace, "neigh", "del", other.address, "dev", "eth0"))
	}
}

// freezeDisk lets every write to the disk wait until the returned function is called.
func (x *machine) freezeDisk() (thaw func()) {
	must(x.t, command("fsfreeze", "--freeze", x.disk))
	x.t.Cleanup(func() { _ = command("fsfreeze", "--unfreeze", x.disk) })
	return func() { must(x.t, command("fsfreeze", "--unfreeze", x.disk)) }
}

// fillDisk takes all free space until the returned function is called.
func (x *machine) fillDisk() (clear func()) {
	var free syscall.Statfs_t
	must(x.t, syscall.Statfs(x.disk, &free))
	filler := filepath.Join(x.disk, "filler")
	file, err := os.Create(filler)
	must(x.t, err)
	defer file.Close()
	// The file's own metadata also takes some of it.
	for size := int64(free.Bavail) * free.Bsize; size > 0 && syscall.Fallocate(int(file.Fd()), 0, 0, size) != nil; {
		size -= mebibyte / 4
	}
	return func() { must(x.t, os.Remove(filler)) }
}

// replace removes the member from the cluster and adds it again, without its data. The client must know others.
func (x *machine) replace(ctx context.Context, c *clientv3.Client) {
	x.t.Helper()
	ctx, done := context.WithTimeout(ctx, startMax)
	defer done()
	known, err := c.MemberList(ctx)
	must(x.t, err)
	for _, m := range known.Members {
		if m.PeerURLs[0] == "http://"+x.peer {
			_, err = c.MemberRemove(ctx, m.ID)
			must(x.t, err)
		}
	}
	if !x.process.EndsWithin(stopMax) {
		x.t.Fatal("a removed member does not end")
	}
	must(x.t, os.RemoveAll(x.data))
	_, err = c.MemberAdd(ctx, []string{"http://" + x.peer})
	must(x.t, err)
	x.command = append(x.command, "--initial-cluster-state=existing")
	x.run()
}
