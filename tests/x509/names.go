package main

import (
	"net"
	"net/netip"
	"slices"
	"strings"
)

// The names in this file overlap, so that constraints and hosts match often, and fail narrowly.

func (s *scenario) domain() string {
	if s.oneIn(8) {
		return pick(s, "", ".", "*", "*.", "a.example.com.", "a..example.com", "a b.example.com", "*a.example.com", "a.*.com",
			"*.*.com", "-a.example.com", "*.-example.com", "*.example.com.", "ä.example.com", "10.0.0.1", "a.example.com\x00.org")
	}
	return pick(s, "a.example.com", "A.Example.COM", "b.example.com", "x.a.example.com", "example.com", "aexample.com", "com",
		"*.example.com", "*.EXAMPLE.com", "*.a.example.com", "*.com", "a_1.example.com", "a-.example.com", "example.org")
}

func (s *scenario) address() string {
	return pick(s, "10.0.0.1", "10.0.0.9", "10.0.1.1", "10.1.0.1", "9.0.0.1", "::ffff:10.0.0.1", "2001:db8::1", "2001:db9::1", "::1")
}

func (s *scenario) network() *node {
	if s.oneIn(20) {
		return leaf(0x87, pick(s, "", "\x0a\x00\x00\x00", "\x0a\x00\x00\x00\xff\x00\xff\x00", "\x0a\x00\x00\x00\xfd\x00\x00\x00"))
	}
	prefix := netip.MustParsePrefix(pick(s, "10.0.0.0/8", "10.0.0.0/16", "10.0.0.0/29", "10.0.0.1/32", "10.0.0.5/8", "10.0.1.7/24",
		"9.0.0.0/8", "0.0.0.0/0", "::/0", "2001:db8::/32", "2001:db8::5/64", "::ffff:10.0.0.0/104", "::ffff:0.0.0.0/80"))
	return leaf(0x87, string(slices.Concat(prefix.Addr().AsSlice(), net.CIDRMask(prefix.Bits(), prefix.Addr().BitLen()))))
}

func (s *scenario) mailbox() string {
	local := pick(s, "u", "U", `"u"`, `\u`, "u.v")
	if s.oneIn(4) {
		local = pick(s, "", ".u", "u.", "u..v", `""`, `"u v"`, `"u@v"`, `u\@v`, "u v", `"u`, "\"\t\"", "\"\\\t\"", "\"\\\n\"", "u@v", `"u"v`)
	}
	return local + pick(s, "@", "@", "@", "@", "@", "@", "@", "") + s.domain()
}

func (s *scenario) uri() string {
	parts := []string{pick(s, "spiffe://", "https://", "HTTP://"), "", s.domain(), "", pick(s, "", "/ns/x")}
	for range s.IntN(3) {
		pick(s,
			func() {
				parts[0] = pick(s, "", "//", "///", "urn:", "x:/", "x:///", "://", "1x://", "a+b://", "a_b://", "/a:")
			},
			func() { parts[1] = pick(s, "u@", "u:p@", "u@v@", "%41@", "%4@", "u v@", "[@", "@") },
			func() {
				parts[2] = pick(s, "[::1]", "[::1", "[10.0.0.1]", "[::ffff:10.0.0.1]", "[fe80::1%25e]", "[fe80::1%25]", "[fe80::1%e]",
					"[fe80::1%25%41]", "[fe80::1%25%2f]", "[fe80::1%25%20]", "x[::1]", "a].example.com", "%61.example.com", "%25.example.com",
					"%c3%a4.example.com", "a|b.example.com", "<a>.example.com", "010.0.0.1", "::1")
			},
			func() { parts[3] = pick(s, ":1", ":", ":x", ":1:2", ":1,b:2", ":99999") },
			func() {
				parts[4] = pick(s, "/%41", "/%4", "/%zz", "?%zz", "#%zz", "#\x01", "/\x01", "/ ", "?a/b@c", "#a#b", "?")
			},
		)()
	}
	return strings.Join(parts, "")
}

// A kind creates alternative names of one type, and subtrees for them.
type kind struct{ name, subtree func(*scenario) *node }

