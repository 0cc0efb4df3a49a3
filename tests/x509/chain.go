package main

import (
	"bytes"
	"crypto"
	"crypto/elliptic"
	"crypto/rsa"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"runtime"
	"slices"
	"time"
)

const (
	keyID             = "2.5.29.14"
	keyUsage          = "2.5.29.15"
	alternativeNames  = "2.5.29.17"
	basicConstraints  = "2.5.29.19"
	nameConstraints   = "2.5.29.30"
	crlPoints         = "2.5.29.31"
	policies          = "2.5.29.32"
	policyMappings    = "2.5.29.33"
	issuerKeyID       = "2.5.29.35"
	policyConstraints = "2.5.29.36"
	extendedKeyUsage  = "2.5.29.37"
	inhibitAnyPolicy  = "2.5.29.54"
	authorityAccess   = "1.3.6.1.5.5.7.1.1"
	anyPolicy         = "2.5.29.32.0"
	serverAuth        = "1.3.6.1.5.5.7.3.1"
	clientAuth        = "1.3.6.1.5.5.7.3.2"
)

type extension struct {
	id              string
	critical, value *node
}

// certificate describes a certificate before it is signed.
type certificate struct {
	issuer                                        *certificate
	key                                           crypto.Signer
	hash                                          crypto.Hash
	salt                                          int
	version, serial, subject, notBefore, notAfter *node
	uniqueIDs                                     []*node
	extensions                                    []extension
	// They run before signing.
	edits []func(*draft)
	// They change the whole certificate after signing.
	tampering []func(*node)
	// It follows the certificate.
	trailer []byte
	encoded []byte
}

// draft holds the parts of a certificate that is about to be signed. The algorithm is also the outer one.
type draft struct{ body, algorithm, keyInfo, extensions *node }

// scenario is a valid chain until variations change it.
type scenario struct {
	*rand.Rand
	now time.Time
	// The smallest distance of a validity bound from now that gives a certain verdict.
	margin time.Duration
	// From the end entity to the root.
	chain       []*certificate
	roots, sent []*certificate
	// All certificates that have been created.
	created []*certificate
	host    string
	// Reasons for which we may reject what Go accepts, in the words of docs/reference/compatibility.md.
	differences []string
}

// For each call of pick in the source, the options that it has returned.
var picked = map[string][]bool{}

func pick[T any](s *scenario, options ...T) T {
	_, file, line, _ := runtime.Caller(1)
	place := fmt.Sprintf("%s:%d, of %d", file, line, len(options))
	if picked[place] == nil {
		picked[place] = make([]bool, len(options))
	}
	at := s.IntN(len(options))
	picked[place][at] = true
	return options[at]
}

func (s *scenario) oneIn(n int) bool { return s.IntN(n) == 0 }

// some returns from low to high elements.
func (s *scenario) some(low, high int, create func() *node) []*node {
	var nodes []*node
	for range low + s.IntN(high-low+1) {
		nodes = append(nodes, create())
	}
	return nodes
}

func (s *scenario) end() *certificate       { return s.chain[0] }
func (s *scenario) root() *certificate      { return s.chain[len(s.chain)-1] }
func (s *scenario) any() *certificate       { return s.chain[s.IntN(len(s.chain))] }
func (s *scenario) authority() *certificate { return s.chain[1+s.IntN(len(s.chain)-1)] }

// issued returns a certificate whose signature matters.
func (s *scenario) issued() *certificate { return s.chain[s.IntN(len(s.chain)-1)] }

func (s *scenario) fastKey() crypto.Signer {
	if s.oneIn(3) {
		return edKey(s.IntN(16))
	}
	return ecKey(elliptic.P256(), s.IntN(16))
}

func attribute(id string, value *node) *node { return sequence(oid(id), value) }
func name(common string) *node               { return sequence(wrap(0x31, attribute("2.5.4.3", leaf(0x0c, common)))) }
func utc(at time.Time) *node                 { return leaf(0x17, at.Format("060102150405Z0700")) }
func dns(name string) *node                  { return leaf(0x82, name) }
func address(text string) *node              { return leaf(0x87, string(netip.MustParseAddr(text).AsSlice())) }

