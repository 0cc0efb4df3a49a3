package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

const responses = `
Range {"header":{"revision":9},"kvs":[{"key":"aw==","value":"dg==","create_revision":2,"mod_revision":3,"version":2,"lease":1}]}
LeaseLeases {"leases":[{"ID":1}]}
LeaseTimeToLive {"TTL":50,"grantedTTL":60,"keys":["YQ==","Yg=="]}
AuthStatus {"enabled":false,"authRevision":4}
UserList {"users":["alice"]}
UserGet {"roles":["granted"]}
RoleList {"roles":["reader"]}
RoleGet {"perm":[{"permType":"READ","key":"cA=="}]}
Alarm {"alarms":[]}
MemberList {"members":[{"ID":7,"name":"m0","peerURLs":["p"],"clientURLs":["c"],"isLearner":false}]}
`

// stateOf reads the state of a member that gives these responses.
func stateOf(responses string) state {
	c := connect("127.0.0.1:0", grpc.WithUnaryInterceptor(
		func(_ context.Context, method string, _, reply any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption) error {
			_, text, _ := strings.Cut(responses, "\n"+filepath.Base(method)+" ")
			text, _, _ = strings.Cut(text, "\n")
			return protojson.Unmarshal([]byte(text), reply.(proto.Message))
		}))
	defer c.Close()
	s := state{}
	for _, read := range []func(context.Context, *connection){s.readKeys, s.readLeases, s.readAccess, s.readCluster} {
		read(context.Background(), c)
	}
	return s
}

func TestStates(t *testing.T) {
	for wanted, edits := range map[string][][2]string{
		"": {{`"TTL":50`, `"TTL":49`}, {`"YQ==","Yg=="`, `"Yg==","YQ=="`}},
		"failed": {
			{`"revision":9`, `"revision":8`}, {"aw==", "ag=="}, {"dg==", "dw=="}, {`create_revision":2`, `create_revision":1`},
			{`mod_revision":3`, `mod_revision":4`}, {`version":2`, `version":1`}, {`lease":1`, `lease":2`},
			{`{"ID":1}`, ""}, {"60", "61"}, {`,"Yg=="`, ""},
			{`enabled":false`, `enabled":true`}, {`Revision":4`, `Revision":5`},
			{`"alice"`, ""}, {`"granted"`, ""}, {`"reader"`, ""}, {"READ", "WRITE"}, {"cA==", "cQ=="},
			{"[]", fmt.Sprintf(`[{"alarm":%q}]`, pb.AlarmType_CORRUPT)},
			{`"ID":7`, `"ID":8`}, {"m0", "m1"}, {`"p"`, `"q"`}, {`"c"`, `"d"`}, {`Learner":false`, `Learner":true`},
		},
	} {
		for _, edit := range edits {
			for _, odd := range []*member{ours, other2} {
				h, usual := synthetic(nil), stateOf(responses)
				h.states = map[*member]state{ours: usual, other: usual, other2: usual}
				h.states[odd] = stateOf(strings.Replace(responses, edit[0], edit[1], 1))
				expect(t, fmt.Sprint(edit, odd), checkStates, h, wanted)
			}
		}
	}
}

func TestConfiguration(t *testing.T) {
	listed := confState{[]uint64{1, 2}, []uint64{3}}
	for name, c := range map[string]struct {
		edit   func(*configuration)
		wanted string
	}{
		"other order":          {func(c *configuration) { c.stored.Voters = []uint64{2, 1} }, ""},
		"learner":              {func(c *configuration) { c.id, c.isLearner = 3, true }, ""},
		"voter not in effect":  {func(c *configuration) { c.inEffect.Voters = []uint64{1} }, "failed"},
		"learner not stored":   {func(c *configuration) { c.stored.Learners = nil }, "failed"},
		"learner without flag": {func(c *configuration) { c.id = 3 }, "failed"},
		"not stored by etcd":   {func(c *configuration) { c.isUpstream, c.stored.Learners = true, nil }, "excused"},
		"not used by etcd":     {func(c *configuration) { c.isUpstream, c.inEffect.Learners = true, nil }, "failed"},
		"voter with flag":      {func(c *configuration) { c.isLearner = true }, "failed"},
	} {
		found := configuration{member: other, id: 1, inEffect: listed, stored: listed}
		c.edit(&found)
		expect(t, name, func(h *history) { h.checkConfiguration(listed, found) }, synthetic(nil), c.wanted)
	}
}

func TestLoggedConfState(t *testing.T) {
	const line = `{"msg":"a switched to configuration %s"}` + "\n"
	for text, wanted := range map[string]string{
		"voters=(a 20) learners=(c)":       "voters [a 20], learners [c]",
		"voters=(10 18446744073709551615)": "voters [a ffffffffffffffff], learners []",
	} {
		found, err := loggedConfState(fmt.Sprintf(line+line, "voters=(1) learners=(2)", text), []uint64{0xa, 0x20})
		if err != nil || found.String() != wanted {
			t.Errorf("%s: got %v, %v", text, found, err)
		}
	}
	if _, err := loggedConfState("", nil); err == nil {
		t.Error("an empty log has a configuration")
	}
}

func TestStoredConfState(t *testing.T) {
	for key, isValid := range map[string]bool{"confState": true, "term": false} {
		path := filepath.Join(t.TempDir(), "db")
		db := checked(bbolt.Open(path, 0o600, nil))
		must(errors.Join(db.Update(func(tx *bbolt.Tx) error {
			return checked(tx.CreateBucket([]byte("meta"))).Put([]byte(key), []byte(`{"voters":[11,10],"learners":[12],"auto_leave":false}`))
		}), db.Close()))
		if found, err := storedConfState(path); (err == nil) != isValid || isValid && found.String() != "voters [a b], learners [c]" {
			t.Errorf("%s: got %v, %v", key, found, err)
		}
	}
}

func TestOrderlyStop(t *testing.T) {
	before := identity{1, []string{"value"}}
	becomes := func(after identity) func(*history) { return func(h *history) { h.checkIntact(other, before, after) } }
	expect(t, "earlier repair", becomes(before), synthetic(nil), "")
	expect(t, "repaired", becomes(identity{1, []string{"value", "wal"}}), synthetic(nil), "failed")
	expect(t, "replaced", becomes(identity{2, before.repairs}), synthetic(nil), "failed")
}
