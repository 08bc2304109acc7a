package replica_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

type amount = wrapperspb.Int64Value

// wallet is a service with knobs that make its replicas diverge.
type wallet struct {
	id         int64
	balance    atomic.Int64
	fee        atomic.Int64 // makes Add and Fail misbehave
	noSnapshot atomic.Bool
	noRestore  atomic.Bool // the next Restore fails
	restores   atomic.Int64
}

var walletTimer = understudy.NewTimer("wallet")

var walletDesc = testservice.Describe("test.Wallet",
	testservice.Unary("Add", func(a *wallet, _ context.Context, in *amount) (*amount, error) {
		return wrapperspb.Int64(a.balance.Add(in.GetValue() - a.fee.Load())), nil
	}),
	testservice.Unary("List", func(a *wallet, _ context.Context, _ *amount) (*amount, error) {
		return wrapperspb.Int64(a.id), nil
	}),
	testservice.Unary("Fail", func(a *wallet, _ context.Context, _ *amount) (*amount, error) {
		return nil, status.Error(codes.NotFound+codes.Code(a.fee.Load()), "failed")
	}),
	testservice.Unary("Schedule", func(a *wallet, ctx context.Context, _ *amount) (*amount, error) {
		at := understudy.Now(ctx).Add(time.Duration(a.id) * time.Hour)
		walletTimer.Set(ctx, "", at)
		return wrapperspb.Int64(a.id), nil
	}),
	testservice.Unary("Pack", func(*wallet, context.Context, *amount) (*anypb.Any, error) { return packMap(), nil }),
	testservice.Streaming[*wallet, *amount, *anypb.Any]("Watch", true, true,
		func(_ *wallet, s grpc.ServerStream) error {
			for s.RecvMsg(new(amount)) == nil && s.SendMsg(packMap()) == nil {
			}
			return nil
		}),
	testservice.Streaming[*wallet, *amount, *amount]("Deposit", true, true, func(a *wallet, s grpc.ServerStream) error {
		understudy.StreamState(s.Context(), new(amount))
		for s.RecvMsg(new(amount)) == nil {
			n, err := understudy.SideEffect(s.Context(), "effect",
				func(context.Context) ([]byte, error) { return []byte{0}, nil })
			if err := errors.Join(err, s.SendMsg(wrapperspb.Int64(a.balance.Add(int64(len(n)))))); err != nil {
				return err
			}
		}
		return nil
	}),
)

// packMap returns a map inside two levels of Any, encoded in random order.
func packMap() *anypb.Any {
	s := &structpb.Struct{Fields: map[string]*structpb.Value{}}
	for i := range 30 {
		s.Fields[fmt.Sprint(i)] = structpb.NewNullValue()
	}
	inner, _ := anypb.New(s)
	outer, _ := anypb.New(inner)
	return outer
}

func (a *wallet) Snapshot() (func(io.Writer) error, error) {
	if a.noSnapshot.Load() {
		return nil, errors.New("injected failure")
	}
	balance := a.balance.Load()
	return func(w io.Writer) error { _, err := fmt.Fprint(w, balance); return err }, nil
}

func (a *wallet) Restore(r io.Reader) error {
	if a.noRestore.Swap(false) {
		return errors.New("injected failure")
	}
	var balance int64
	_, err := fmt.Fscan(r, &balance)
	a.balance.Store(balance)
	a.restores.Add(1)
	return err
}

// wallets is a group of wallet replicas with one client.
type wallets struct {
	*understudytest.Cluster
	t      *testing.T
	conn   *grpc.ClientConn
	log    logBuffer
	builds map[string]uint64 // build ID offset by host, applied at the next start
}

// withWallets runs a test in fake time against n replicas.
func withWallets(t *testing.T, n int, d disks.Durability, test func(*testing.T, *wallets)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &wallets{t: t, builds: map[string]uint64{}}
		started := int64(0)
		g.Cluster = understudytest.New(t, n, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			started++
			a := &wallet{id: started}
			s.RegisterService(&walletDesc, a)
			replica.RegisterTimers(s, walletTimer.Handle(func(context.Context, understudy.Path) error { return nil }))
			return a
		}, understudytest.Logger(slog.New(slog.NewTextHandler(&g.log, nil))), understudytest.Journals(d),
			understudytest.Level(understudy.Stable), understudytest.EachReplica(func(host string) []replica.Option {
				return []replica.Option{replica.WithBuild(1 + g.builds[host])}
			}), understudytest.AllowMismatches())
		g.conn = g.Dial("client")
		defer func() {
			if t.Failed() {
				t.Log(g.log.grep())
			}
		}()
		test(t, g)
	})
}

