package main

import (
	"crypto"
	"crypto/elliptic"
	"fmt"
	"slices"
	"strings"
	"time"
)

// outcomes is a set of verdicts.
type outcomes int

const (
	valid outcomes = 1 << iota
	invalid
	// The error text must be Go's, if the variation is the only one.
	sameText
	either = valid | invalid
)

type variation struct {
	name string
	// What Go must say at least once about a chain that has only this variation.
	reaches outcomes
	// How often it is chosen.
	weight int
	apply  func(*scenario)
}

var variations = []variation{
	{"nothing", valid, 1, func(*scenario) {}},
	{"usual extensions", valid, 1, func(s *scenario) { s.decorate(s.any()) }},

	{"curve", valid, 1, func(s *scenario) {
		s.any().key = ecKey(pick(s, elliptic.P224(), elliptic.P256(), elliptic.P384(), elliptic.P521()), s.IntN(2))
	}},
	{"RSA size", either, 1, func(s *scenario) {
		size := pick(s, 512, 1023, 1024, 1025, 2047, 2048, 3072)
		if s.oneIn(4) {
			size = pick(s, 8192, 8193, 16384, 16385)
		}
		s.any().key = newRSAKey(size, 65537)
	}},
	{"RSA exponent", either, 1, func(s *scenario) {
		s.any().key = newRSAKey(pick(s, 1024, 2048), pick(s, 1, 3, 1<<31-1, 1<<31+11, 1<<40+1))
	}},
	{"hash", either, 1, func(s *scenario) {
		s.withAnyIssuerKey().hash = pick(s, crypto.MD5, crypto.SHA1, crypto.SHA224, crypto.SHA256, crypto.SHA384, crypto.SHA512)
	}},
	{"signature parameters", either, 2, func(s *scenario) {
		s.withAnyIssuerKey().edit(func(d *draft) {
			parameters := pick(s, nil, []*node{null()}, []*node{oid(curves["P-256"])}, []*node{null(), null()}, []*node{leaf(0x1f, "")})
			if len(d.algorithm.children) > 0 {
				d.algorithm.children = append(d.algorithm.children[:1], parameters...)
			}
		})
	}},
	{"PSS", either, 2, varyPSS},
	{"key encoding", either, 2, func(s *scenario) {
		c := s.withAnyIssuerKey()
		c = pick(s, c.issuer, c.issuer, s.end())
		c.edits = slices.Insert(c.edits, 0, func(d *draft) { s.varyKeyInfo(d.keyInfo) })
	}},
	{"unused key", either, 1, func(s *scenario) {
		c := s.create(nil)
		c.edit(func(d *draft) { s.varyKeyInfo(d.keyInfo) })
		s.sent = append(s.sent, c)
	}},
	{"signature encoding", either, 1, func(s *scenario) {
		c := s.withAnyIssuerKey()
		c.tampering = slices.Insert(c.tampering, 0, func(whole *node) {
			signature := whole.children[2]
			pick(s,
				func() { shiftLeft(signature) },
				func() { signature.data[0] = 1 },
				func() { signature.data = append(signature.data, 0) },
				func() { signature.data = slices.Insert(signature.data, 1, 0) },
				func() { whole.children = append(whole.children, null()) },
				func() { whole.children[1] = sequence(append(slices.Clone(whole.children[1].children), null())...) },
			)()
		})
	}},
	{"wrong signer", invalid, 1, func(s *scenario) {
		c := s.issued()
		c.issuer = &certificate{subject: c.issuer.subject, key: ecKey(elliptic.P256(), 100)}
	}},

	{"expired", invalid | sameText, 1, func(s *scenario) { s.any().notAfter = utc(s.now.Add(-s.margin)) }},
	{"not yet valid", invalid | sameText, 1, func(s *scenario) { s.any().notBefore = utc(s.now.Add(s.margin)) }},
	{"barely valid", valid, 1, func(s *scenario) {
		c := s.any()
		c.notBefore, c.notAfter = utc(s.now), utc(s.now.Add(s.margin-time.Second))
	}},
	{"time encoding", either, 2, varyTime},
	{"version", either, 1, func(s *scenario) {
		c := s.any()
		c.version = pick(s, nil, wrap(0xa0, small(0x02, s.IntN(5)-1)))
		if s.oneIn(2) {
			c.extensions = nil
		}
	}},
	{"serial number", either, 1, func(s *scenario) {
		s.any().serial = leaf(0x02, pick(s, "", "\x00", "\x80", "\x00\x80", "\x00\x01", "\xff\xff", strings.Repeat("\x7f", 30)))
	}},
	{"unique identifiers", valid, 1, func(s *scenario) {
		s.any().uniqueIDs = wrap(0, pick(s, nil, leaf(0x81, "\x00a"), wrap(0xa1, bits(nil))), pick(s, nil, leaf(0x82, "\x09"))).children
	}},

	{"subject", either, 2, varySubject},
	{"host", either, 3, varyHost},
	{"address", either, 2, varyAddress},
	{"other host", invalid | sameText, 1, func(s *scenario) { s.host = pick(s, "b.example.com", "10.0.0.1") }},
	{"no alternative names", invalid | sameText, 1, func(s *scenario) {
		s.end().remove(alternativeNames)
		s.end().subject = name(pick(s, s.host, "other"))
	}},
	{"alternative names", either, 3, func(s *scenario) {
		s.any().addNames(pick(s, dnsNames, mailboxes, uris, uris, uris, otherNames).name(s), pick(s, nil, nil, nil, nil, leaf(0x87, "abcde")))
	}},
	{"critical names", either, 1, func(s *scenario) {
		s.any().set(alternativeNames, yes(), sequence(pick(s, nil, dns(s.host), s.otherName())))
	}},
	{"DNS constraints", either, 4, constrain(dnsNames)},
	{"address constraints", either, 3, constrain(addresses)},
	{"e-mail constraints", either, 3, constrain(mailboxes)},
	{"URI constraints", either, 3, constrain(uris)},
	{"other constraints", either, 1, constrain(otherNames)},
	{"empty constraints", invalid, 1, func(s *scenario) {
		s.any().set(nameConstraints, nil, sequence(pick(s, nil, wrap(0xa0)), pick(s, nil, wrap(0xa1))))
	}},

	{"basic constraints", either, 2, func(s *scenario) {
		s.any().set(basicConstraints, nil, sequence(pick(s, nil, yes(), yes(), yes(), leaf(0x01, "\x00"), leaf(0x01, "\x01")),
			pick(s, nil, small(0x02, s.IntN(4)-1), leaf(0x02, "\x01\x00\x00\x00\x00"), leaf(0x02, "\x00\x80\x00\x00\x00\x00\x00\x00\x00"))))
	}},
	{"path length", either | sameText, 1, func(s *scenario) { s.authority().set(basicConstraints, yes(), sequence(yes(), small(0x02, s.IntN(2)))) }},
	{"no basic constraints", invalid, 1, func(s *scenario) { s.authority().remove(basicConstraints) }},
	{"key usage", either, 1, func(s *scenario) {
		s.any().set(keyUsage, yes(), leaf(0x03, pick(s, "\x00", "\x01\x06", "\x02\x04", "\x07\x80", "\x00\x00", "\x07\x00\x80", "\x06\x00\x40",
			"\x03\x04", "\x08\x00", "\x01", "\x00\x04\x00\x01")))
	}},
	{"extended key usage", either | sameText, 2, func(s *scenario) {
		s.any().set(extendedKeyUsage, pick(s, nil, yes()), sequence(s.some(0, 3, func() *node {
			return oid(pick(s, serverAuth, clientAuth, "2.5.29.37.0", "1.3.6.1.5.5.7.3.3", "1.3.6.1.4.1.311.10.3.3", "2.16.840.1.113730.4.1", "2.999"))
		})...))
	}},
	{"unknown extension", either, 1, func(s *scenario) {
		id := pick(s, "2.999", "2.5.29.18", "2.5.29.9", "2.16.840.1.113730.1.1", "1.3.6.1.4.1.11129.2.4.2", "2.25.2147483647", "2.25.2147483648")
		s.any().set(id, pick(s, nil, yes(), leaf(0x01, "\x00")), null())
	}},
	{"critical extension", either, 1, func(s *scenario) {
		c := s.any()
		s.decorate(c)
		c.extensions[s.IntN(len(c.extensions))].critical = yes()
	}},
	{"duplicate extension", invalid, 1, func(s *scenario) {
		c := s.any()
		s.decorate(c)
		c.extensions = append(c.extensions, c.extensions[s.IntN(len(c.extensions))])
	}},
	{"policies", either, 12, varyPolicies},
	{"required policy", either | sameText, 1, func(s *scenario) {
		for _, c := range s.chain {
			c.set(policies, nil, sequence(sequence(oid("2.999.1"))))
		}
		s.issued().set(policyConstraints, yes(), sequence(small(0x80, 0)))
		s.end().set(policies, nil, sequence(sequence(oid(pick(s, "2.999.1", "2.999.2")))))
	}},

	{"unknown authority", invalid | sameText, 1, func(s *scenario) { s.roots = []*certificate{s.create(nil)} }},
	{"other trusted certificate", valid, 1, func(s *scenario) { s.roots = []*certificate{s.any()} }},
	{"missing intermediate", invalid, 1, func(s *scenario) { s.sent = s.sent[:1] }},
	{"order", valid, 1, func(s *scenario) {
		s.sent = append(s.sent, pick(s, s.root(), s.any(), s.create(nil)))
		others := s.sent[1:]
		s.Shuffle(len(others), func(a, b int) { others[a], others[b] = others[b], others[a] })
	}},
	{"issuer in another encoding", invalid, 1, func(s *scenario) {
		c := s.issued()
		c.issuer.subject = name("ca")
		other := sequence(wrap(0x31, attribute("2.5.4.3", pick(s, leaf(0x13, "ca"), leaf(0x0c, "CA")))))
		c.issuer = &certificate{subject: other, key: c.issuer.key}
	}},
	{"cross-signing", either, 5, crossSign},
	{"many candidates", either, 1, crowd},

	{"mutated body", either, 8, func(s *scenario) {
		c := pick(s, s.any, s.withAnyIssuerKey)()
		s.mutateDraft(pick(s, c, c.issuer), func(d *draft) *node { return d.body })
	}},
	{"mutated extension", either, 12, func(s *scenario) {
		c := s.any()
		s.decorate(c)
		s.mutateDraft(c, func(d *draft) *node { return d.extensions })
	}},
	{"trailing data", invalid, 1, func(s *scenario) { s.sent[s.IntN(len(s.sent))].trailer = null().encode() }},
	{"mutated after signing", invalid, 1, func(s *scenario) {
		c := s.any()
		c.tampering = append(c.tampering, func(whole *node) { s.mutate(wrap(0, whole)) })
	}},
}

