// Package e2e contains end-to-end tests with real processes and a real etcd.
package e2e

import (
	"context"
	"errors"
	"log/slog"
	"reflect"
	"slices"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/goleak"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/electiontest"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
)

const electionTestTimeout = 2 * time.Minute

// A busy machine may fail to renew a short lease, so shortTTL is only for leases that should
// expire.
const (
	electionTTL = 20 * time.Second
	shortTTL    = 2 * time.Second
)

// embeddedEtcd starts an etcd inside this process, and returns its host:port.
func embeddedEtcd(t *testing.T) string {
	t.Helper()
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{Dir: t.TempDir(), Change: useFastTimings})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(etcd.Server.Close)
	return etcd.Addr
}

// useFastTimings shortens etcd's timeouts and disables fsync.
func useFastTimings(cfg *embed.Config) {
	cfg.TickMs = 10
	cfg.ElectionMs = 100
	cfg.UnsafeNoFsync = true
}

// dialEtcd returns a client that is closed when the test ends.
func dialEtcd(t *testing.T, addrs ...string) *clientv3.Client {
	t.Helper()
	client, err := election.Dial(addrs, nil, "", "")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// etcdElection implements electiontest.Client with an etcd client behind its own proxy.
type etcdElection struct {
	election.Election
	link *proxy
	kv   *holdingKV
}

func newEtcdElection(t *testing.T, addr, group string, ttl time.Duration) *etcdElection {
	link := newProxy(t, addr)
	client := dialEtcd(t, link.Addr())
	kv := &holdingKV{KV: clientv3.NewKVFromKVClient(slowKV{clientv3.RetryKVClient(client)}, client)}
	client.KV = kv
	return &etcdElection{
		Election: openWithTTL(client, group, ttl),
		link:     link,
		kv:       kv,
	}
}

func (e *etcdElection) Partition()                { e.link.Stall() }
func (e *etcdElection) Heal()                     { e.link.Resume() }
func (e *etcdElection) HoldNext() (resume func()) { return e.kv.holdNext() }

// holdingKV delays a transaction, as a slow network or server would.
type holdingKV struct {
	clientv3.KV

	mu      sync.Mutex // guards all below
	holding bool
	held    []clientv3.Txn
}

func (kv *holdingKV) holdNext() (resume func()) {
	kv.mu.Lock()
	defer kv.mu.Unlock()
	kv.holding = true
	return func() {
		kv.mu.Lock()
		defer kv.mu.Unlock()
		held := kv.held
		kv.holding = false
		kv.held = nil
		for _, txn := range held {
			_, _ = txn.Commit() // the caller has already returned
		}
	}
}

func (kv *holdingKV) Txn(ctx context.Context) clientv3.Txn {
	kv.mu.Lock()
	defer kv.mu.Unlock()
	if !kv.holding {
		return kv.KV.Txn(ctx)
	}
	kv.holding = false
	txn := kv.KV.Txn(context.WithoutCancel(ctx))
	kv.held = append(kv.held, txn)
	return heldTxn{txn}
}

type heldTxn struct{ txn clientv3.Txn }

func (t heldTxn) If(cs ...clientv3.Cmp) clientv3.Txn  { t.txn.If(cs...); return t }
func (t heldTxn) Then(os ...clientv3.Op) clientv3.Txn { t.txn.Then(os...); return t }
func (t heldTxn) Else(os ...clientv3.Op) clientv3.Txn { t.txn.Else(os...); return t }
func (heldTxn) Commit() (*clientv3.TxnResponse, error) {
	return nil, context.DeadlineExceeded
}

func openEtcd(t *testing.T) electiontest.Factory {
	addr := contractEtcd(t)
	direct := dialEtcd(t, addr)
	var mu sync.Mutex // guards links
	var links []*proxy
	client := func(ttl time.Duration) func(*testing.T, string) electiontest.Client {
		return func(t *testing.T, group string) electiontest.Client {
			e := newEtcdElection(t, addr, group, ttl)
			mu.Lock()
			defer mu.Unlock()
			links = append(links, e.link)
			return e
		}
	}
	return electiontest.Factory{
		Client:           client(electionTTL),
		ShortLeaseClient: client(shortTTL),
		SetDown: func(down bool) {
			mu.Lock()
			defer mu.Unlock()
			for _, link := range links {
				if down {
					link.Stall()
				} else {
					link.Resume()
				}
			}
		},
		Backup: func(t *testing.T, group string) func() {
			key := election.DefaultPrefix + group + "/record"
			saved, err := direct.Get(t.Context(), key)
			if err != nil || len(saved.Kvs) != 1 {
				t.Fatalf("Get(%q) = %v, %v", key, saved, err)
			}
			return func() {
				if _, err := direct.Put(t.Context(), key, string(saved.Kvs[0].Value)); err != nil {
					t.Fatal(err)
				}
			}
		},
		Put: func(t *testing.T, values map[string]string) {
			t.Helper()
			var puts []clientv3.Op
			for key, value := range values {
				puts = append(puts, clientv3.OpPut(key, value))
			}
			for batch := range slices.Chunk(puts, 100) { // etcd allows 128 operations per transaction
				if _, err := direct.Txn(t.Context()).Then(batch...).Commit(); err != nil {
					t.Fatal(err)
				}
			}
		},
	}
}

func parallel(t *testing.T, f func(*testing.T)) {
	t.Parallel()
	f(t)
}

func TestElectionContract(t *testing.T) {
	t.Parallel()
	electiontest.RunIn(t, parallel, openEtcd)
}

func TestElectionMalformed(t *testing.T) {
	t.Parallel()
	electiontest.RunMalformed(t, openEtcd)
}

// register registers a replica until the test ends.
func register(t *testing.T, ctx context.Context, e election.Election, m election.Member) election.Registration {
	t.Helper()
	return registerOver(t, ctx, e, m, election.Member{})
}

func registerOver(
	t *testing.T, ctx context.Context, e election.Election, m, displaces election.Member,
) election.Registration {
	t.Helper()
	r, err := e.Register(ctx, election.Replica{Member: m, Addr: m.Name + ":1", PeerAddr: m.Name + ":2"}, displaces)
	if err != nil {
		t.Fatalf("Register(%v) = %v", m, err)
	}
	t.Cleanup(func() {
		ended, cancel := context.WithCancel(context.Background())
		cancel()
		_ = r.Close(ended)
	})
	return r
}

// bootstrapGroup creates a group in which all members are in sync and the first is the primary.
func bootstrapGroup(
	t *testing.T, ctx context.Context, e election.Election, ms ...election.Member,
) (rs []election.Registration, epoch uint64) {
	t.Helper()
	for i, m := range ms {
		r := register(t, ctx, e, m)
		rs = append(rs, r)
		untilRegistered(t, func() (err error) {
			if i > 0 {
				return e.AddInSync(ctx, epoch, m)
			}
			epoch, err = e.Create(ctx, election.Group{ID: 7, Level: "stable"}, r)
			return err
		})
	}
	return rs, epoch
}

// untilRegistered retries f while it returns ErrNotRegistered.
func untilRegistered(t *testing.T, f func() error) {
	t.Helper()
	for {
		err := f()
		if err == nil {
			return
		}
		if !errors.Is(err, election.ErrNotRegistered) {
			t.Fatal(err)
		}
	}
}

// awaitElection returns the first State that satisfies ok.
func awaitElection(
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

var (
	memberA = election.Member{Name: "a", Incarnation: 0xa}
	memberB = election.Member{Name: "b", Incarnation: 0xb}
	memberC = election.Member{Name: "c", Incarnation: 0xc}
)

func electionContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), electionTestTimeout)
	t.Cleanup(cancel)
	return ctx
}