func (g *wallets) wallet(i int) *wallet { return g.State(i).(*wallet) }

func (g *wallets) call(method string, n int64) (int64, error) {
	ctx, cancel := context.WithTimeout(g.t.Context(), 20*time.Second)
	defer cancel()
	out := new(amount)
	err := g.conn.Invoke(ctx, "/test.Wallet/"+method, wrapperspb.Int64(n), out)
	return out.GetValue(), err
}

func (g *wallets) mustCall(method string) {
	g.t.Helper()
	if _, err := g.call(method, 0); err != nil {
		g.t.Fatal(err)
	}
}

func (g *wallets) add(n, want int64) {
	g.t.Helper()
	if got, err := g.call("Add", n); got != want || err != nil {
		g.t.Fatalf("Add(%d) = %d, %v; want %d", n, got, err, want)
	}
}

// deploy restarts a backup with a release that charges a fee. A fee of 0 is the original release.
func (g *wallets) deploy(i int, fee int64) {
	g.Kill(i)
	g.builds[fmt.Sprint("replica", i)] = uint64(fee)
	g.Start(i)
	g.wallet(i).fee.Store(fee)
	time.Sleep(4 * time.Second)
}

func (g *wallets) wantReady(i int, want bool) {
	g.t.Helper()
	if s := g.Replica(i).Status(); (s.NotReadyReason == "") != want {
		g.t.Fatalf("replica %d: role %s, NotReadyReason %q; want ready = %v", i, s.Role, s.NotReadyReason, want)
	}
}

func (g *wallets) wantLog(substr ...string) {
	g.t.Helper()
	if len(g.log.grep(substr...)) == 0 {
		g.t.Errorf("no log line has %q", substr)
	}
}

// watch opens a stream whose handler lacks StreamState, which prevents checkpoints. roundTrip sends
// one message on it and receives the reply.
func (g *wallets) watch() (roundTrip func()) {
	s, err := g.conn.NewStream(g.t.Context(), &walletDesc.Streams[0], "/test.Wallet/Watch")
	if err != nil {
		g.t.Fatal(err)
	}
	return func() {
		if err := errors.Join(s.SendMsg(new(amount)), s.RecvMsg(new(anypb.Any))); err != nil {
			g.t.Fatal(err)
		}
	}
}

func TestHarmlessMismatchKeepsBackupsReady(t *testing.T) {
	withWallets(t, 3, disks.InMemory, func(t *testing.T, g *wallets) {
		roundTrip := g.watch()
		roundTrip()
		g.mustCall("List")
		time.Sleep(200 * time.Millisecond)
		for i := range int64(100) {
			g.mustCall("List")
			g.add(1, i+1)
			time.Sleep(7 * time.Millisecond)
			g.wantReady(1, true)
			g.wantReady(2, true)
		}
		g.Kill(0) // kill the primary before the backups have compared their state with its state
		g.add(1, 101)
		roundTrip()
		if n := g.wallet(1).restores.Load(); n != 1 {
			t.Errorf("Restore was called %d times, want once, for the join", n)
		}
		g.wantLog("level=WARN", "the state is equal")
	})
}

func TestMapInsideAnyIsNoMismatch(t *testing.T) {
	withWallets(t, 2, disks.InMemory, func(t *testing.T, g *wallets) {
		g.mustCall("Pack")
		g.watch()()
		time.Sleep(time.Second)
		if d := g.Replica(1).Status().FirstMismatch; d != nil {
			t.Errorf("FirstMismatch = %+v, want nil", d)
		}
	})
}

// A backup that diverges repeatedly restores the primary's state each time, without leaving the
// in-sync set, and writes that state to its journal. The resync backoff must reset in between.
func TestDivergedBackupResynchronisesInPlace(t *testing.T) {
	withWallets(t, 2, disks.Sync, func(t *testing.T, g *wallets) {
		backup := g.View().InSync[1]
		for i := range int64(8) {
			g.wallet(1).balance.Store(-100)
			g.add(1, i+1)
			time.Sleep(time.Second)
			g.wantReady(1, true)
		}
		if !g.View().IsInSync(backup) || g.wallet(1).balance.Load() != 8 {
			t.Errorf("in-sync: %v, balance %d; want %v with 8", g.View().InSync, g.wallet(1).balance.Load(), backup)
		}
		g.PowerCut(0, 1)
		g.Start(1)
		g.add(1, 9)
	})
}

