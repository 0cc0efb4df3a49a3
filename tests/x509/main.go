// Generates certificate chains from seeds, and prints each with the verdicts of Go's library as a line of JSON.
// crates/platform/src/tls/tests/go_library.rs runs it and compares.
//
// After a line with Handshake set, it accepts two connections on the socket, and presents the chain on the first as a
// server and on the second as a client.
package main

import (
	"bufio"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"flag"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"syscall"
	"time"
)

const (
	// From so many chains on, every variation must have had its outcomes, and every option must have been picked.
	chainsForOutcomes = 3000
	chainsForOptions  = 100_000
	handshakeOneIn    = 25
	// Only detects hangs.
	timeout = 2 * time.Minute
)

type report struct {
	Seed        uint64
	Variations  []string
	Differences []string
	Now         int64
	Host        string
	Roots, Sent [][]byte
	// Why the chain is rejected in each role; empty: it is accepted.
	AsServer, AsClient string
	SameText           bool
	// Of the end entity; nil if it cannot be parsed.
	CommonName *string
	HasHost    bool
	// The TLS version with which the verdicts were reached; 0: without a handshake.
	Handshake uint16
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	from, to := flag.Uint64("from", 0, "first seed"), flag.Uint64("to", 1, "seed after the last")
	socket := flag.String("socket", "", "path of a socket to create for handshakes; without it, there are none")
	flag.Parse()
	var listener net.Listener
	if *socket != "" {
		listener = must(net.Listen("unix", *socket))
	}
	var weighted []variation
	for _, v := range variations {
		weighted = append(weighted, slices.Repeat([]variation{v}, v.weight)...)
	}
	output := bufio.NewWriter(os.Stdout)
	reached := map[string]outcomes{}
	for seed := *from; seed < *to; seed++ {
		r, key := generate(seed, weighted, listener != nil)
		if r.Handshake == 0 {
			r.AsServer, r.AsClient = text(r.verify(x509.ExtKeyUsageServerAuth, r.Host)), text(r.verify(x509.ExtKeyUsageClientAuth, ""))
		} else {
			r.AsServer, r.AsClient = text(r.handshake(key, true)), text(r.handshake(key, false))
		}
		if len(r.Variations) == 1 && r.AsServer == "" {
			reached[r.Variations[0]] |= valid
		} else if len(r.Variations) == 1 {
			reached[r.Variations[0]] |= invalid
		}
		must(output.Write(append(must(json.Marshal(r)), '\n')))
		if r.Handshake != 0 {
			must(0, output.Flush())
			r.present(must(listener.Accept()), key, true)
			r.present(must(listener.Accept()), key, false)
		}
	}
	must(0, output.Flush())
	for _, v := range variations {
		if *to-*from >= chainsForOutcomes && v.reaches&either&^reached[v.name] != 0 {
			log.Fatalf("the variation %q has not had each of its outcomes", v.name)
		}
	}
	for place, options := range picked {
		if *to-*from >= chainsForOptions && slices.Contains(options, false) {
			log.Fatalf("%s: option %d was never picked", place, slices.Index(options, false))
		}
	}
}

func text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

// generate returns a chain without verdicts, and the key of its end entity.
func generate(seed uint64, weighted []variation, mayHandshake bool) (*report, crypto.Signer) {
	s := &scenario{Rand: rand.New(rand.NewPCG(seed, 509)), now: time.Unix(1_900_000_000, 0).UTC(), margin: time.Second}
	r := &report{Seed: seed}
	if version := pick[uint16](s, tls.VersionTLS12, tls.VersionTLS13); s.oneIn(handshakeOneIn) && mayHandshake {
		// Handshakes use the real clock.
		r.Handshake, s.now, s.margin = version, time.Now().Add(-time.Minute).UTC(), time.Hour
	}
	s.build(pick(s, 0, 0, 1, 1, 2, 3))
	chosen := []variation{weighted[seed%uint64(len(weighted))]}
	for range pick(s, 0, 0, 0, 0, 0, 1, 1, 2) {
		chosen = append(chosen, weighted[s.IntN(len(weighted))])
	}
	for _, v := range chosen {
		v.apply(s)
		r.Variations = append(r.Variations, v.name)
	}
	s.encode()
	r.SameText = len(chosen) == 1 && chosen[0].reaches&sameText != 0 && r.Handshake == 0
	r.Now, r.Host, r.Differences = s.now.Unix(), s.host, s.differences
	for _, c := range s.roots {
		r.Roots = append(r.Roots, c.encoded)
	}
	for _, c := range s.sent {
		r.Sent = append(r.Sent, c.encoded)
	}
	if own, err := x509.ParseCertificate(r.Sent[0]); err == nil {
		r.CommonName, r.HasHost = &own.Subject.CommonName, own.VerifyHostname(r.Host) == nil
	}
	return r, s.end().key
}

