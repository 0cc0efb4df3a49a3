package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"tests/launch"
)

const refused = "refused"

// What this server negotiates where it differs from etcd on purpose. It confirms `http/1.1` in ALPN, where etcd
// selects no protocol. For the rest, see docs/reference/compatibility.md.
var tlsDifferences = map[string]string{
	"server, HTTP/1.1":                                  `TLS 1.3, X25519MLKEM768, TLS_AES_128_GCM_SHA256, protocol "http/1.1", resumed false`,
	"server, only CurveP521":                            refused,
	"server, only SecP384r1MLKEM1024":                   refused,
	"server, only TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA": refused,
	"server, only TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA": refused,
}

// negotiations has the outcome of each handshake, by the role of the program under test and the offer of the other side.
type negotiations map[string]string

// compareTLS compares what both implementations negotiate with Go's library, as servers and as clients.
func compareTLS(p programs, directory string) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("TLS: %v; logs: %s", cause, directory)
		}
	}()
	must(os.MkdirAll(directory, 0o755))
	identity := writeIdentity(directory)
	ours, upstream := negotiate(p.ours, identity), negotiate(p.upstream, identity)
	var differences []error
	for _, name := range slices.Sorted(maps.Keys(upstream)) {
		expected, isDeliberate := tlsDifferences[name]
		if !isDeliberate || p.isSelfTest() {
			expected = upstream[name]
		}
		if outcome, wasTried := ours[name]; wasTried && outcome != expected {
			differences = append(differences, fmt.Errorf("TLS %s: %s instead of %s", name, outcome, expected))
		}
	}
	if differences != nil {
		return errors.Join(append(differences, fmt.Errorf("logs: %s", directory))...)
	}
	fmt.Printf("ok   TLS: %d handshakes\n", min(len(ours), len(upstream)))
	return os.RemoveAll(directory)
}

// identity is a self-signed certificate for all parties, with its key in the same file.
type identity struct {
	file   string
	config *tls.Config
}

func writeIdentity(directory string) identity {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(err)
	template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	must(err)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	must(err)
	file, public := filepath.Join(directory, "identity.pem"), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate})
	must(os.WriteFile(file+".ca", public, 0o600))
	must(os.WriteFile(file, append(public, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private})...), 0o600))
	pair, err := tls.LoadX509KeyPair(file, file)
	must(err)
	roots := x509.NewCertPool()
	roots.AddCert(pair.Leaf)
	return identity{file, &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots, ServerName: "127.0.0.1"}}
}

// flags gives a program the identity, with these names for the certificate, the key and the CA.
func (id identity) flags(certificate, key, authority string) []string {
	return []string{"--" + certificate + "=" + id.file, "--" + key + "=" + id.file, "--" + authority + "=" + id.file + ".ca"}
}

func negotiate(program *implementation, id identity) negotiations {
	outcomes, directory := negotiations{}, filepath.Dir(id.file)
	start := func(path string, arguments ...[]string) (stop func()) {
		command := exec.Command(path, slices.Concat(arguments...)...)
		command.Env = []string{}
		process, err := launch.Start(command, filepath.Join(directory, program.name+".log"))
		must(err)
		return func() { process.Stop(syscall.SIGKILL, hangMax) }
	}
	member := func(name, client string) []string {
		return slices.Concat(launch.Flags("m", filepath.Join(directory, program.name+name), "https://"+client, "https://"+freeAddress()),
			id.flags("cert-file", "key-file", "trusted-ca-file"), id.flags("peer-cert-file", "peer-key-file", "peer-trusted-ca-file"))
	}

	address := freeAddress()
	stop := start(program.etcd, member("-server", address))
	if !eventually(func() bool { return dial(address, id.config) != refused }) {
		fail("%s does not serve TLS; see %s", program.name, directory)
	}
	for name, change := range offers() {
		config := id.config.Clone()
		change(config)
		// The first handshake may leave a session for the second.
		dial(address, config)
		outcomes["server, "+name] = dial(address, config)
	}
	stop()

	clients := map[string]func(url string) func(){
		"peer": func(url string) func() {
			own := "https://" + freeAddress()
			return start(program.etcd, member("-peer", freeAddress()),
				[]string{"--initial-advertise-peer-urls=" + own, "--initial-cluster=m=" + own + ",other=" + url})
		},
		"grpc-proxy": func(url string) func() {
			address := freeAddress()
			stop := start(program.etcd, []string{"grpc-proxy", "start", "--endpoints=" + url, "--listen-addr=" + address},
				id.flags("cert", "key", "cacert"))
			// A proxy may connect only for its first request.
			ctx, cancel := context.WithCancel(context.Background())
			go func() {
				for ; ctx.Err() == nil; time.Sleep(pollInterval) {
					request, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/health", nil)
					if response, err := new(http.Transport).RoundTrip(request); err == nil {
						_ = response.Body.Close()
					}
				}
			}()
			return func() { cancel(); stop() }
		},
	}
	if etcdctl, err := exec.LookPath(filepath.Join(filepath.Dir(program.etcd), "etcdctl")); err == nil {
		clients["etcdctl"] = func(url string) func() {
			return start(etcdctl, []string{"get", "a", "--endpoints=" + url}, id.flags("cert", "key", "cacert"))
		}
	} else {
		fmt.Printf("NOT RUN: TLS of etcdctl; put it beside %s\n", program.etcd)
	}
	for name, connect := range clients {
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			config := id.config.Clone()
			config.MaxVersion, config.NextProtos = version, []string{"h2", "http/1.1"}
			// Members speak HTTP/1.1 whether or not they announce it.
			if name == "peer" {
				config.NextProtos = nil
			}
			outcomes[name+", up to "+tls.VersionName(version)] = accept(config, connect)
		}
	}
	return outcomes
}

