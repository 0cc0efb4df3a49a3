package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// The leases with the IDs from 1 to this outlive the round.
const lastingLeases = 4

// administer changes users, roles and lasting leases, so that there is more to compare than keys.
// Many requests are rejected, which all members must do alike.
func (c *client) administer() {
	for c.pace() && c.pace() && c.pace() {
		m, lease := c.target(), 1+c.random.Int64N(lastingLeases)
		user, role := fmt.Sprint("user", c.random.IntN(3)), fmt.Sprint("role", c.random.IntN(3))
		key := fmt.Append(nil, "leased/", c.random.IntN(8))
		kind := c.random.IntN(18)
		// With authentication, a change of users or roles fails the writes in flight. Frequent ones would starve them on a busy machine.
		if c.hasAuth && kind < 10 && c.random.IntN(10) > 0 {
			continue
		}
		_, _ = call(c.ctx, requestTimeout(), func(ctx context.Context) (err error) {
			switch kind {
			case 0, 1:
				_, err = m.auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: user, Options: &authpb.UserAddOptions{NoPassword: true}})
			case 2, 3:
				_, err = m.auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: role})
			case 4, 5:
				_, err = m.auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: user, Role: role})
			case 6, 7:
				permission := &authpb.Permission{Key: key, PermType: authpb.Permission_Type(c.random.IntN(3))}
				_, err = m.auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission})
			case 8:
				_, err = m.auth.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: user})
			case 9:
				_, err = m.auth.RoleDelete(ctx, &pb.AuthRoleDeleteRequest{Role: role})
			case 10, 11, 12:
				_, err = m.leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: lease, TTL: 86400 + c.random.Int64N(1000)})
			case 13:
				_, err = m.leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
			default:
				_, err = m.kv.Put(ctx, &pb.PutRequest{Key: key, Lease: lease})
			}
			return err
		})
	}
}

// state describes each replicated item of a member by its name, such as "user alice".
type state map[string]string

// readStates reads all members until two passes agree, because a request that has timed out may still be applied.
func (r *round) readStates() {
	for range 5 {
		states := map[*member]state{}
		for _, m := range r.members {
			r.await(recovery, nil, "the state of "+m.String(), func(ctx context.Context) error {
				return try(func() { states[m] = r.readState(ctx, m) })
			})
		}
		if maps.EqualFunc(states, r.states, maps.Equal) {
			return
		}
		r.states = states
	}
	r.violate(equalState, nil, "the state keeps changing without clients")
}

func (r *round) readState(ctx context.Context, m *member) state {
	s := state{}
	s.readKeys(ctx, m.connection)
	s.readAccess(ctx, m.connection)
	s.readCluster(ctx, m.connection)
	// A follower would return the leader's leases.
	term := r.makeLeader(ctx, m)
	s.readLeases(ctx, m.connection)
	if checked(m.status(ctx)).RaftTerm != term {
		must(errors.New("it has lost the leadership"))
	}
	return s
}

func (r *round) makeLeader(ctx context.Context, m *member) (term uint64) {
	status := checked(m.status(ctx))
	for _, peer := range without(r.members, m) {
		if checked(peer.status(ctx)).Header.MemberId == status.Leader {
			checked(peer.maintenance.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: status.Header.MemberId}))
		}
	}
	// The status may show the new term only after its first entry has been applied.
	checked(m.kv.Range(ctx, &pb.RangeRequest{Key: []byte("probe")}))
	if status = checked(m.status(ctx)); status.Leader != status.Header.MemberId {
		must(errors.New("it does not lead"))
	}
	return status.RaftTerm
}

func checked[T any](value T, err error) T {
	must(err)
	return value
}

func (s state) readKeys(ctx context.Context, c *connection) {
	reply := checked(c.kv.Range(ctx, &pb.RangeRequest{Key: allKeys, RangeEnd: allKeys}))
	s["revision"] = fmt.Sprint(reply.Header.Revision)
	for _, kv := range reply.Kvs {
		s["key "+string(kv.Key)] = fmt.Sprintf("created %d, modified %d, version %d, lease %x, value hash %.8x",
			kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease, sha256.Sum256(kv.Value))
	}
}

func (s state) readLeases(ctx context.Context, c *connection) {
	leases := checked(c.leases.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})).Leases
	s["number of leases"] = fmt.Sprint(len(leases))
	for _, lease := range leases {
		// Reading all idle ones would take too long.
		if isIdle(lease.ID) && lease.ID%1000 != 0 {
			continue
		}
		reply := checked(c.leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: lease.ID, Keys: true}))
		slices.SortFunc(reply.Keys, slices.Compare)
		s[fmt.Sprintf("lease %x", lease.ID)] = fmt.Sprintf("TTL %d, keys %s", reply.GrantedTTL, reply.Keys)
	}
}

func (s state) readAccess(ctx context.Context, c *connection) {
	status := checked(c.auth.AuthStatus(ctx, &pb.AuthStatusRequest{}))
	s["authentication"] = fmt.Sprintf("enabled %t, revision %d", status.Enabled, status.AuthRevision)
	for _, user := range checked(c.auth.UserList(ctx, &pb.AuthUserListRequest{})).Users {
		s["user "+user] = fmt.Sprint(checked(c.auth.UserGet(ctx, &pb.AuthUserGetRequest{Name: user})).Roles)
	}
	for _, role := range checked(c.auth.RoleList(ctx, &pb.AuthRoleListRequest{})).Roles {
		s["role "+role] = fmt.Sprint(checked(c.auth.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: role})).Perm)
	}
}

func (s state) readCluster(ctx context.Context, c *connection) {
	for _, alarm := range checked(c.maintenance.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})).Alarms {
		s[fmt.Sprintf("alarm %v of %x", alarm.Alarm, alarm.MemberID)] = "active"
	}
	for _, m := range checked(c.cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: true})).Members {
		s[fmt.Sprintf("member %x", m.ID)] = fmt.Sprintf("%s at %v and %v, learner %t", m.Name, m.PeerURLs, m.ClientURLs, m.IsLearner)
	}
}

// checkStates: all members end with the same state. A difference does not show which one is wrong, so none is excused.
func checkStates(h *history) {
	read := slices.DeleteFunc(slices.Clone(h.everyone), func(m *member) bool { return h.states[m] == nil })
	for _, m := range read {
		if text := differences(h.states[read[0]], h.states[m]); text != "" {
			h.violate(equalState, nil, "%s and %s differ in %s", read[0], m, text)
		}
	}
}

// differences describes the first few differences. It is empty if there are none.
func differences[V comparable](a, b map[string]V) string {
	var lines []string
	for name, first := range a {
		if second, found := b[name]; !found {
			lines = append(lines, fmt.Sprintf("%s: %v versus nothing", name, first))
		} else if first != second {
			lines = append(lines, fmt.Sprintf("%s: %v versus %v", name, first, second))
		}
	}
	for name, second := range b {
		if _, found := a[name]; !found {
			lines = append(lines, fmt.Sprintf("%s: nothing versus %v", name, second))
		}
	}
	const shown = 10
	if slices.Sort(lines); len(lines) > shown {
		lines = append(lines[:shown], fmt.Sprint("and ", len(lines)-shown, " more"))
	}
	return strings.Join(lines, "; ")
}
