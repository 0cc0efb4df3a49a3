package main

import (
	"fmt"
	"strings"
)

// The clients are on the bridge. Faults only match the addresses of members, so clients always get through.
const (
	bridge = "bridge0"
	subnet = "10.77.84"
)

// What a firewall does with a packet. The resets themselves must pass.
const (
	drop   = "drop"
	reject = "tcp flags & rst == 0 reject with tcp reset"
)

func (r *round) createBridge() {
	must(command("ip", "link", "add", bridge, "type", "bridge"))
	r.cleanup.add(func() { must(command("ip", "link", "del", bridge)) })
	// Otherwise the address changes with the ports.
	must(command("ip", "link", "set", bridge, "address", "02:00:00:00:00:01", "up"))
	must(command("ip", "addr", "add", subnet+".1/24", "dev", bridge))
}

func (r *round) createNetwork(m *member) {
	must(command("ip", "netns", "add", m.name))
	r.cleanup.add(func() { must(command("ip", "netns", "del", m.name)) })
	must(command("ip", "link", "add", m.name, "type", "veth", "peer", "name", "eth0", "netns", m.name))
	// The namespace may live on until its last connection has timed out.
	r.cleanup.add(func() { must(command("ip", "link", "del", m.name)) })
	must(command("ip", "link", "set", m.name, "master", bridge, "up"))
	must(m.execute("ip", "addr", "add", m.address+"/24", "dev", "eth0"))
	must(m.execute("ip", "link", "set", "eth0", "up"))
	must(m.execute("ip", "link", "set", "lo", "up"))
	must(m.execute("nft", `add table ip chaos
		add chain ip chaos input { type filter hook input priority 0; }
		add chain ip chaos output { type filter hook output priority 0; }`))
}

func (m *member) execute(arguments ...string) error {
	return command("ip", append([]string{"netns", "exec", m.name}, arguments...)...)
}

// filter adds nftables rules, each preceded by its chain, until the end of the step.
func (s *step) filter(m *member, rules ...string) {
	s.note("%s: %s", m.name, strings.Join(rules, "; "))
	must(m.execute("nft", "add rule ip chaos "+strings.Join(rules, "\nadd rule ip chaos ")))
	s.undo.add(func() { must(m.execute("nft", "flush table ip chaos")) })
}

// cut separates a member from peers in both directions.
func (s *step) cut(m *member, peers []*member, verdict string) {
	s.filter(m, from(peers, verdict), to(peers, verdict))
	if verdict == reject {
		for _, peer := range peers {
			// Also ends idle connections, if the kernel supports it. Otherwise their next packet does.
			_ = m.execute("ss", "--kill", "--tcp", "dst", peer.address)
		}
	}
}

// unplug cuts a member off from its clients too, until the end of the step.
func (s *step) unplug(m *member) {
	s.note("unplug %s", m.name)
	must(command("ip", "link", "set", m.name, "down"))
	s.undo.add(func() { must(command("ip", "link", "set", m.name, "up")) })
}

func from(peers []*member, rule string) string {
	return fmt.Sprintf("input ip saddr %s %s", addressSet(peers), rule)
}

func to(peers []*member, rule string) string {
	return fmt.Sprintf("output ip daddr %s %s", addressSet(peers), rule)
}

func addressSet(members []*member) string {
	var addresses []string
	for _, m := range members {
		addresses = append(addresses, m.address)
	}
	return "{ " + strings.Join(addresses, ", ") + " }"
}
