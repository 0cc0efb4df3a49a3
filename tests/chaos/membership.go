package main

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func initialCluster(members []*member) string {
	var entries []string
	for _, m := range members {
		entries = append(entries, m.name+"="+m.peerURL())
	}
	return "--initial-cluster=" + strings.Join(entries, ",")
}

// reconfigure repeats a change until every remaining member lists its result. The entry of m is nil if it is not listed.
// The list decides, because a change that fails may still take effect.
func (s *step) reconfigure(m *member, what string, isDone func(*pb.Member) bool, change changeRequest) {
	s.note("%s %s", what, m.name)
	for _, peer := range without(s.members, m) {
		s.await(recovery, nil, peer.name+" to "+what+" "+m.name, func(ctx context.Context) error {
			// Not linearizable: a new voter may be needed for the quorum before it has started.
			list, err := peer.cluster.MemberList(ctx, &pb.MemberListRequest{})
			if err != nil {
				return err
			}
			var entry *pb.Member
			for _, listed := range list.Members {
				if slices.Contains(listed.PeerURLs, m.peerURL()) {
					entry = listed
				}
			}
			if isDone(entry) {
				return nil
			}
			return errors.Join(change(ctx, peer.cluster, entry.GetID()), errors.New("not listed yet"))
		})
	}
}

type changeRequest func(ctx context.Context, c pb.ClusterClient, id uint64) error

// leave removes a member, and deletes its data.
func (s *step) leave(m *member) {
	s.reconfigure(m, "remove", func(entry *pb.Member) bool { return entry == nil },
		func(ctx context.Context, c pb.ClusterClient, id uint64) error {
			_, err := c.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
			return err
		})
	// It does not always learn of its removal.
	m.endsWithin(3 * time.Second)
	m.kill()
	must(os.RemoveAll(m.data()))
}

// join adds a voter, directly or as a learner first.
func (s *step) join(m *member) {
	asLearner := s.random.IntN(2) == 0
	s.reconfigure(m, "add", func(entry *pb.Member) bool { return entry != nil },
		func(ctx context.Context, c pb.ClusterClient, _ uint64) error {
			_, err := c.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{m.peerURL()}, IsLearner: asLearner})
			return err
		})
	m.bootstrap = []string{initialCluster(append(without(s.members, m), m)), "--initial-cluster-state=existing"}
	m.start()
	if asLearner {
		s.reconfigure(m, "promote", func(entry *pb.Member) bool { return entry != nil && !entry.IsLearner },
			func(ctx context.Context, c pb.ClusterClient, id uint64) error {
				_, err := c.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})
				return err
			})
	}
	s.await(recovery, nil, "a read at the new "+m.String(), func(ctx context.Context) error {
		_, err := m.kv.Range(ctx, &pb.RangeRequest{Key: []byte("probe")})
		return err
	})
}
