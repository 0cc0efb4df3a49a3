package main

import (
	"context"
	"errors"
	"os"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"tests/launch"
)

// memberChange is a request, and its result in the member list. The entry is nil if the member is not listed.
type memberChange struct {
	verb    string
	isDone  func(entry *pb.Member) bool
	request func(ctx context.Context, c pb.ClusterClient, id uint64) error
}

func addition(m *member, asLearner bool) memberChange {
	return memberChange{"add", func(entry *pb.Member) bool { return entry != nil },
		func(ctx context.Context, c pb.ClusterClient, _ uint64) error {
			_, err := c.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{m.peerURL()}, IsLearner: asLearner})
			return err
		}}
}

var promotion = memberChange{"promote", func(entry *pb.Member) bool { return entry != nil && !entry.IsLearner },
	func(ctx context.Context, c pb.ClusterClient, id uint64) error {
		_, err := c.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})
		return err
	}}

var removal = memberChange{"remove", func(entry *pb.Member) bool { return entry == nil },
	func(ctx context.Context, c pb.ClusterClient, id uint64) error {
		_, err := c.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
		return err
	}}

// reconfigure repeats a change until every remaining member lists its result, and returns the ID of m if it is listed.
// The list decides, because a change that fails may still take effect.
func (s *step) reconfigure(m *member, change memberChange) (id uint64) {
	s.note("%s %s", change.verb, m.name)
	for _, peer := range without(without(s.members, m), s.absent) {
		s.await(recovery, nil, peer.name+" to "+change.verb+" "+m.name, func(ctx context.Context) error {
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
			if id = entry.GetID(); change.isDone(entry) {
				return nil
			}
			return errors.Join(change.request(ctx, peer.cluster, id), errors.New("not listed yet"))
		})
	}
	return id
}

// leave removes a member, and deletes its data.
func (s *step) leave(m *member) {
	s.reconfigure(m, removal)
	// It does not always learn of its removal.
	m.EndsWithin(3 * time.Second)
	m.kill()
	must(os.RemoveAll(m.data()))
}

func (s *step) addAndStart(m *member, asLearner bool) {
	s.reconfigure(m, addition(m, asLearner))
	m.bootstrap = []string{launch.InitialCluster(append(without(s.members, m), m)...), "--initial-cluster-state=existing"}
	m.start()
}

// joinAsLearner returns the ID of the learner once it has caught up.
func (s *step) joinAsLearner(m *member) uint64 {
	s.addAndStart(m, true)
	return s.awaitCatchUp(m).Header.MemberId
}

// join adds a voter, directly or as a learner first.
func (s *step) join(m *member) {
	asLearner := s.random.IntN(2) == 0
	s.addAndStart(m, asLearner)
	if asLearner {
		s.reconfigure(m, promotion)
	}
	s.await(recovery, nil, "a read at the new "+m.String(), func(ctx context.Context) error {
		_, err := m.kv.Range(ctx, &pb.RangeRequest{Key: []byte("probe")})
		return err
	})
}
