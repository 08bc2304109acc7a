// Package electiontest is a conformance suite for implementations of election.Election. A replica
// can use any implementation that passes [Run].
//
//	func TestContract(t *testing.T) {
//		electiontest.Run(t, func(t *testing.T) electiontest.Factory { … })
//	}
//
// The cases never sleep. They wait only for states, errors and their own contexts.
package electiontest

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// A Factory provides clients and fault injection for one initially empty store.
type Factory struct {
	// Client returns a new handle to a group. Its lease TTL must exceed the duration of any case.
	Client func(t *testing.T, group string) Client
	// ShortLeaseClient is like Client, but for cases that wait for a lease to expire. It defaults
	// to Client.
	ShortLeaseClient func(t *testing.T, group string) Client
	// SetDown starts or ends an outage for all clients.
	SetDown func(down bool)
	// Backup saves a group's record, and returns a function that rolls the store back to it. The
	// cases that need it are skipped if it is nil.
	Backup func(t *testing.T, group string) (restore func())
	// Put writes raw keys and values. Only RunMalformed needs it.
	Put func(t *testing.T, values map[string]string)
}

// A Client is an Election with its own connection to the store, into which faults can be injected.
type Client interface {
	election.Election
	// Partition blocks all traffic until Heal. Operations block and leases expire.
	Partition()
	Heal()
	// HoldNext delays the next transaction, whose caller receives an unknown outcome. resume
	// delivers the transaction and waits until the store has processed it.
	HoldNext() (resume func())
}

const (
	caseTimeout = 2 * time.Minute
	slack       = 5 * time.Second // how late a call may return after its deadline, on a busy machine
)

// Run runs the conformance suite as subtests of t. It calls open once per case.
func Run(t *testing.T, open func(t *testing.T) Factory) {
	RunIn(t, func(t *testing.T, f func(*testing.T)) { f(t) }, open)
}

// RunIn is like Run, but runs each case through the given wrapper, for example synctest.Test.
func RunIn(t *testing.T, in func(t *testing.T, f func(*testing.T)), open func(t *testing.T) Factory) {
	run(t, contract, in, open)
}

type testCase struct {
	name string
	f    func(t *testing.T, h *harness)
}

func run(t *testing.T, cases []testCase, in func(*testing.T, func(*testing.T)), open func(*testing.T) Factory) {
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			in(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), caseTimeout)
				defer cancel()
				h := &harness{ctx: ctx, Factory: open(t)}
				if h.ShortLeaseClient == nil {
					h.ShortLeaseClient = h.Client
				}
				c.f(t, h)
			})
		})
	}
}

// harness adds helpers to a Factory.
type harness struct {
	Factory
	ctx context.Context
}

// group is the group name that most cases use.
const group = "greeter"

var testGroup = election.Group{ID: 0xfeed, Protocol: 3, Level: "stable", MinInSync: 1}

func member(name string, incarnation uint64) election.Member {
	return election.Member{Name: name, Incarnation: incarnation}
}

func replica(m election.Member) election.Replica {
	return election.Replica{Member: m, Addr: m.Name + ".example:1", PeerAddr: m.Name + ".example:2",
		Versions: m.Name + " 2,1", Protocol: testGroup.Protocol + uint32(m.Incarnation&1)}
}

// A node is one process: its client and its registration.
type node struct {
	Client
	t    *testing.T
	h    *harness
	self election.Registration
	me   election.Member
}

// node creates a client and registers a replica with it.
func (h *harness) node(t *testing.T, name string, incarnation uint64) *node {
	t.Helper()
	return h.nodeAt(t, h.Client(t, group), name, incarnation)
}

func (h *harness) nodeAt(t *testing.T, c Client, name string, incarnation uint64) *node {
	t.Helper()
	m := member(name, incarnation)
	r, err := c.Register(h.ctx, replica(m), election.Member{})
	if err != nil {
		t.Fatalf("Register(%v) = %v", m, err)
	}
	closeLater(t, r)
	return &node{Client: c, t: t, h: h, self: r, me: m}
}

// closeLater closes r when the test ends, without waiting for the store, which may be down.
func closeLater(t *testing.T, r election.Registration) {
	t.Cleanup(func() {
		ended, cancel := context.WithCancel(context.Background())
		cancel()
		_ = r.Close(ended)
	})
}

// shortLeaseNode is like node, but with a short lease. On a slow machine the lease may expire
// early; addAlive and electAlive wait for re-registration.
func (h *harness) shortLeaseNode(t *testing.T, name string, incarnation uint64) *node {
	t.Helper()
	return h.nodeAt(t, h.ShortLeaseClient(t, group), name, incarnation)
}

// bootstrap creates a group in which all named nodes are in sync and the first is the primary.
func (h *harness) bootstrap(t *testing.T, names ...string) (nodes []*node, epoch uint64) {
	t.Helper()
	for i, name := range names {
		n := h.node(t, name, 0xa0+uint64(i))
		nodes = append(nodes, n)
		if i == 0 {
			epoch = n.create()
		} else {
			nodes[0].add(epoch, n.me)
		}
	}
	return nodes, epoch
}

