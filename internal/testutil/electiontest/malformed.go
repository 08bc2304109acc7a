package electiontest

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// RunMalformed checks how an implementation handles malformed and unknown keys. It requires
// Factory.Put.
func RunMalformed(t *testing.T, open func(t *testing.T) Factory) {
	run(t, malformedKeys, func(t *testing.T, f func(*testing.T)) { f(t) }, open)
}

var malformedKeys = []testCase{
	{"malformed replica is left out", malformedReplica},
	{"malformed record", malformedRecord},
	{"unknown keys", unknownKeys},
	{"handover to a later version", handoverToALaterVersion},
	{"too many keys", tooManyKeys},
	{"group is missing from the record", missingGroup},
	{"record has only a group", onlyGroup},
}

const prefix = "/understudy/" + group + "/"

// long exceeds the maximum value size.
var long = strings.Repeat("x", 300_000)

func (h *harness) put(t *testing.T, key, value string) {
	t.Helper()
	h.Put(t, map[string]string{key: value})
}

func wantMalformed(t *testing.T, call string, err error, key string) {
	t.Helper()
	var bad *election.MalformedError
	if !errors.As(err, &bad) || bad.Key != key {
		t.Errorf("%s = %v, want a MalformedError for %q", call, err, key)
	}
	if election.IsUnknown(err) {
		t.Errorf("%s = %v, want a known outcome", call, err)
	}
}

// Handover must accept a successor whose registration contains unknown fields.
func handoverToALaterVersion(t *testing.T, h *harness) {
	nodes, _ := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	h.put(t, prefix+"replicas/b", fmt.Sprintf(`{"Op":0,"Addr":"h:1","Metadata":{"incarnation":"%d","new":{"is":1}}}`,
		b.me.Incarnation))
	a.handOver(b.me, 7)
}

func malformedReplica(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	for name, value := range map[string]string{
		"c": "", "d": "{", "e": long, "f": `{"Op":0,"Addr":"h:1","Metadata":null}`, "g/h": `{}`, "": "{}", "\x00": "{}",
		"k" + long[:1000]: "{}",
	} {
		h.put(t, prefix+"replicas/"+name, value)
	}
	if s := a.read(); len(s.Replicas) != 2 {
		t.Errorf("Replicas = %v, want a and b", s.Replicas)
	}
	if err := a.AddInSync(h.ctx, epoch, member("c", 1)); !errors.Is(err, election.ErrNotRegistered) {
		t.Errorf("AddInSync of a malformed replica = %v, want ErrNotRegistered", err)
	}
	_, err := b.Register(h.ctx, replica(member("d", 1)), election.Member{})
	wantMalformed(t, "Register over a malformed key", err, prefix+"replicas/d")
	await(t, h.ctx, b, "a and b", func(s election.State) bool { return len(s.Replicas) == 2 })
	b.elect(epoch)
}

func malformedRecord(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	const key = prefix + "record"
	for _, value := range []string{"", "[]", long, `{"group":{"id":"0"}}`, `{"format":2}`,
		`{"primary":{"name":"a/b","incarnation":"1","epoch":1}}`, `{"inSync":[{"name":"b","incarnation":"a1"}]}`} {
		h.put(t, key, value)
		_, err := a.Read(h.ctx)
		wantMalformed(t, "Read", err, key)
		_, got, err := a.Primary(h.ctx)
		wantMalformed(t, "Primary", err, key)
		if got != 0 {
			t.Errorf("Primary returned epoch %d for a malformed record, want 0", got)
		}
		_, err = b.Elect(h.ctx, b.self, epoch, false)
		wantMalformed(t, "Elect", err, key)
		_, err = a.Create(h.ctx, testGroup, a.self)
		wantMalformed(t, "Create", err, key)
		wantMalformed(t, "AddInSync", a.AddInSync(h.ctx, epoch, b.me), key)
		wantMalformed(t, "RemoveInSync", a.RemoveInSync(h.ctx, epoch, b.me), key)
	}
	// A watch sends nothing until the record is valid again.
	states := b.Watch(h.ctx)
	h.put(t, key, `{"primary":{"name":"b","incarnation":"161","epoch":1}}`)
	if s := <-states; s.Primary != b.me {
		t.Errorf("Watch sent %+v, want primary b", s)
	}
}

func unknownKeys(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	want := nodes[0].read()
	for _, rest := range []string{"", "replicas", "record/x", "records", "later", "later/x", long[:10_000], "\xff"} {
		h.put(t, prefix+rest, "anything")
	}
	got := nodes[0].read()
	want.Revision = got.Revision
	if len(got.InSync) != 2 || len(got.Replicas) != 2 || got.Primary != want.Primary || got.Group != want.Group {
		t.Errorf("unknown keys changed the state to %+v", got)
	}
	nodes[1].elect(epoch)
}

func tooManyKeys(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	fill := func(dir string) {
		many := map[string]string{}
		for i := range 1030 {
			many[fmt.Sprint(prefix, dir, i)] = ""
		}
		h.Put(t, many)
	}
	fill("zzz/") // outside the range that is read
	epoch = b.elect(epoch)
	wantPrimary(t, a.read(), b.me, epoch)

	fill("replicas/")
	_, err := a.Read(h.ctx)
	wantMalformed(t, "Read", err, prefix)
	wantMalformed(t, "RemoveInSync", b.RemoveInSync(h.ctx, epoch, a.me), prefix)
	if _, got, err := b.Primary(h.ctx); got != epoch || err != nil { // the primary can still renew its lease
		t.Errorf("Primary = %d, %v; want epoch %d", got, err, epoch)
	}
}

// A group whose identity is missing must not be re-created over the rest of its record.
func missingGroup(t *testing.T, h *harness) {
	n := h.node(t, "a", 1)
	const primary = `"primary":{"name":"b","incarnation":"2","epoch":1}`
	const inSync = `"inSync":[{"name":"a","incarnation":"1"}]`
	for _, fields := range []string{primary, inSync, primary + "," + inSync} {
		h.put(t, prefix+"record", "{"+fields+"}")
		_, err := n.Create(h.ctx, testGroup, n.self)
		wantMalformed(t, "Create over "+fields, err, "group")
	}
	wantMalformed(t, "AddInSync", n.AddInSync(h.ctx, 1, n.me), "group")
	_, err := n.Elect(h.ctx, n.self, 1, false)
	wantErr(t, "Elect", err, election.ErrElectionLost)
}

func onlyGroup(t *testing.T, h *harness) {
	n := h.node(t, "a", 1)
	h.put(t, prefix+"record", `{"group":{"id":"255"}}`)
	_, err := n.Create(h.ctx, testGroup, n.self)
	wantErr(t, "Create over a group", err, election.ErrExists)
}