// withAnyIssuerKey returns a certificate whose issuer has a key of any type.
func (s *scenario) withAnyIssuerKey() *certificate {
	c := s.issued()
	c.issuer.key = pick(s, edKey(0), ecKey(elliptic.P256(), 0), ecKey(elliptic.P224(), 0), ecKey(elliptic.P384(), 0),
		newRSAKey(1024, 65537), newRSAKey(2048, 65537))
	return c
}

// decorate adds every extension that Go knows, with values that keep the chain valid.
func (s *scenario) decorate(c *certificate) {
	uri := func() *node { return leaf(0x86, "http://example.com/ca") }
	c.set(keyID, nil, leaf(0x04, "id"))
	c.set(issuerKeyID, nil, sequence(leaf(0x80, "id"), small(0x82, 1)))
	c.set(keyUsage, yes(), leaf(0x03, "\x01\x86"))
	c.set(extendedKeyUsage, nil, sequence(oid(serverAuth), oid(clientAuth)))
	c.set(basicConstraints, yes(), sequence(yes(), small(0x02, 9)))
	c.addNames(address("10.0.0.1"), uri(), leaf(0x81, "u@example.com"))
	c.set(nameConstraints, yes(), sequence(
		wrap(0xa0, sequence(dns("example.com")), sequence(leaf(0x81, "u@example.com")), sequence(leaf(0x86, "example.com"))),
		wrap(0xa1, sequence(leaf(0x87, "\x0b\x00\x00\x00\xff\x00\x00\x00")))))
	c.set(crlPoints, nil, sequence(sequence(wrap(0xa0, wrap(0xa0, uri(), uri())))))
	c.set(authorityAccess, nil, sequence(sequence(oid("1.3.6.1.5.5.7.48.1"), uri())))
	c.set(policies, nil, sequence(sequence(oid("2.25.99999999999999999999"), sequence(sequence(oid("1.3.6.1.5.5.7.2.1"), leaf(0x16, "x"))))))
	c.set(policyMappings, nil, sequence(sequence(oid("2.999.1"), oid("2.999.2"))))
	c.set(policyConstraints, nil, sequence(small(0x80, 9), small(0x81, 9)))
	c.set(inhibitAnyPolicy, nil, small(0x02, 9))
}