// pool leaves out what cannot be parsed.
func (r *report) pool() *x509.CertPool {
	pool := x509.NewCertPool()
	for _, der := range r.Roots {
		if root, err := x509.ParseCertificate(der); err == nil {
			pool.AddCert(root)
		}
	}
	return pool
}

// verify makes the checks that crypto/tls makes of a peer's certificates.
func (r *report) verify(usage x509.ExtKeyUsage, host string) error {
	options := x509.VerifyOptions{
		Roots: r.pool(), Intermediates: x509.NewCertPool(), CurrentTime: time.Unix(r.Now, 0).UTC(),
		DNSName: host, KeyUsages: []x509.ExtKeyUsage{usage},
	}
	var own *x509.Certificate
	for _, der := range r.Sent {
		parsed, err := x509.ParseCertificate(der)
		if err != nil {
			return err
		}
		if key, ok := parsed.PublicKey.(*rsa.PublicKey); ok && key.N.BitLen() > 8192 {
			return errors.New("RSA key too large")
		}
		if own == nil {
			own = parsed
		} else {
			options.Intermediates.AddCert(parsed)
		}
	}
	switch key := own.PublicKey.(type) {
	case *rsa.PublicKey:
		// The handshake would fail when it uses the key.
		if key.E >= 1<<31 {
			return errors.New("RSA exponent too large")
		}
	case *ecdsa.PublicKey, ed25519.PublicKey:
	default:
		return errors.New("unsupported type of key")
	}
	_, err := own.Verify(options)
	return err
}

// present shows the chain to a peer, whom it does not verify.
func (r *report) present(connection net.Conn, key crypto.Signer, asServer bool) {
	defer connection.Close()
	must(0, connection.SetDeadline(time.Now().Add(timeout)))
	chain := &tls.Certificate{Certificate: r.Sent, PrivateKey: key}
	config := &tls.Config{
		MaxVersion: r.Handshake, InsecureSkipVerify: true, SessionTicketsDisabled: true, CurvePreferences: []tls.CurveID{tls.X25519},
		GetCertificate:       func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return chain, nil },
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return chain, nil },
	}
	secured := tls.Client(connection, config)
	if asServer {
		secured = tls.Server(connection, config)
	}
	// The verdict is the peer's. It closes the connection when it has one.
	_, _ = io.Copy(io.Discard, secured)
}

// handshake returns the verdict of crypto/tls, configured as in etcd.
func (r *report) handshake(key crypto.Signer, asServer bool) error {
	var ends []net.Conn
	for _, descriptor := range must(syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM, 0)) {
		file := os.NewFile(uintptr(descriptor), "")
		ends = append(ends, must(net.FileConn(file)))
		file.Close()
	}
	defer ends[0].Close()
	go r.present(ends[1], key, asServer)
	if asServer {
		return tls.Client(ends[0], &tls.Config{RootCAs: r.pool(), ServerName: r.Host}).Handshake()
	}
	own := tls.Certificate{Certificate: [][]byte{serverCertificate}, PrivateKey: edKey(0)}
	return tls.Server(ends[0], &tls.Config{
		Certificates: []tls.Certificate{own}, ClientCAs: r.pool(), ClientAuth: tls.RequireAndVerifyClientCert, SessionTicketsDisabled: true,
	}).Handshake()
}

var serverCertificate = must(x509.CreateCertificate(rand.NewChaCha8([32]byte{}), &x509.Certificate{}, &x509.Certificate{}, edKey(0).Public(), edKey(0)))