// Registrations are readable by etcd's naming/endpoints package.
func TestElectionNamingEndpoints(t *testing.T) {
	t.Parallel()
	ctx := electionContext(t)
	client := dialEtcd(t, embeddedEtcd(t))
	e := openWithTTL(client, "greeter", electionTTL)
	register(t, ctx, e, memberA)
	manager, err := endpoints.NewManager(client, "/understudy/greeter/replicas")
	if err != nil {
		t.Fatal(err)
	}
	got, err := manager.List(ctx)
	if err != nil {
		t.Fatal(err)
	}
	want := endpoints.Key2EndpointMap{
		"/understudy/greeter/replicas/a": {Addr: "a:1",
			Metadata: map[string]any{"incarnation": "10", "peerAddr": "a:2"}},
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("List = %v, want %v", got, want)
	}
}

// A watch relists if the revisions that it missed were compacted. Registrations are unaffected.
func TestElectionCompaction(t *testing.T) {
	t.Parallel()
	ctx := electionContext(t)
	addr := embeddedEtcd(t)
	direct := dialEtcd(t, addr)
	e := openWithTTL(direct, "greeter", electionTTL)
	rs, first := bootstrapGroup(t, ctx, e, memberA, memberB)

	log := &countingHandler{counts: map[string]int{}}
	link := newProxy(t, addr)
	offline := election.NewEtcdStore(dialEtcd(t, link.Addr())).Open("greeter",
		election.Config{TTL: electionTTL, Logger: slog.New(log)})
	displaced := register(t, ctx, offline, memberC)
	stays := register(t, ctx, offline, election.Member{Name: "d", Incarnation: 0xd})
	states := offline.Watch(ctx)
	<-states
	// Close the connections: a stalled one would still deliver the events despite compaction.
	link.Partition()
	second, err := e.Elect(ctx, rs[1], first, false)
	if err != nil {
		t.Fatal(err)
	}
	if err := e.AddInSync(ctx, second, memberA); err != nil {
		t.Fatal(err)
	}
	registerOver(t, ctx, e, election.Member{Name: "c", Incarnation: 2}, memberC)
	s, err := e.Read(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := direct.Compact(ctx, s.Revision); err != nil {
		t.Fatal(err)
	}
	link.Heal()
	for got := range states {
		if got.Epoch == second && got.IsInSync(memberA) {
			break
		}
	}
	if ctx.Err() != nil {
		t.Error("the watch did not catch up after the partition")
	}
	select {
	case <-displaced.Lost():
	case <-ctx.Done():
		t.Error("the displaced registration was not reported as lost")
	}
	// Wait for another lease to expire, so that d's registration has time to report a spurious
	// loss.
	abandoned := newEtcdElection(t, addr, "greeter", shortTTL)
	register(t, ctx, abandoned, election.Member{Name: "e", Incarnation: 0xe})
	abandoned.Partition()
	awaitElection(t, ctx, e, "an expiry", func(s election.State) bool { _, ok := s.Replica("e"); return !ok })
	if err := stays.Err(); err != nil {
		t.Errorf("a registration that was not displaced was lost: %v", err)
	}
	if n := log.count("registration lapsed; re-registering"); n != 0 {
		t.Errorf("re-registered %d times, want 0", n)
	}
}

// countingHandler counts log records by message.
type countingHandler struct {
	mu     sync.Mutex // guards counts
	counts map[string]int
}

func (h *countingHandler) Enabled(context.Context, slog.Level) bool { return true }
func (h *countingHandler) WithAttrs([]slog.Attr) slog.Handler       { return h }
func (h *countingHandler) WithGroup(string) slog.Handler            { return h }

func (h *countingHandler) Handle(_ context.Context, r slog.Record) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.counts[r.Message]++
	return nil
}

