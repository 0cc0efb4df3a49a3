package main

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

var witnessFaults = []fault{
	{"fail-over", 2, func(s *step) { s.failOver() }},
	{"restart-survivor", 2, func(s *step) {
		survivor := s.failOver()
		survivor.kill()
		survivor.start()
		s.awaitWrite(survivor)
	}},
	{"lose-survivor", 2, func(s *step) {
		// The first member returns, but lacks the writes of the second.
		s.awaitRedundancy()
		m := s.victim()
		survivor := s.peers(m)[0]
		m.kill()
		s.awaitWrite(survivor)
		survivor.kill()
		s.undo.add(survivor.start)
		m.start()
	}},
	{"store-outage", 2, func(s *step) {
		s.awaitRedundancy()
		s.disturbStore()
		s.sleep(0, 2*electionTimeout)
		s.awaitWrite(s.anyone())
	}},
	{"store-and-member", 2, func(s *step) {
		s.disturbStore()
		s.disturbMember(s.victim())
	}},
	{"store-stutters", 2, func(s *step) {
		// Requests that have timed out take effect later.
		m := s.victim()
		s.cut(m, s.peers(m), drop)
		for range 3 {
			s.store.signal(syscall.SIGSTOP)
			sleep(s.ctx, time.Duration(s.random.Int64N(int64(4*electionTimeout))))
			s.store.signal(syscall.SIGCONT)
			s.sleep(0, 100*time.Millisecond)
		}
	}},
	{"replace-witness", 2, func(s *step) { s.withoutWitness(func() {}) }},
}

// MinIO has no setting for its latency.
var testStoreFaults = []fault{
	{"slow-store", 2, func(s *step) {
		s.awaitRedundancy()
		s.note("writes to the store take %v", slowWrite)
		s.store.setWriteLatency(slowWrite)
		s.undo.add(func() { s.store.setWriteLatency(0) })
		s.failOver()
	}},
}

// Longer than the default election timeout.
const slowWrite = 1100 * time.Millisecond

// commandWitness does what `etcd cluster witness` does, until it succeeds.
func (r *round) commandWitness(body string) {
	r.note("witness: %s", body)
	r.await(recovery, nil, "the witness command "+body, func(ctx context.Context) error {
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, r.members[0].peerURL()+"/members/witness", strings.NewReader(body))
		must(err)
		if err := r.members[0].sign(request); err != nil {
			return err
		}
		reply, err := web.Do(request)
		if err != nil {
			return err
		}
		defer reply.Body.Close()
		if text, _ := io.ReadAll(reply.Body); reply.StatusCode != http.StatusOK {
			return errors.New(string(text))
		}
		return nil
	})
}

// sign adds the proof of membership that a plain peer port requires once clients need credentials (ADR 50).
func (m *member) sign(request *http.Request) error {
	key, err := os.ReadFile(filepath.Join(m.data(), "member", "proof.key"))
	if err != nil {
		return err
	}
	list, err := m.cluster.MemberList(request.Context(), &pb.MemberListRequest{})
	if err != nil {
		return err
	}
	text := fmt.Sprintf("%x %s", list.Header.MemberId, m.peerURL())
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(text))
	request.Header.Set("X-Etcd-Proof", fmt.Sprintf("%x %s", mac.Sum(nil), text))
	return nil
}

func (r *round) addWitness() { r.commandWitness(fmt.Sprintf(`{"add":%q}`, r.store.location)) }

// withoutWitness removes the witness, if there is one, for the time of a change.
func (s *step) withoutWitness(change func()) {
	if s.store != nil {
		s.commandWitness(`"remove"`)
	}
	change()
	if s.store != nil {
		s.addWitness()
	}
}

func (s *step) awaitRedundancy() {
	s.await(recovery, nil, "two copies and a witness", func(ctx context.Context) error {
		leaders := 0.0
		for _, m := range s.members {
			metrics, err := m.metrics(ctx)
			if metrics[`etcd_witness_state{state="available"}`] == 0 || metrics[`etcd_witness_state{state="single_copy"}`] > 0 {
				return errors.Join(err, fmt.Errorf("%s is not ready", m))
			}
			leaders += metrics["etcd_server_is_leader"]
		}
		if leaders != 1 {
			return errors.New("nobody leads")
		}
		return nil
	})
	s.awaitRecovery()
}

func (s *step) awaitWrite(m *member) {
	began := time.Now()
	s.await(recovery, nil, "a write at "+m.String()+" during the fault", func(ctx context.Context) error {
		_, err := m.kv.Put(ctx, &pb.PutRequest{Key: []byte("probe")})
		return err
	})
	s.note("%s accepts a write after %v", m.name, time.Since(began).Round(time.Millisecond))
}

// failOver checks that the survivor of a single failure continues, and returns it.
func (s *step) failOver() *member {
	s.awaitRedundancy()
	m := s.victim()
	if s.random.IntN(3) == 0 {
		s.pause(m)
	} else {
		s.stop([]syscall.Signal{syscall.SIGKILL, syscall.SIGTERM}[s.random.IntN(2)], m)
	}
	survivor := s.peers(m)[0]
	s.awaitWrite(survivor)
	return survivor
}

func (s *step) disturbMember(m *member) {
	switch s.random.IntN(3) {
	case 0:
		s.pause(m)
	case 1:
		s.cut(m, s.peers(m), s.verdict())
	default:
		s.stop(syscall.SIGKILL, m)
	}
}

func (s *step) disturbStore() {
	switch s.random.IntN(4) {
	case 0:
		s.note("kill the store")
		s.store.kill()
		s.undo.add(s.store.start)
	case 1:
		s.note("pause the store")
		s.store.signal(syscall.SIGSTOP)
		s.undo.add(func() { s.store.signal(syscall.SIGCONT) })
	case 2:
		s.filter(s.anyone(), "output tcp dport "+storePort+" "+s.verdict())
	default:
		// Requests take effect, but half of the responses are delayed or lost.
		for _, m := range s.members {
			s.filter(m, "input tcp sport "+storePort+" numgen random mod 100 < 50 drop")
		}
	}
}

// isWitness recognises the prefix of a witness's raft ID, "witnes" in ASCII.
func isWitness(id uint64) bool { return id>>16 == 0x7769_746e_6573 }
