package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"tests/launch"
)

// The store is on the bridge.
const (
	storePort    = "9000"
	storeAddress = subnet + ".1:" + storePort
)

// store is the object store with the witness: MinIO, or a profile of tests/object-store.
type store struct {
	directory string
	process   *launch.Process
	location  string
	variables map[string]string
}

func hasWitness() bool { return *minio != "" || *testStore != "" }

func (r *round) createStore(directory string) {
	// This process reaches the store, which has the same address, through the loopback device.
	must(command("ip", "link", "set", "lo", "up"))
	r.store = &store{directory: filepath.Join(directory, "store")}
	r.store.start()
	r.cleanup.add(r.store.kill)
	credentials, lines := filepath.Join(directory, "witness.env"), ""
	for name, value := range r.store.variables {
		lines += name + "=" + value + "\n"
	}
	must(os.WriteFile(credentials, []byte(lines), 0o600))
	for _, m := range r.everyone {
		m.witnessCredentials = credentials
	}
}

func (s *store) start() {
	if *minio != "" {
		s.startMinio()
		return
	}
	server := exec.Command(*testStore, "-profile", *storeProfile, "-policy", "witness", "-listen", storeAddress, "-directory", s.directory)
	server.Stderr = os.Stderr
	output := checked(server.StdoutPipe())
	s.process = checked(launch.Start(server, ""))
	var announced struct {
		Location  string
		Variables map[string]string
	}
	if err := json.NewDecoder(output).Decode(&announced); err != nil {
		s.kill()
		must(fmt.Errorf("the store did not start: %w", err))
	}
	s.location, s.variables = announced.Location, announced.Variables
}

func (s *store) startMinio() {
	must(os.MkdirAll(filepath.Join(s.directory, "bucket"), 0o755))
	s.location, s.variables = "s3://bucket/witness", map[string]string{
		"AWS_ACCESS_KEY_ID": "KEY-ID", "AWS_SECRET_ACCESS_KEY": "SECRET-KEY",
		"AWS_ALLOW_HTTP": "true", "AWS_ENDPOINT_URL": "http://" + storeAddress,
	}
	server := exec.Command(*minio, "server", "--quiet", "--address", storeAddress, s.directory)
	server.Env = []string{
		"MINIO_ROOT_USER=KEY-ID", "MINIO_ROOT_PASSWORD=SECRET-KEY", "MINIO_BROWSER=off", "MINIO_UPDATE=off",
		"HOME=" + filepath.Dir(s.directory),
	}
	s.process = checked(launch.Start(server, ""))
}

func (s *store) kill() { s.process.Stop(syscall.SIGKILL, hangMax) }

func (s *store) signal(signal syscall.Signal) {
	if !s.process.Signal(signal) {
		must(errors.New("the store has ended"))
	}
}

func (s *store) setWriteLatency(latency time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), hangMax)
	defer cancel()
	settings := fmt.Sprintf(`{"write_ms":%d}`, latency.Milliseconds())
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+storeAddress+"/-/settings", strings.NewReader(settings))
	must(err)
	reply, err := web.Do(request)
	must(err)
	defer reply.Body.Close()
	if reply.StatusCode != http.StatusOK {
		must(fmt.Errorf("the store rejects %s: %s", settings, reply.Status))
	}
}