// addAlive is like add, but retries until m is registered.
func (n *node) addAlive(epoch uint64, m election.Member) {
	n.t.Helper()
	n.retry("AddInSync", func() error { return n.AddInSync(n.h.ctx, epoch, m) })
}

// electAlive is like elect, but retries until n is registered.
func (n *node) electAlive(seen uint64) (epoch uint64) {
	n.t.Helper()
	n.retry("Elect", func() (err error) {
		epoch, err = n.Elect(n.h.ctx, n.self, seen, false)
		return err
	})
	return epoch
}

func (n *node) retry(call string, f func() error) {
	n.t.Helper()
	for {
		err := f()
		if err == nil {
			return
		}
		if !errors.Is(err, election.ErrNotRegistered) {
			n.t.Fatalf("%s = %v", call, err)
		}
	}
}

func (n *node) create() uint64 {
	n.t.Helper()
	epoch, err := n.Create(n.h.ctx, testGroup, n.self)
	if err != nil {
		n.t.Fatalf("Create by %v = %v", n.me, err)
	}
	return epoch
}

func (n *node) elect(seen uint64) uint64 {
	n.t.Helper()
	epoch, err := n.Elect(n.h.ctx, n.self, seen, false)
	if err != nil {
		n.t.Fatalf("Elect(%v, %d) = %v", n.me, seen, err)
	}
	return epoch
}

func (n *node) add(epoch uint64, m election.Member) {
	n.t.Helper()
	if err := n.AddInSync(n.h.ctx, epoch, m); err != nil {
		n.t.Fatalf("AddInSync(%d, %v) = %v", epoch, m, err)
	}
}

func (n *node) remove(epoch uint64, m election.Member) {
	n.t.Helper()
	if err := n.RemoveInSync(n.h.ctx, epoch, m); err != nil {
		n.t.Fatalf("RemoveInSync(%d, %v) = %v", epoch, m, err)
	}
}

func (n *node) read() election.State {
	n.t.Helper()
	return read(n.t, n.h.ctx, n)
}

func read(t *testing.T, ctx context.Context, e election.Election) election.State {
	t.Helper()
	s, err := e.Read(ctx)
	if err != nil {
		t.Fatalf("Read = %v", err)
	}
	return s
}

// await returns the first State that satisfies ok.
func await(
	t *testing.T, ctx context.Context, e election.Election, what string, ok func(election.State) bool,
) election.State {
	t.Helper()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var last election.State
	for last = range e.Watch(ctx) {
		if ok(last) {
			return last
		}
	}
	t.Fatalf("timed out waiting for %s; last state %+v", what, last)
	return last
}

// alive returns a predicate: m is registered or, if want is false, its name is unregistered.
func alive(m election.Member, want bool) func(election.State) bool {
	return func(s election.State) bool {
		r, ok := s.Replica(m.Name)
		if want {
			return ok && r.Member == m
		}
		return !ok
	}
}

// wantErr checks that err matches want and has a known outcome.
func wantErr(t *testing.T, call string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("%s = %v, want %v", call, err, want)
	}
	if election.IsUnknown(err) {
		t.Errorf("%s = %v, want a known outcome", call, err)
	}
}

// wantUnknown checks that err reports an unknown outcome, as it must after HoldNext.
func wantUnknown(t *testing.T, call string, err error) {
	t.Helper()
	if !election.IsUnknown(err) {
		t.Fatalf("%s = %v, want an unknown outcome", call, err)
	}
}

func wantTaken(t *testing.T, call string, err error, holder election.Replica) {
	t.Helper()
	var taken *election.NameTakenError
	if !errors.As(err, &taken) || taken.Holder != holder {
		t.Errorf("%s = %v, want the name taken by %v", call, err, holder)
	}
}

func wantInSync(t *testing.T, s election.State, want ...election.Member) {
	t.Helper()
	if !slices.Equal(s.InSync, want) {
		t.Errorf("InSync = %v, want %v", s.InSync, want)
	}
}

func wantPrimary(t *testing.T, s election.State, m election.Member, epoch uint64) {
	t.Helper()
	if s.Primary != m || s.Epoch != epoch {
		t.Errorf("primary is %v in epoch %d, want %v in %d", s.Primary, s.Epoch, m, epoch)
	}
	if want := replica(m).Versions; s.Versions != want {
		t.Errorf("primary %v has versions %q, want %q", s.Primary, s.Versions, want)
	}
}

// awaitLost waits until r is lost and returns the cause.
func awaitLost(t *testing.T, ctx context.Context, r election.Registration) error {
	t.Helper()
	select {
	case <-r.Lost():
	case <-ctx.Done():
		t.Fatalf("timed out waiting for registration %v to be lost", r.Replica().Member)
	}
	if r.Err() == nil {
		t.Errorf("registration %v is lost, but Err = nil", r.Replica().Member)
	}
	return r.Err()
}

func wantNotLost(t *testing.T, r election.Registration) {
	t.Helper()
	select {
	case <-r.Lost():
		t.Errorf("registration %v was lost: %v", r.Replica().Member, r.Err())
	default:
		if err := r.Err(); err != nil {
			t.Errorf("registration %v is not lost, but Err = %v", r.Replica().Member, err)
		}
	}
}
