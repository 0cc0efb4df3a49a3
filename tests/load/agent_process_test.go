package load

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const agentPrefix = "/shared/"

type agentOptions struct {
	Kind, Directory string
	Count           int
	TTL             int64
	Endpoints       []string
}

func (o agentOptions) files() (certificate, key string) {
	return o.Directory + "/agent.crt", o.Directory + "/agent.key"
}

func (o agentOptions) config(t *testing.T) clientv3.Config {
	// The timeout also applies to the first keep-alive.
	config := clientv3.Config{Endpoints: o.Endpoints, Logger: zap.NewNop(), DialTimeout: time.Minute}
	switch o.Kind {
	case "Passwords":
		asRoot(&config)
	case "TLS":
		pair, err := tls.LoadX509KeyPair(o.files())
		must(t, err)
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{pair}}
		config.TLS.RootCAs.AddCert(pair.Leaf)
	case "Lab":
		// The files of `etcd cert issue`.
		pair, err := tls.LoadX509KeyPair(o.Directory+"/client.crt", o.Directory+"/client.key")
		must(t, err)
		roots, err := os.ReadFile(o.Directory + "/ca.crt")
		must(t, err)
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{pair}}
		config.TLS.RootCAs.AppendCertsFromPEM(roots)
		config.DialKeepAliveTime, config.DialKeepAliveTimeout = 10*time.Second, 10*time.Second
	}
	return config
}

// Half of the clients of TestAgents, or those of the lab. It reads revisions, and prints a line when all have one.
// A lost event or lease ends it.
func TestAgentProcess(t *testing.T) {
	var options agentOptions
	if json.Unmarshal([]byte(os.Getenv("AGENT_OPTIONS")), &options) != nil {
		t.Skip("TestAgents runs this")
	}
	agents, config := make([]agent, options.Count), options.config(t)
	if err := parallel(len(agents), 25, func(i int) error {
		if options.Kind == "JSON" {
			return agents[i].startJSON(options.Endpoints[0])
		}
		agents[i].checksVersions = options.Kind == "Lab"
		return agents[i].start(t.Context(), config, options.TTL)
	}); err != nil {
		log.Fatal(err)
	}
	for revision := int64(0); ; fmt.Println("complete") {
		_, err := fmt.Scan(&revision)
		must(t, err)
		for i := range agents {
			for agents[i].revision.Load() < revision {
				time.Sleep(10 * time.Millisecond)
			}
		}
	}
}

type agent struct {
	revision atomic.Int64
	// Where other applications write too, the prefix has one key, whose versions must be contiguous.
	checksVersions bool
	version        int64
}

func (a *agent) receiveVersion(revision, version int64) {
	if a.version != 0 && version != a.version+1 {
		log.Fatalf("version %d follows %d", version, a.version)
	}
	a.version = version
	a.revision.Store(revision)
}

// Every revision after the first is a put below the prefix.
func (a *agent) receive(revision int64) {
	if previous := max(1, a.revision.Swap(revision)); revision != previous+1 {
		log.Fatalf("revision %d follows %d", revision, previous)
	}
}

func (a *agent) start(ctx context.Context, config clientv3.Config, ttl int64) error {
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	lease, err := client.Grant(ctx, ttl)
	if err != nil {
		return err
	}
	renewals, err := client.KeepAlive(ctx, lease.ID)
	if err != nil {
		return err
	}
	watch, err := a.watch(ctx, client)
	if err != nil {
		return err
	}
	go func() {
		for range renewals {
		}
		log.Fatalf("a lease of %d s is lost", ttl)
	}()
	go func() {
		for {
			response, err := watch.Recv()
			if status.Code(err) == codes.Unavailable && len(config.Endpoints) > 1 {
				for ; err != nil; time.Sleep(100 * time.Millisecond) {
					watch, err = a.watch(ctx, client)
				}
			}
			if err != nil || response.GetCanceled() {
				log.Fatal("a watch has ended: ", err, response)
			}
			for _, event := range response.GetEvents() {
				if a.checksVersions {
					a.receiveVersion(event.Kv.ModRevision, event.Kv.Version)
				} else {
					a.receive(event.Kv.ModRevision)
				}
			}
		}
	}()
	return nil
}

// A plain stream: thousands of the library's watchers in one process starve their own keep-alives.
func (a *agent) watch(ctx context.Context, client *clientv3.Client) (pb.Watch_WatchClient, error) {
	create := &pb.WatchCreateRequest{Key: []byte(agentPrefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(agentPrefix))}
	if revision := a.revision.Load(); revision > 0 {
		create.StartRevision = revision + 1
	}
	stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx, grpc.MaxCallRecvMsgSize(16*mebibyte))
	if err == nil {
		err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	}
	if err == nil {
		_, err = stream.Recv()
	}
	return stream, err
}

// Without a lease, which would need a second connection.
func (a *agent) startJSON(endpoint string) error {
	request, _ := json.Marshal(map[string]map[string][]byte{
		"create_request": {"key": []byte(agentPrefix), "range_end": []byte(clientv3.GetPrefixRangeEnd(agentPrefix))},
	})
	response, err := http.Post(endpoint+"/v3/watch", "application/json", bytes.NewReader(request))
	if err != nil {
		return err
	}
	go func() {
		lines := bufio.NewScanner(response.Body)
		lines.Buffer(nil, 16*mebibyte)
		for lines.Scan() {
			// Decoding the values would take more CPU than the server does.
			for _, rest := range bytes.Split(lines.Bytes(), []byte(`"mod_revision":"`))[1:] {
				digits, _, _ := bytes.Cut(rest, []byte(`"`))
				revision, _ := strconv.ParseInt(string(digits), 10, 64)
				a.receive(revision)
			}
		}
		log.Fatal("a watch has ended: ", lines.Err())
	}()
	return nil
}
