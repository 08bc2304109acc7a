package replica_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// healthNames lists the health service names that the test replicas report.
var healthNames = []string{"", "test.Journal"}

// wantHealth waits up to 2 s for each of healthNames to have the given status.
func wantHealth(t *testing.T, what string, h *health.Server, want healthpb.HealthCheckResponse_ServingStatus) {
	t.Helper()
	for _, name := range healthNames {
		var got *healthpb.HealthCheckResponse
		var err error
		for range 2000 {
			got, err = h.Check(t.Context(), &healthpb.HealthCheckRequest{Service: name})
			if got.GetStatus() == want {
				break
			}
			time.Sleep(time.Millisecond)
		}
		if err != nil || got.GetStatus() != want {
			t.Errorf("%s: %q is %v, %v; want %v", what, name, got.GetStatus(), err, want)
		}
	}
}

// readyNow calls Ready without blocking.
func readyNow(r *replica.Replica) error {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return r.Ready(ctx)
}

// slowRestore is a recorder whose Restore blocks until release is closed.
type slowRestore struct {
	recorder
	once             sync.Once
	started, release chan struct{}
}

func (s *slowRestore) Restore(r io.Reader) error {
	s.once.Do(func() { close(s.started) })
	<-s.release
	return s.recorder.Restore(r)
}

// A joining replica becomes ready and SERVING only once it is in-sync. The first replica of a group
// is ready on its own.
func TestReadyOnceInSync(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		ha := health.NewServer()
		hb := health.NewServer()
		a, _, link := p.startWithLink("a", &recorder{}, replica.WithHealthServer(ha), replica.WithMinInSync(2))
		if err := a.Ready(t.Context()); err != nil || !inSync(a) {
			t.Fatalf("first replica: Ready = %v, status %+v; want ready and in-sync", err, a.Status())
		}
		wantHealth(t, "the first replica", ha, healthpb.HealthCheckResponse_SERVING)

		state := &slowRestore{started: make(chan struct{}), release: make(chan struct{})}
		b, _ := p.start("b", state, replica.WithHealthServer(hb), replica.WithMinInSync(2))
		<-state.started
		wantHealth(t, "a joiner", hb, healthpb.HealthCheckResponse_NOT_SERVING)
		wantErrorContains(t, "a joiner", readyNow(b), "b is not ready", "waiting for a primary and a state transfer",
			"context canceled")
		ctx, cancel := context.WithTimeoutCause(t.Context(), 300*time.Millisecond, errors.New("test timeout"))
		defer cancel()
		wantErrorContains(t, "a joiner", b.Ready(ctx), "waiting for a primary and a state transfer", "test timeout")
		link.Partition() // prevents the primary from adding the joiner to the in-sync set
		close(state.release)
		waitFor(t, "state", func() bool { return b.Status().Role == replica.RoleBackup })
		wantErrorContains(t, "a joiner with a state", readyNow(b), "is not in-sync yet")
		wantHealth(t, "a joiner with a state", hb, healthpb.HealthCheckResponse_NOT_SERVING)
		link.Heal()
		if err := b.Ready(t.Context()); err != nil || !inSync(b) || len(b.Status().InSync) != 2 {
			t.Errorf("joiner: Ready = %v, status %+v; want ready with 2 in-sync replicas", err, b.Status())
		}
		if err := readyNow(b); err != nil {
			t.Errorf("Ready with a canceled context = %v, want nil for a ready replica", err)
		}
		wantHealth(t, "the joiner", hb, healthpb.HealthCheckResponse_SERVING)
	})
}