// offers returns the clients that are tried, as changes to Go's defaults.
func offers() map[string]func(*tls.Config) {
	all := map[string]func(*tls.Config){
		"defaults": func(*tls.Config) {},
		"HTTP/2":   func(c *tls.Config) { c.NextProtos = []string{"h2", "http/1.1"} },
		"HTTP/1.1": func(c *tls.Config) { c.NextProtos = []string{"http/1.1"} },
	}
	for _, version := range []uint16{tls.VersionTLS11, tls.VersionTLS12, tls.VersionTLS13} {
		all["resumption in "+tls.VersionName(version)] = func(c *tls.Config) {
			c.MinVersion, c.MaxVersion, c.ClientSessionCache = version, version, tls.NewLRUClientSessionCache(1)
		}
	}
	for _, group := range []tls.CurveID{
		tls.X25519, tls.CurveP256, tls.CurveP384, tls.CurveP521, tls.X25519MLKEM768, tls.SecP256r1MLKEM768, tls.SecP384r1MLKEM1024,
	} {
		all[fmt.Sprint("only ", group)] = func(c *tls.Config) { c.CurvePreferences = []tls.CurveID{group} }
	}
	for _, suite := range slices.Concat(tls.CipherSuites(), tls.InsecureCipherSuites()) {
		all["only "+suite.Name] = func(c *tls.Config) { c.MaxVersion, c.CipherSuites = tls.VersionTLS12, []uint16{suite.ID} }
	}
	return all
}

func negotiated(state tls.ConnectionState) string {
	return fmt.Sprintf("%s, %v, %s, protocol %q, resumed %t", tls.VersionName(state.Version), state.CurveID,
		tls.CipherSuiteName(state.CipherSuite), state.NegotiatedProtocol, state.DidResume)
}

func dial(address string, config *tls.Config) string {
	connection, err := tls.DialWithDialer(&net.Dialer{Timeout: hangMax}, "tcp", address, config)
	if err != nil {
		return refused
	}
	defer connection.Close()
	// In TLS 1.3, the ticket arrives with the first response. A server ends an HTTP/2 connection that begins like this.
	must(connection.SetDeadline(time.Now().Add(hangMax)))
	_, _ = io.WriteString(connection, "GET /version HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
	if _, err := connection.Read(make([]byte, 1)); err != nil && connection.ConnectionState().NegotiatedProtocol != "h2" {
		return refused
	}
	return negotiated(connection.ConnectionState())
}

// accept returns the outcome of a client's first handshake.
func accept(config *tls.Config, connect func(url string) (stop func())) string {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	must(err)
	defer listener.Close()
	defer connect("https://" + listener.Addr().String())()
	must(listener.SetDeadline(time.Now().Add(hangMax)))
	plain, err := listener.Accept()
	must(err)
	connection := tls.Server(plain, config)
	defer connection.Close()
	must(connection.SetDeadline(time.Now().Add(hangMax)))
	if connection.Handshake() != nil {
		return refused
	}
	return negotiated(connection.ConnectionState())
}