func TestResyncUnderLoadExecutesEachCallOnce(t *testing.T) {
	withWallets(t, 2, disks.InMemory, func(t *testing.T, g *wallets) {
		g.wallet(1).balance.Store(-100)
		for i := range int64(200) {
			g.add(1, i+1)
		}
		time.Sleep(time.Second)
		if n := g.wallet(1).restores.Load(); n != 2 {
			t.Errorf("Restore was called %d times, want 2", n)
		}
		g.Kill(0)
		g.add(1, 201)
	})
}

func TestResyncResumesStreamWithSideEffects(t *testing.T) {
	withWallets(t, 2, disks.InMemory, func(t *testing.T, g *wallets) {
		s, err := g.conn.NewStream(t.Context(), &walletDesc.Streams[1], "/test.Wallet/Deposit")
		if err != nil {
			t.Fatal(err)
		}
		g.wallet(1).balance.Store(-100)
		for i := range int64(100) {
			if i == 90 {
				g.Kill(0)
			}
			got := new(amount)
			if err := errors.Join(s.SendMsg(new(amount)), s.RecvMsg(got)); err != nil || got.GetValue() != i+1 {
				t.Fatalf("balance = %d, %v; want %d", got.GetValue(), err, i+1)
			}
		}
	})
}

func TestBackupRejoinsIfResyncCannotRestore(t *testing.T) {
	withWallets(t, 2, disks.Sync, func(t *testing.T, g *wallets) {
		g.wallet(1).balance.Store(-100)
		g.wallet(1).noRestore.Store(true)
		g.add(1, 1)
		time.Sleep(2 * time.Second)
		g.Kill(0)
		g.add(1, 2)
	})
}

// A replica that restarts from an Async journal normally lets a running backup be elected instead.
// If that backup is quarantined, the restarted replica must become the primary itself.
func TestRecoveredPrimaryDoesNotDeferToQuarantinedBackup(t *testing.T) {
	withWallets(t, 2, disks.Async, func(t *testing.T, g *wallets) {
		g.deploy(1, 1)
		g.add(10, 10)
		time.Sleep(time.Second)
		g.Kill(0)
		g.Start(0)
		time.Sleep(5 * time.Second)
		g.add(1, 11)
	})
}

func TestStateComparisonIncludesTimers(t *testing.T) {
	withWallets(t, 2, disks.InMemory, func(t *testing.T, g *wallets) {
		g.mustCall("Schedule")
		time.Sleep(time.Second)
		g.wantLog("level=ERROR", "snapshot differs")
	})
}

func TestMismatchingReleaseIsNotElected(t *testing.T) {
	for _, method := range []string{"Add", "Fail"} {
		t.Run(method, func(t *testing.T) {
			withWallets(t, 3, disks.InMemory, func(t *testing.T, g *wallets) {
				g.deploy(1, 1)
				_, _ = g.call(method, 0)
				time.Sleep(time.Second)
				g.wantReady(1, false)
				if g.Replica(0).Handover(t.Context(), "replica1") == nil {
					t.Fatal("the primary handed over to a quarantined backup")
				}
				g.deploy(2, 0)
				if failed := g.log.grep("cannot join"); len(failed) > 0 {
					t.Errorf("the quarantined backup was chosen as donor: %s", failed)
				}
				g.Kill(0)
				g.add(10, 10)
				g.wantReady(1, false)
			})
		})
	}
}

func TestQuarantineSurvivesRestart(t *testing.T) {
	withWallets(t, 2, disks.Sync, func(t *testing.T, g *wallets) {
		g.deploy(1, 1)
		g.add(10, 10)
		time.Sleep(time.Second)
		g.deploy(1, 1) // restart the quarantined backup, which rejoins the running group
		g.wantReady(1, false)
		g.PowerCut(0, 1)
		g.Start(1) // restart it alone, so that it recovers from its journal
		time.Sleep(5 * time.Second)
		if g.View().Primary.Name != "replica0" {
			t.Fatal("the quarantined release was elected")
		}
		g.deploy(1, 0) // rolling back to the original release ends the quarantine without Promote
		g.add(1, 11)
	})
}

func TestPrimaryWarnsWhenLastBackupIsLost(t *testing.T) {
	withWallets(t, 3, disks.InMemory, func(t *testing.T, g *wallets) {
		g.SetMinInSync(1)
		for i := range 2 {
			g.Kill(i + 1)
			time.Sleep(time.Second)
			if got := g.log.grep("no backup that can take over"); len(got) != i {
				t.Errorf("after killing %d of 2 backups: warnings = %q, want one only after the last", i+1, got)
			}
		}
		g.wantLog("level=WARN", "no backup that can take over", "replica2 was evicted")
	})
}