// Replicas stay ready without etcd. If they also lose each other, they are not ready until they
// reconnect.
func TestNotReadyWhileDisconnected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		ha := health.NewServer()
		hb := health.NewServer()
		a, endedA := p.start("a", &recorder{}, replica.WithHealthServer(ha))
		waitFor(t, "primary", func() bool { return readyNow(a) == nil })
		b, endedB := p.start("b", &recorder{}, replica.WithHealthServer(hb))
		waitFor(t, "backup", func() bool { return readyNow(b) == nil })

		wantHealth(t, "the primary", ha, healthpb.HealthCheckResponse_SERVING)
		wantHealth(t, "the backup", hb, healthpb.HealthCheckResponse_SERVING)
		p.store.SetDown(true)
		time.Sleep(5 * time.Second)
		wantHealth(t, "a primary without etcd", ha, healthpb.HealthCheckResponse_SERVING)
		if err := readyNow(b); err != nil {
			t.Errorf("connected backup without etcd: Ready = %v, want nil", err)
		}
		for _, l := range []simnet.Link{{From: "a", To: "b"}, {From: "b", To: "a"}} {
			p.net.Partition(l)
		}
		wantHealth(t, "isolated backup", hb, healthpb.HealthCheckResponse_NOT_SERVING)
		wantErrorContains(t, "isolated backup", readyNow(b), "not connected to the primary")
		wantHealth(t, "isolated primary", ha, healthpb.HealthCheckResponse_NOT_SERVING)
		wantErrorContains(t, "isolated primary", readyNow(a), "primary lease has expired")
		time.Sleep(time.Minute)
		for _, l := range []simnet.Link{{From: "a", To: "b"}, {From: "b", To: "a"}} {
			p.net.Heal(l)
		}
		p.store.SetDown(false)
		for _, r := range []*replica.Replica{a, b} {
			if err := r.Ready(t.Context()); err != nil {
				t.Error(err)
			}
		}
		wantHealth(t, "a", ha, healthpb.HealthCheckResponse_SERVING)
		wantHealth(t, "b", hb, healthpb.HealthCheckResponse_SERVING)
		backup := p.store.Backup()
		p.store.Restore(nil)
		time.Sleep(3 * time.Second)
		for name, h := range map[string]*health.Server{"a": ha, "b": hb} {
			wantHealth(t, name+" with a store that was emptied", h, healthpb.HealthCheckResponse_SERVING)
		}
		wantErrorContains(t, "a backup with a store that was emptied", errors.New(b.Status().StoreOutage),
			"the store is stale")
		p.store.Restore(backup)
		for name, h := range map[string]*health.Server{"a": ha, "b": hb} {
			wantHealth(t, name+" with its store again", h, healthpb.HealthCheckResponse_SERVING)
		}
		for _, ended := range []<-chan error{endedA, endedB} {
			select {
			case err := <-ended:
				t.Errorf("Serve returned unexpectedly: %v", err)
			default:
			}
		}
	})
}

// closeHookListener calls closed before it closes the listener.
type closeHookListener struct {
	net.Listener
	closed func()
}

func (c closeHookListener) Close() error {
	c.closed()
	return c.Listener.Close()
}