func (h *countingHandler) count(message string) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.counts[message]
}

func TestElectionAbandonedRegistrationExpires(t *testing.T) {
	t.Parallel()
	ctx := electionContext(t)
	addr := embeddedEtcd(t)
	e := openWithTTL(dialEtcd(t, addr), "greeter", electionTTL)
	bootstrapGroup(t, ctx, e, memberA)
	dead := newEtcdElection(t, addr, "greeter", shortTTL)
	register(t, ctx, dead, memberB)
	begin := time.Now()
	dead.link.Partition()
	awaitElection(t, ctx, e, "b's expiry", func(s election.State) bool { _, ok := s.Replica("b"); return !ok })
	if took := time.Since(begin); took > 10*shortTTL {
		t.Errorf("a lease of %v took %v to expire", shortTTL, took)
	}
	s, err := e.Read(ctx)
	if err != nil || !slices.Equal(s.InSync, []election.Member{memberA}) {
		t.Errorf("Read = %+v, %v; want only a in sync", s, err)
	}
}

func TestElectionLeaksNoGoroutines(t *testing.T) {
	addr := etcdproc.Start(t).Addr() // an embedded etcd would start goroutines in this process
	ctx := electionContext(t)
	before := goleak.IgnoreCurrent()
	client, err := election.Dial([]string{addr}, nil, "", "")
	if err != nil {
		t.Fatal(err)
	}
	e := openWithTTL(client, "greeter", electionTTL)
	watching, stop := context.WithCancel(ctx)
	states := e.Watch(watching)
	rs, epoch := bootstrapGroup(t, ctx, e, memberA, memberB)
	if _, err := e.Register(ctx, election.Replica{Member: election.Member{Name: "a", Incarnation: 2}, Addr: "a:1"},
		memberC); err == nil {
		t.Error("a taken name was registered")
	}
	displacing, err := e.Register(ctx,
		election.Replica{Member: election.Member{Name: "a", Incarnation: 3}, Addr: "a:1"}, memberA)
	if err != nil {
		t.Fatal(err)
	}
	<-rs[0].Lost()
	if _, err := e.Elect(ctx, rs[1], epoch, false); err != nil {
		t.Error(err)
	}
	for _, r := range []election.Registration{rs[0], rs[1], displacing} {
		if err := r.Close(ctx); err != nil {
			t.Errorf("Close = %v", err)
		}
	}
	stop()
	for range states {
	}
	if err := client.Close(); err != nil {
		t.Error(err)
	}
	goleak.VerifyNone(t, before)
}

// openWithTTL opens a group whose registrations expire after ttl.
func openWithTTL(client *clientv3.Client, group string, ttl time.Duration) election.Election {
	return election.NewEtcdStore(client).Open(group, election.Config{TTL: ttl})
}
