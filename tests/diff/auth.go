package main

import (
	"fmt"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

const (
	// The name, role and password of the user as whom the harness works.
	root      = "root"
	userCount = 4
	roleCount = 8
	// Go sorts a role in three ways, depending on its size. The last begins at 50 permissions.
	rolePermissionsMax = 64
)

func (g *generator) name(prefix string, number int) string {
	return fmt.Sprint(prefix, number, strings.Repeat("n", max(0, g.nameBytes+40-20*number)*min(g.nameBytes, 1)))
}

func (g *generator) userName() string { return g.name("user", g.IntN(userCount)) }

func (g *generator) password() string { return pick(g.Rand, "usual", "usual", "usual", "other") }

func (r *run) authRequest() proto.Message {
	user, role := r.userName(), r.name("role", r.IntN(roleCount))
	if r.oneIn(40) {
		user, role = pick(r.Rand, user, ""), ""
	}
	switch n := r.IntN(40); {
	case n < 4:
		return &pb.AuthUserAddRequest{Name: user, Password: r.password(),
			Options: pick(r.Rand, nil, &authpb.UserAddOptions{NoPassword: r.oneIn(4)})}
	case n < 10:
		return &pb.AuthRoleAddRequest{Name: role}
	case n < 18:
		return &pb.AuthUserGrantRoleRequest{User: user, Role: role}
	case n < 31:
		return r.permissionRequest(role)
	case n < 33:
		return &pb.AuthRoleDeleteRequest{Role: role}
	default:
		return pick[proto.Message](r.Rand,
			&pb.AuthUserDeleteRequest{Name: user}, &pb.AuthUserChangePasswordRequest{Name: user, Password: r.password()},
			&pb.AuthUserRevokeRoleRequest{Name: user, Role: role}, &pb.AuthUserRevokeRoleRequest{Name: user, Role: root},
			&pb.AuthUserGrantRoleRequest{User: user, Role: root}, &pb.AuthUserGetRequest{Name: user},
			&pb.AuthRoleGetRequest{Role: role}, &pb.AuthUserListRequest{}, &pb.AuthRoleListRequest{}, &pb.AuthStatusRequest{})
	}
}

func (r *run) permissionRequest(role string) proto.Message {
	var granted []*authpb.Permission
	if outcome := r.send(root, &pb.AuthRoleGetRequest{Role: role}); outcome.err == nil {
		granted = responseOf[*pb.AuthRoleGetResponse](outcome).Perm
	}
	key, end := r.keyRange(pick(r.Rand, 1, 2))
	if len(granted) > 0 && r.oneIn(3) {
		earlier := pick(r.Rand, granted...)
		key, end = earlier.Key, pick(r.Rand, earlier.RangeEnd, earlier.RangeEnd, end)
	}
	if len(granted) >= rolePermissionsMax || r.oneIn(5) {
		return &pb.AuthRoleRevokePermissionRequest{Role: role, Key: key, RangeEnd: end}
	}
	if len(granted) >= stableSortMax {
		r.reached[largeRoleGrants]++
	}
	return &pb.AuthRoleGrantPermissionRequest{Name: role,
		Perm: &authpb.Permission{PermType: authpb.Permission_Type(r.enum(3)), Key: key, RangeEnd: end}}
}

// growRole changes one role many times, since the order of its permissions with equal keys depends on Go's unstable sort.
func (r *run) growRole() {
	role := r.name("role", r.IntN(roleCount))
	r.send(root, &pb.AuthRoleAddRequest{Name: role})
	for range stableSortMax + r.IntN(3*rolePermissionsMax) {
		r.send(root, r.permissionRequest(role))
	}
}

func (r *run) authPhase() {
	r.step("users and roles")
	for range 20 + r.IntN(60) {
		r.send(root, r.authRequest())
	}
	if r.oneIn(2) {
		r.growRole()
	}
	switch {
	case r.hasAuth && r.oneIn(2):
		r.send(root, &pb.AuthUserDeleteRequest{Name: root})
		responseOf[*pb.AuthDisableResponse](r.send(root, &pb.AuthDisableRequest{}))
		r.hasAuth = false
		r.reached[authDisables]++
	case !r.hasAuth && !r.oneIn(4):
		r.send(root, &pb.AuthUserAddRequest{Name: root, Password: root})
		r.send(root, &pb.AuthUserGrantRoleRequest{User: root, Role: root})
		responseOf[*pb.AuthEnableResponse](r.send(root, &pb.AuthEnableRequest{}))
		r.hasAuth = true
		r.reached[authEnables]++
	default:
		return
	}
	r.renewTokens()
	r.sync()
}

// renewTokens forgets all tokens, which do not survive a restart, and authenticates root.
func (r *run) renewTokens() {
	for _, c := range []*cluster{r.reference.cluster, r.subject} {
		clear(c.tokens)
		if r.hasAuth {
			// On each member in turn, so that all have caught up before the last token is issued.
			token := ""
			for _, s := range c.running() {
				token = responseOf[*pb.AuthenticateResponse](s.await(&pb.AuthenticateRequest{Name: root, Password: root})).Token
			}
			c.tokens[root] = token
		}
	}
}

// caller returns the user of the next request, who may have no token or a revoked one.
func (r *run) caller() string {
	if !r.hasAuth || r.oneIn(2) {
		return root
	}
	user := r.userName()
	if r.subject.tokens[user] == "" && r.oneIn(2) || r.oneIn(20) {
		r.send("", &pb.AuthenticateRequest{Name: user, Password: r.password()})
	}
	return user
}