func (s *scenario) subdomains() string { return pick(s, "", "", ".") + s.domain() }

var (
	dnsNames = kind{
		func(s *scenario) *node { return dns(s.domain()) },
		func(s *scenario) *node { return dns(s.subdomains()) },
	}
	addresses = kind{func(s *scenario) *node { return address(s.address()) }, (*scenario).network}
	mailboxes = kind{
		func(s *scenario) *node { return leaf(0x81, s.mailbox()) },
		func(s *scenario) *node { return leaf(0x81, pick(s, s.mailbox(), s.subdomains())) },
	}
	uris = kind{
		func(s *scenario) *node { return leaf(0x86, s.uri()) },
		func(s *scenario) *node {
			return leaf(0x86, pick(s, s.subdomains(), s.subdomains(), "com", s.address()))
		},
	}
	otherNames = kind{(*scenario).otherName, (*scenario).otherName}
)

func (s *scenario) otherName() *node {
	return pick(s, wrap(0xa4, name("c1")), wrap(0xa0, oid("2.999"), wrap(0xa0, leaf(0x0c, "u"))), leaf(0x88, "\x2a"), leaf(0xa4, "\xff"),
		wrap(0xa2, leaf(0x16, "x")), leaf(0x02, "x"), leaf(0x89, ""))
}

// constrain gives a CA constraints of one kind, and a certificate names of it.
func constrain(k kind) func(*scenario) {
	return func(s *scenario) {
		subtrees := func(tag byte) *node {
			return wrap(tag, s.some(1, 3, func() *node {
				return sequence(k.subtree(s), pick(s, nil, nil, nil, small(0x80, 1), small(0x81, 0)))
			})...)
		}
		permitted, excluded := subtrees(0xa0), subtrees(0xa1)
		lists := pick(s, sequence(permitted), sequence(permitted), sequence(excluded), sequence(excluded), sequence(permitted, excluded))
		s.authority().set(nameConstraints, pick(s, nil, yes()), lists)
		pick(s, s.end(), s.end(), s.any()).addNames(s.some(1, 2, func() *node { return k.name(s) })...)
	}
}

func varyHost(s *scenario) {
	s.end().set(alternativeNames, nil, sequence(s.some(1, 4, func() *node { return dns(s.domain()) })...))
	s.host = pick(s, "a.example.com", "A.EXAMPLE.COM", "a.example.com.", "x.a.example.com", "example.com", "com", "a_1.example.com", "10.0.0.1")
	if other := s.domain(); other != "" && s.oneIn(3) {
		s.host = other
	}
}

func varyAddress(s *scenario) {
	s.end().addNames(s.some(1, 3, func() *node { return pick(s, address(s.address()), address(s.address()), dns(s.address())) })...)
	s.host = s.address()
	if s.oneIn(8) {
		s.host = "[" + s.host + "]"
	}
}

func (s *scenario) text() *node {
	return pick(s, leaf(0x0c, "Zoë"), leaf(0x0c, "\xff"), leaf(0x0c, ""), leaf(0x0c, "a\x00b"), leaf(0x13, "a*&?"), leaf(0x13, "a_b"),
		leaf(0x13, "a@b"), leaf(0x14, "Zo\xeb"), leaf(0x16, "a@b"), leaf(0x16, "Zoë"), leaf(0x12, "1 2"), leaf(0x12, "a"),
		leaf(0x1e, "\x00Z\x00\xeb"), leaf(0x1e, "\x00Z\x00\x00"), leaf(0x1e, "\x00"), leaf(0x1e, "\x00\x00\x00"), leaf(0x1e, "\xd8\x3d\xde\x00"),
		leaf(0x1e, "\xff\xfe"), leaf(0x1e, "\xfd\xd0"), leaf(0x1c, "\x00\x00\x00Z"), leaf(0x1a, "Z"), bits([]byte{1}))
}

func varySubject(s *scenario) {
	s.any().subject = sequence(s.some(0, 2, func() *node {
		return wrap(0x31, s.some(0, 2, func() *node { return attribute(pick(s, "2.5.4.3", "2.5.4.3", "2.5.4.10", "2.999"), s.text()) })...)
	})...)
}