// create returns a CA certificate; without an issuer, a self-signed one.
func (s *scenario) create(issuer *certificate) *certificate {
	c := &certificate{
		issuer: issuer, key: s.fastKey(), hash: crypto.SHA256,
		version: wrap(0xa0, small(0x02, 2)), serial: small(0x02, 1+len(s.created)%100), subject: name(fmt.Sprint("c", len(s.created))),
		notBefore: utc(s.now.AddDate(-1, 0, 0)), notAfter: utc(s.now.AddDate(1, 0, 0)),
	}
	if issuer == nil {
		c.issuer = c
	}
	c.set(basicConstraints, yes(), sequence(yes()))
	s.created = append(s.created, c)
	return c
}

// twin returns another certificate for the same subject and key.
func (s *scenario) twin(of, issuer *certificate) *certificate {
	c := s.create(issuer)
	c.subject, c.key = of.subject, of.key
	return c
}

// build creates the chain, with this many intermediates.
func (s *scenario) build(intermediates int) {
	s.chain = []*certificate{s.create(nil)}
	for range intermediates + 1 {
		s.chain = slices.Insert(s.chain, 0, s.create(s.chain[0]))
	}
	s.roots, s.sent = []*certificate{s.root()}, slices.Clone(s.chain[:len(s.chain)-1])
	s.host = "a.example.com"
	s.end().remove(basicConstraints)
	s.end().set(alternativeNames, nil, sequence(dns(s.host)))
}

func (c *certificate) remove(id string) {
	c.extensions = slices.DeleteFunc(c.extensions, func(e extension) bool { return e.id == id })
}

func (c *certificate) set(id string, critical, value *node) {
	c.remove(id)
	c.extensions = append(c.extensions, extension{id, critical, value})
}

func (c *certificate) edit(edit func(*draft)) { c.edits = append(c.edits, edit) }

// addNames adds to the alternative names.
func (c *certificate) addNames(names ...*node) {
	for _, e := range c.extensions {
		if e.id == alternativeNames {
			names = append(names, e.value.children...)
		}
	}
	c.set(alternativeNames, nil, sequence(names...))
}

// encode signs all certificates. Edits come first, as a subject is shared with the certificates that it has issued.
func (s *scenario) encode() {
	var drafts []draft
	var options []crypto.SignerOpts
	for _, c := range s.created {
		identifier, signing := algorithm(c.issuer.key, c.hash, c.salt)
		d := draft{algorithm: identifier, keyInfo: publicKeyInfo(c.key), extensions: sequence()}
		for _, e := range c.extensions {
			d.extensions.children = append(d.extensions.children, sequence(oid(e.id), e.critical, wrap(0x04, e.value)))
		}
		d.body = sequence(c.version, c.serial, identifier, c.issuer.subject, sequence(c.notBefore, c.notAfter), c.subject, d.keyInfo)
		d.body.children = append(d.body.children, c.uniqueIDs...)
		if len(c.extensions) > 0 {
			d.body.children = append(d.body.children, wrap(0xa3, d.extensions))
		}
		drafts, options = append(drafts, d), append(options, signing)
		for _, edit := range c.edits {
			edit(&d)
		}
		if key, ok := c.key.Public().(*rsa.PublicKey); ok && key.N.BitLen() > 16384 {
			s.differences = append(s.differences, "RSA key of more than 16,384 bits")
		}
	}
	for at, c := range s.created {
		d := drafts[at]
		whole := sequence(d.body, d.algorithm, bits(sign(c.issuer.key, options[at], d.body.encode())))
		for _, tamper := range c.tampering {
			tamper(whole)
		}
		c.encoded = append(whole.encode(), c.trailer...)
	}
}

// mutateDraft mutates an element of the part that choose returns.
func (s *scenario) mutateDraft(c *certificate, choose func(*draft) *node) {
	c.edit(func(d *draft) {
		before := d.algorithm.encode()
		s.mutate(choose(d))
		if c.salt != 0 && !bytes.Equal(before, d.algorithm.encode()) {
			s.differences = append(s.differences, "surplus elements in the parameters of an RSA-PSS signature")
		}
	})
}