// A stopping replica reports NOT_SERVING before its listener closes, and Ready fails afterwards.
func TestNotServingBeforeListenerCloses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		h := health.NewServer()
		check := func() healthpb.HealthCheckResponse_ServingStatus {
			got, err := h.Check(context.Background(), &healthpb.HealthCheckRequest{})
			if err != nil {
				t.Error(err)
			}
			return got.GetStatus()
		}
		var atClose []healthpb.HealthCheckResponse_ServingStatus
		lis, err := p.net.Listen("a")
		if err != nil {
			t.Fatal(err)
		}
		peers, err := p.net.Listen("a")
		if err != nil {
			t.Fatal(err)
		}
		r, err := replica.New(t.Context(), "etcd:///test", replica.State(&recorder{}), replica.WithName("a"),
			replica.WithStore(p.store.Client("test")), replica.WithJournal(new(journal.Memory)),
			replica.WithClock(p.clock), replica.WithPeerListener(peers, nil, nil), replica.WithInsecurePeers(),
			replica.WithHealthServer(h))
		if err != nil {
			t.Fatal(err)
		}
		if got := check(); got != healthpb.HealthCheckResponse_NOT_SERVING {
			t.Errorf("health after New = %v, want NOT_SERVING", got)
		}
		wantErrorContains(t, "before Serve", readyNow(r), "a is not ready", "Serve has not started")
		waited := make(chan error, 1)
		go func() { waited <- r.Ready(context.Background()) }()
		s := grpc.NewServer(interceptor.ServerOptions(r)...)
		r.Registrar(s).RegisterService(&recorderDesc, &recorder{})
		ended := make(chan error, 1)
		go func() {
			ended <- r.Serve(context.Background(), s,
				closeHookListener{lis, func() { atClose = append(atClose, check()) }})
		}()
		if err := <-waited; err != nil {
			t.Errorf("Ready called before Serve = %v, want nil", err)
		}
		wantHealth(t, "running replica", h, healthpb.HealthCheckResponse_SERVING)
		if err := r.Stop(context.Background()); !errors.Is(err, replica.ErrLastInSync) {
			t.Error(err)
		}
		if err := <-ended; err != nil {
			t.Error(err)
		}
		if len(atClose) == 0 || slices.Contains(atClose, healthpb.HealthCheckResponse_SERVING) {
			t.Errorf("health when the listener closed = %v, want NOT_SERVING", atClose)
		}
		wantHealth(t, "after Stop", h, healthpb.HealthCheckResponse_NOT_SERVING)
		wantErrorContains(t, "after Stop", r.Ready(context.Background()), "a is not ready", "Serve has returned")
	})
}

func TestReadyFailsIfReplicaIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		a, _ := p.start("a", &recorder{})
		waitFor(t, "primary", func() bool { return readyNow(a) == nil })
		b, ended := p.start("b", &recorder{}, replica.WithVersion("2"))
		wantErrorContains(t, "rejected replica", b.Ready(context.Background()), "b is not ready", "Serve has returned")
		wantErrorContains(t, "Serve", <-ended, "version")
	})
}

// Restarting the replicas one at a time with compatible versions loses no state and fails no call.
// Afterwards the group has the newest version.
func TestRollingUpgradeFailsNoCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		names := []string{"a", "b", "c"}
		replicas := map[string]*replica.Replica{}
		states := map[string]*recorder{}
		start := func(name string, version int) {
			states[name] = &recorder{}
			replicas[name], _ = p.start(name, states[name], replica.WithVersion(fmt.Sprint(version)),
				replica.WithCompatibleVersions(fmt.Sprint(version-1)))
			if err := replicas[name].Ready(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		for _, name := range names {
			start(name, 1)
		}
		conn := p.dial("client")
		stop := make(chan struct{})
		wrote := make(chan []string)
		go func() {
			var all []string
			defer func() { wrote <- all }()
			for i := 0; ; i++ {
				select {
				case <-stop:
					return
				case <-time.After(5 * time.Millisecond):
				}
				value := fmt.Sprint(i)
				mustWrite(t, conn, value)
				all = append(all, value)
			}
		}()
		for version := 2; version <= 3; version++ {
			for _, name := range names {
				time.Sleep(100 * time.Millisecond)
				if err := replicas[name].Stop(t.Context()); err != nil {
					t.Fatal(err)
				}
				start(name, version)
			}
		}
		time.Sleep(time.Second)
		close(stop)
		want := <-wrote
		waitFor(t, "agreement", func() bool {
			return !slices.ContainsFunc(names, func(n string) bool { return !slices.Equal(states[n].read(), want) })
		})
		if len(want) < 100 {
			t.Errorf("%d calls were made during the upgrade, want at least 100", len(want))
		}
		for _, r := range replicas {
			if s := r.Status(); s.Role == replica.RoleBackup && (s.Compared < 100 || s.FirstMismatch != nil) {
				t.Errorf("%s: Compared = %d, FirstMismatch = %v; want at least 100 and nil", s.Name, s.Compared,
					s.FirstMismatch)
			}
		}
		_, ended := p.start("d", &recorder{}, replica.WithVersion("1"))
		wantErrorContains(t, "the first version", <-ended, `the group's version is "3"`,
			`replica.WithCompatibleVersions("3")`)
		start("d", 2)
	})
}