func varyPSS(s *scenario) {
	c := s.issued()
	c.issuer.key = newRSAKey(pick(s, 1024, 2048, 2049), 65537)
	c.hash = pick(s, crypto.SHA256, crypto.SHA256, crypto.SHA384, crypto.SHA512, crypto.SHA1)
	c.salt = pick(s, c.hash.Size(), c.hash.Size(), c.hash.Size(), 20)
	c.edits = slices.Insert(c.edits, 0, func(d *draft) {
		// Another variation may have replaced the key.
		parts := d.algorithm.all()
		if len(parts) < 15 {
			return
		}
		parameters, hash, maskHash, salt := parts[2], parts[4], parts[10], parts[14]
		pick(s,
			func() {},
			func() { hash.children, maskHash.children = hash.children[:1], maskHash.children[:1] },
			func() { hash.children = hash.children[:1] },
			func() { maskHash.children[0] = oid(hashes[crypto.SHA384].own) },
			func() { salt.data[0] = 32 },
			func() { parameters.children = append(parameters.children, wrap(0xa3, small(0x02, 1+s.IntN(2)))) },
		)()
	})
	if s.oneIn(3) {
		s.mutateDraft(c, func(d *draft) *node { return d.algorithm })
	}
}

func (s *scenario) varyKeyInfo(info *node) {
	if len(info.children) != 2 || len(info.children[0].children) == 0 || len(info.children[1].data) == 0 {
		return
	}
	identifier, key := info.children[0], info.children[1]
	number := func() *node { return small(0x02, pick(s, 5, 5, 5, 5, 0, -1)) }
	pick(s,
		func() { shiftLeft(key) },
		func() { identifier.children = identifier.children[:1] },
		func() { identifier.children = append(identifier.children, null()) },
		func() { identifier.children = append(identifier.children[:1], oid("1.3.132.0.10")) },
		func() {
			identifier.children[0] = oid(pick(s, "1.2.840.113549.1.1.10", "1.3.101.110", "1.3.101.113", "2.16.840.1.101.3.4.3.17"))
		},
		func() { info.children = append(info.children, null()) },
		func() { key.children = append(key.children, null()) },
		func() { s.mutate(key) },
		func() { key.data[len(key.data)-1] ^= 1 },
		func() {
			if last := key.data[len(key.data)-1]; len(key.data) == 66 {
				key.data = pick(s, slices.Concat([]byte{0, 2 + last&1}, key.data[2:34]), slices.Concat([]byte{0, 6 + last&1}, key.data[2:]), []byte{0, 0})
			}
		},
		func() {
			identifier.children = []*node{oid("1.2.840.10040.4.1"), sequence(number(), number(), number())}
			*key = *bits(number().encode())
		},
	)()
}

