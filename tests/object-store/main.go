// Store is an object store for tests. It behaves as Amazon S3, Google Cloud Storage, Azure Blob Storage or Cloudflare R2 are
// documented to: profiles.go has the differences, and control.go the interface for tests.
//
// It has one bucket, speaks only what our client needs, and verifies no signatures. Once it listens, it prints one line of
// JSON, which tells clients how to reach it.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"strings"
)

type announcement struct {
	Address     string            `json:"address"`
	Location    string            `json:"location"`
	Variables   map[string]string `json:"variables"`
	Permissions []string          `json:"permissions"`
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "store:", err)
		os.Exit(1)
	}
}

func run() error {
	name := flag.String("profile", "", "s3, gcs, azure or r2")
	directory := flag.String("directory", "", "where the objects are kept")
	address := flag.String("listen", "127.0.0.1:0", "the address at which clients reach the store")
	policy := flag.String("policy", "all", "backup or witness: grant only what docs/reference/object-stores.md lists; all: everything")
	initial := flag.String("settings", "{}", "the initial settings, as for POST /-/settings")
	flag.Parse()
	p := profiles[*name]
	if p == nil || *directory == "" || flag.NArg() > 0 {
		return errors.New("need a -profile, which is s3, gcs, azure or r2, a -directory, and no other arguments")
	}
	b, err := openBucket(p, *directory, *policy)
	if err != nil {
		return err
	}
	if err := b.configure(strings.NewReader(*initial)); err != nil {
		return fmt.Errorf("-settings: %w", err)
	}
	listener, err := net.Listen("tcp", *address)
	if err != nil {
		return err
	}
	own := listener.Addr().String()
	variables, err := p.variables("http://"+own, *directory)
	if err != nil {
		return err
	}
	location := p.scheme + "://" + bucketName + "/" + b.prefix
	if err := json.NewEncoder(os.Stdout).Encode(announcement{own, location, variables, b.settings.Permissions}); err != nil {
		return err
	}
	return http.Serve(listener, b.handler())
}

// must ends the process: a store that cannot use its directory would make a test fail for the wrong reason.
func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "store:", err)
		os.Exit(1)
	}
}
