package main

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"time"
)

// certificates writes a CA, and one certificate for both the servers and their clients. It returns the clients' configuration.
func certificates() *tls.Config {
	write := func(name, kind string, content []byte) {
		must(0, os.WriteFile(dir+"/"+name, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: content}), 0o600))
	}
	now, caKey, key := time.Now(), must(rsa.GenerateKey(rand.Reader, 2048)), must(rsa.GenerateKey(rand.Reader, 2048))
	ca := &x509.Certificate{Subject: pkix.Name{CommonName: "ca"}, NotBefore: now, NotAfter: now.AddDate(1, 0, 0), IsCA: true, BasicConstraintsValid: true}
	leaf := &x509.Certificate{Subject: pkix.Name{CommonName: "sweep"}, NotBefore: now, NotAfter: ca.NotAfter, IPAddresses: []net.IP{net.ParseIP(host)}}
	write("ca.crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, ca, ca, caKey.Public(), caKey)))
	write("leaf.crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, leaf, ca, key.Public(), caKey)))
	write("leaf.key", "PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(key)))
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{must(tls.LoadX509KeyPair(dir+"/leaf.crt", dir+"/leaf.key"))}}
	config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(dir + "/ca.crt")))
	return config
}