func varyTime(s *scenario) {
	c := s.any()
	bound := pick(s, &c.notBefore, &c.notAfter, &c.notAfter)
	// Near enough for an offset in the wrong direction to change the verdict.
	near := s.now.Add(pick(s, -time.Hour, time.Hour)).In(time.FixedZone("", pick(s, 0, -2*3600, 5*3600+1800)))
	if s.oneIn(2) {
		*bound = pick(s, utc(near), leaf(0x17, near.Format("0601021504Z0700")), leaf(0x18, near.Format("20060102150405Z0700")))
		return
	}
	date := pick(s, "491231", "500101", "690101", "480229", "490229", "491301", "490100")
	rest := pick(s, "235959Z", "235959Z", "2359Z", "235960Z", "240000Z", "23Z", "235959", "235959.5Z", "235959+0000", "235959-0000",
		"235959+2459", "235959+2500", "235959+0060", "235959+01", "235959z", "235959ZZ")
	*bound = pick(s, leaf(0x17, date+rest), leaf(0x18, "20"+date+rest), leaf(0x18, "99991231235959Z"), leaf(0x18, "00000101000000Z"))
}

func varyPolicies(s *scenario) {
	policy := func() *node { return oid(pick(s, "2.999.1", "2.999.1", "2.999.2", "2.999.3", anyPolicy)) }
	count := func(tag byte) *node { return small(tag, pick(s, 0, 0, 0, 1, 1, 2, 3, -1)) }
	for _, c := range s.chain {
		var asserted []*node
		for _, id := range []string{"2.999.1", "2.999.2", anyPolicy} {
			if !s.oneIn(2) {
				asserted = append(asserted, sequence(oid(id)))
			}
		}
		if len(asserted) == 0 && !s.oneIn(4) || s.oneIn(50) {
			asserted = append(asserted, sequence(policy()))
		}
		if !s.oneIn(20) {
			c.set(policies, pick(s, nil, yes()), sequence(asserted...))
		}
		if s.oneIn(3) {
			c.set(policyMappings, yes(), sequence(s.some(1, 2, func() *node { return sequence(policy(), policy()) })...))
		}
		if s.oneIn(2) {
			c.set(policyConstraints, yes(), sequence(pick(s, nil, count(0x80), count(0x80)), pick(s, nil, count(0x81))))
		}
		if s.oneIn(3) {
			c.set(inhibitAnyPolicy, yes(), count(0x02))
		}
		// Self-issued certificates do not count.
		if s.oneIn(6) {
			c.subject = c.issuer.subject
		}
	}
}

