// Connects with Go's TLS library, and prints what the server sends: connect ADDRESS CA CERTIFICATE KEY.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"log"
	"os"
)

func main() {
	pair, err := tls.LoadX509KeyPair(os.Args[3], os.Args[4])
	check(err)
	trusted, err := os.ReadFile(os.Args[2])
	check(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(trusted)
	// Sends the certificate even if the server asks for another CA.
	own := func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	connection, err := tls.Dial("tcp", os.Args[1], &tls.Config{RootCAs: roots, GetClientCertificate: own})
	check(err)
	_, err = io.Copy(os.Stdout, connection)
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