// crossSign adds other paths, including loops, and often breaks the first one.
func crossSign(s *scenario) {
	all := slices.Clone(s.chain)
	member := func() *certificate { return all[s.IntN(len(all))] }
	for range 1 + s.IntN(4) {
		c := pick(s,
			func() *certificate { return s.twin(member(), member()) },
			func() *certificate { return s.twin(member(), nil) },
			func() *certificate {
				s.roots = append(s.roots, s.create(nil))
				return s.twin(s.authority(), s.roots[len(s.roots)-1])
			},
			func() *certificate {
				rekeyed := s.twin(member(), member())
				rekeyed.key = s.fastKey()
				return rekeyed
			},
		)()
		all = append(all, c)
		list := pick(s, &s.sent, &s.sent, &s.roots)
		*list = append(*list, c)
	}
	for range s.IntN(4) {
		c := all[1+s.IntN(len(all)-1)]
		pick(s,
			func() { c.notAfter = utc(s.now.AddDate(0, -1, 0)) },
			func() { c.set(extendedKeyUsage, nil, sequence(oid(clientAuth))) },
			func() { c.set(nameConstraints, nil, sequence(wrap(0xa0, sequence(dns("org"))))) },
			func() { c.set(basicConstraints, nil, sequence(yes(), small(0x02, 0))) },
			func() { c.set(policyConstraints, nil, sequence(small(0x80, 0))) },
			func() { c.addNames(pick(s, dns("ca.example.com"), s.otherName())) },
		)()
	}
}

// crowd adds about as many false issuers as signatures may be checked. Key identifiers decide which are tried first.
func crowd(s *scenario) {
	c := s.issued()
	c.set(issuerKeyID, nil, sequence(pick(s, nil, leaf(0x80, "a"))))
	c.issuer.set(keyID, nil, leaf(0x04, pick(s, "", "a", "b", "b")))
	id, areCopies, list := pick(s, "", "a", "a", "b"), s.oneIn(4), pick(s, &s.sent, &s.roots)
	var decoy *certificate
	for number := range 96 + s.IntN(8) {
		if decoy == nil || !areCopies {
			// Cheap to reject: it is no CA.
			decoy = s.twin(c.issuer, nil)
			decoy.key, decoy.serial, decoy.extensions = edKey(0), leaf(0x02, fmt.Sprint(number)), nil
			decoy.set(keyID, nil, leaf(0x04, id))
		}
		*list = slices.Insert(*list, 1, decoy)
	}
}
