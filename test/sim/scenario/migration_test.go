package scenario

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The wallet service has three releases. The first keeps dollars. The second moves them to the
// table of cents, and the third has dropped the old table.
var (
	dollars = understudy.NewTable[*wrapperspb.Int64Value]("dollars")
	cents   = understudy.NewTable[*wrapperspb.Int64Value]("cents")
	toCents = understudy.NewMigration("to-cents")
	// visits counts the conversions of each row. Its migration keeps the rows, so a repeat shows.
	visits      = understudy.NewTable[*wrapperspb.Int64Value]("visits")
	countVisits = understudy.NewMigration("count-visits")

	walletDesc = testservice.Describe("test.Wallet", testservice.Unary("Fill", wallet.fill),
		testservice.Unary("Add", wallet.add), testservice.Unary("Hold", wallet.hold),
		testservice.Unary("Get", wallet.get).ReadOnly())
)

type wallet struct {
	version  int
	released <-chan struct{}
}

const walletRows = 700 // more than two batches

// walletKey puts half of the rows below one root.
func walletKey(i int) string {
	if i%2 == 0 {
		return string(understudy.Key("shared", i))
	}
	return fmt.Sprint("key", i)
}

func (wallet) fill(ctx context.Context, in *script) (*script, error) {
	for i := range walletRows {
		dollars.Put(ctx, understudy.Path(walletKey(i)), wrapperspb.Int64(1))
		visits.Put(ctx, understudy.Path(walletKey(i)), wrapperspb.Int64(0))
	}
	return in, nil
}

// get returns a balance in cents.
func (w wallet) get(ctx context.Context, key *script) (*wrapperspb.Int64Value, error) {
	if w.version > 1 {
		if n, ok := cents.Get(ctx, understudy.Path(key.Value)); ok || toCents.Done(ctx) {
			return n, nil
		}
	}
	n, _ := dollars.Get(ctx, understudy.Path(key.Value))
	return wrapperspb.Int64(100 * n.Value), nil
}

// add adds a dollar.
func (w wallet) add(ctx context.Context, key *script) (*wrapperspb.Int64Value, error) {
	n, _ := w.get(ctx, key)
	n.Value += 100
	if w.version == 1 || !toCents.Started(ctx) {
		dollars.Put(ctx, understudy.Path(key.Value), wrapperspb.Int64(n.Value/100))
		return n, nil
	}
	cents.Put(ctx, understudy.Path(key.Value), n)
	if w.version == 2 {
		dollars.Delete(ctx, understudy.Path(key.Value))
	}
	return n, nil
}

// hold is like add, but commits only after the test has released it.
func (w wallet) hold(ctx context.Context, key *script) (*wrapperspb.Int64Value, error) {
	n, _ := w.add(ctx, key)
	_, err := understudy.SideEffect(ctx, "hold", func(ctx context.Context) ([]byte, error) {
		select {
		case <-w.released:
		case <-ctx.Done():
		}
		return nil, nil
	})
	return n, err
}

// wallets is a cluster of the wallet service.
type wallets struct {
	*understudytest.Cluster
	t        *testing.T
	conn     *grpc.ClientConn
	released chan struct{}
}

// v returns a release. The second one calls before ahead of each conversion.
func (g *wallets) v(version int, before func(key string) error) understudytest.Release {
	r := understudytest.Release{Version: fmt.Sprint(version),
		Register: func(s grpc.ServiceRegistrar) {
			s.RegisterService(&walletDesc, wallet{version, g.released})
		}}
	for _, method := range []string{"Add", "Hold", "Get"} {
		r.Options = append(r.Options, replica.WithKey("/test.Wallet/"+method, "value..."))
	}
	if before == nil {
		before = func(string) error { return nil }
	}
	r.Tables = [][]understudy.Declaration{
		1: {dollars, visits},
		2: {dollars, visits, cents,
			dollars.Migrate(toCents, func(ctx context.Context, key understudy.Path, n *wrapperspb.Int64Value) error {
				cents.Put(ctx, key, wrapperspb.Int64(100*n.Value))
				dollars.Delete(ctx, key)
				return before(string(key))
			}),
			visits.Migrate(countVisits, func(ctx context.Context, key understudy.Path, n *wrapperspb.Int64Value) error {
				visits.Put(ctx, key, wrapperspb.Int64(n.Value+1))
				return before(string(key))
			})},
		3: {visits, cents, toCents.Finished(), countVisits.Finished()},
	}[version]
	return r
}

func slowly(string) error {
	time.Sleep(2 * time.Millisecond)
	return nil
}

// withWallets runs test against three replicas of the first release, with walletRows dollars.
func withWallets(t *testing.T, test func(*testing.T, *wallets), opts ...understudytest.Option) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &wallets{t: t, released: make(chan struct{})}
		g.Cluster = g.v(1, nil).Start(t, 3, opts...)
		g.conn = g.Dial("client")
		mustSucceed(t, g.conn.Invoke(t.Context(), "/test.Wallet/Fill", new(script), new(script)))
		test(t, g)
	})
}

func (g *wallets) want(method, key string, want int64) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), time.Minute)
	defer cancel()
	n := new(wrapperspb.Int64Value)
	if err := g.conn.Invoke(ctx, "/test.Wallet/"+method, wrapperspb.String(key), n); err != nil || n.Value != want {
		g.t.Errorf("%s(%s) = %d, %v; want %d", method, key, n.Value, err, want)
	}
}

// awaitMigration waits until the i-th migration of c's primary satisfies cond.
func awaitMigration(t *testing.T, c *understudytest.Cluster, i int, cond func(replica.MigrationStatus) bool) {
	t.Helper()
	var all []replica.MigrationStatus
	for range 20_000 {
		all = c.Replica(c.Primary()).Status().Migrations
		if len(all) > i && cond(all[i]) {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
	t.Fatalf("timed out with the migrations %+v", all)
}

func isDone(m replica.MigrationStatus) bool   { return m.Done }
func isMidway(m replica.MigrationStatus) bool { return m.Rows > 0 && !m.Done }

// checkConverted waits for the migrations, and checks the rows of the primaries of all groups.
func (g *wallets) checkConverted(wantDollars int64, groups ...*understudytest.Cluster) {
	g.t.Helper()
	var total, visited int64
	for _, c := range append(groups, g.Cluster) {
		awaitMigration(g.t, c, 1, isDone)
		ctx := c.Replica(c.Primary()).ReadContext(g.t.Context())
		for _, n := range cents.Scan(ctx, "") {
			total += n.Value
		}
		for key, n := range visits.Scan(ctx, "") {
			visited++
			if n.Value != 1 {
				g.t.Fatalf("row %s was converted %d times", key, n.Value)
			}
		}
	}
	if total != 100*wantDollars || visited != walletRows {
		g.t.Errorf("got %d cents and %d rows, want %d and %d", total, visited, 100*wantDollars, walletRows)
	}
}

func passiveBackups(s replica.Standby) understudytest.Option {
	return understudytest.ReplicaOptions(replica.WithPassive(s))
}

func TestMigrationCommitsEachRowOnce(t *testing.T) {
	t.Parallel()
	failover := func(g *wallets) {
		p := g.Primary()
		g.Kill(p)
		g.Start(p)
	}
	for name, tc := range map[string]struct {
		interrupt func(*wallets)
		opts      []understudytest.Option
	}{
		"failover": {failover, nil},
		"warm":     {failover, []understudytest.Option{passiveBackups(replica.Warm)}},
		"cold":     {failover, []understudytest.Option{passiveBackups(replica.Cold)}},
		"handover": {func(g *wallets) { mustSucceed(g.t, g.Replica(g.Primary()).Handover(g.t.Context(), "")) }, nil},
		"power cut": {func(g *wallets) {
			g.PowerCut(0, 1, 2)
			deployOK(g.t, g.Cluster, g.v(2, slowly))
		}, []understudytest.Option{understudytest.Journals(disks.Sync)}},
	} {
		t.Run(name, func(t *testing.T) {
			withWallets(t, func(t *testing.T, g *wallets) {
				deployOK(t, g.Cluster, g.v(2, func(string) error { time.Sleep(10 * time.Millisecond); return nil }))
				for i := range 2 {
					awaitMigration(t, g.Cluster, i, isMidway)
					time.Sleep(100 * time.Millisecond) // into the next batch
					tc.interrupt(g)
					g.AwaitInSync(3)
					g.want("Add", walletKey(2+i), 200)
					g.want("Add", fmt.Sprint("new", i), 100)
				}
				g.checkConverted(walletRows + 4)
				deployOK(t, g.Cluster, g.v(3, nil)) // each replica becomes the primary or fetches its state
				g.want("Get", walletKey(2), 200)
				g.checkConverted(walletRows + 4)
				checkNoMismatch(t, g.Cluster)
			}, tc.opts...)
		})
	}
}

func TestMigrationWaitsForOldReplicas(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string][]replica.Option{
		"executing": nil, "passive": {replica.WithPassive(replica.Cold)},
	} {
		t.Run(name, func(t *testing.T) {
			withWallets(t, func(t *testing.T, g *wallets) {
				old := g.v(1, nil)
				old.Options = append(old.Options, opts...)
				deployOK(t, g.Cluster, old, 2)
				deployOK(t, g.Cluster, g.v(2, nil), 1, 0)
				g.want("Add", "key1", 200)
				time.Sleep(10 * time.Second)
				m := g.Replica(g.Primary()).Status().Migrations[0]
				if m.Started || !strings.HasSuffix(m.Blocked, ": replica2") {
					t.Fatalf("got %+v, want it to wait for replica2", m)
				}
				deployOK(t, g.Cluster, g.v(1, nil), 0, 1) // a rollback is still possible
				g.want("Add", "key1", 300)
				deployOK(t, g.Cluster, g.v(2, nil))
				g.checkConverted(walletRows + 2)
			})
		})
	}
}

func TestMigrationCannotBeRolledBack(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		const field, lacks = "migration to-cents", `has started migration "to-cents", which this release lacks`
		early := g.v(3, nil)
		early.Tables = append(early.Tables, dollars)
		wantRefused(t, g.Deploy(early, 1), field, "which the group has not finished")
		deployOK(t, g.Cluster, g.v(2, func(string) error { return errors.New("not yet") }))
		awaitMigration(t, g.Cluster, 0, func(m replica.MigrationStatus) bool { return m.Started })
		backup := (g.Primary() + 1) % 3
		wantRefused(t, g.Deploy(g.v(1, nil), backup), field, lacks)
		wantRefused(t, g.Deploy(early, backup), field, "keep the function until the migration is done")

		primary := g.Primary()
		g.PowerCut(0, 1, 2) // only the log has the start
		wantRefused(t, g.Deploy(g.v(1, nil), primary), field, lacks)
		deployOK(t, g.Cluster, g.v(2, nil))
		g.checkConverted(walletRows)
		wantRefused(t, g.Deploy(g.v(1, nil)), field, lacks)
	}, understudytest.Journals(disks.Sync))
}

// A call that began before the start writes the old form, so the start must wait for it. An old
// release that connects meanwhile would be in-sync when the migration starts.
func TestMigrationStartsBetweenCalls(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		deployOK(t, g.Cluster, g.v(2, nil), 1)
		mustSucceed(t, g.Replica(0).Handover(t.Context(), "replica1"))
		deployOK(t, g.Cluster, g.v(2, nil), 0)
		var calls sync.WaitGroup
		calls.Go(func() { g.want("Hold", "late", 100) })
		time.Sleep(time.Second)
		deployOK(t, g.Cluster, g.v(2, nil), 2)
		time.Sleep(time.Second)
		wantRefused(t, g.Deploy(g.v(1, nil), g.AddReplica()), "migration to-cents", "cannot be rolled back")
		if m := g.Replica(g.Primary()).Status().Migrations[0]; m.Started {
			t.Errorf("got %+v during a call", m)
		}
		close(g.released)
		calls.Wait()
		g.checkConverted(walletRows + 1)
	})
}

func TestMigrationWaitsOnlyForTheKeysOfItsBatch(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		deployOK(t, g.Cluster, g.v(2, slowly))
		awaitMigration(t, g.Cluster, 0, isMidway)
		var last understudy.Path
		for last = range dollars.Scan(g.Replica(g.Primary()).ReadContext(t.Context()), "") {
		}
		var calls sync.WaitGroup
		calls.Go(func() { g.want("Hold", string(last), 200) })
		time.Sleep(10 * time.Second)
		g.want("Add", "other", 100)
		if m := g.Replica(g.Primary()).Status().Migrations[0]; m.Rows != walletRows-1 {
			t.Errorf("got %+v, want all rows but the locked one", m)
		}
		close(g.released)
		calls.Wait()
		g.checkConverted(walletRows + 2)
	})
}

func TestMigrationFunctionCanBeCorrected(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		deployOK(t, g.Cluster, g.v(2, func(key string) error {
			if key == "key1" {
				panic("a bug")
			}
			return nil
		}))
		awaitMigration(t, g.Cluster, 0, func(m replica.MigrationStatus) bool {
			return m.Table == "dollars" && m.Blocked == `table "dollars" row "key1": panicked: a bug`
		})
		g.want("Get", "key1", 100)
		corrected := g.v(2, nil)
		corrected.Version = "2b"
		deployOK(t, g.Cluster, corrected)
		g.checkConverted(walletRows)
		checkNoMismatch(t, g.Cluster)
		mustSucceed(t, g.Compare())
	})
}

func TestMigrationsOfANewGroupAreDone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &wallets{t: t}
		g.Cluster = g.v(2, nil).Start(t, 1)
		g.conn = g.Dial("client")
		g.want("Add", "a", 100)
		if _, ok := cents.Get(g.Replica(0).ReadContext(t.Context()), "a"); !ok {
			t.Error("the first call has written the old form")
		}
	})
}

func TestMigrationKeepsSlotsFromMoving(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		g.InitShards()
		a := shard{&rowGroup{Cluster: g.Cluster, t: t}, g.Group()}
		b := shard{&rowGroup{Cluster: g.AddShard("b", 2), t: t}, "test.b"}
		b.TakeKeys("key1")

		// The migration starts in the source, and later in the target, in the middle of a move.
		moving := slotsOf("shared", 2)
		mustSucceed(t, a.cedeTo(b, moving))
		oldRows := a.export(moving)
		deployOK(t, a.Cluster, g.v(2, nil), 1, 2, 0)
		awaitMigration(t, a.Cluster, 1, isDone)
		_, err := a.admin().CedeSlots(t.Context(), &pb.CedeSlotsRequest{Group: a.name, Slots: slotsOf("key3", 2),
			To: b.name, ToSchema: b.get().GetSchema()})
		wantOutcome(t, err, `migration "to-cents" is not done in both groups`)
		wantStatus(t, b.install(a.export(moving)), codes.Unavailable)

		deployOK(t, b.Cluster, g.v(2, nil), 1)
		mustSucceed(t, b.Replica(0).Handover(t.Context(), "b-replica1"))
		token := b.installToken()
		install, err := b.admin().InstallSlots(t.Context())
		mustSucceed(t, err)
		oldRows[len(oldRows)-1].Last = false
		for _, chunk := range oldRows {
			mustSucceed(t, install.Send(&pb.InstallSlotsRequest{Group: b.name, Chunk: chunk, InstallToken: token}))
		}
		time.Sleep(time.Second)
		deployOK(t, b.Cluster, g.v(2, nil), 0)
		awaitMigration(t, b.Cluster, 1, isDone)
		_ = install.Send(&pb.InstallSlotsRequest{Chunk: &pb.SlotChunk{Index: uint64(len(oldRows)), Last: true}})
		if _, err := install.CloseAndRecv(); status.Code(err) != codes.Unavailable {
			t.Errorf("the installation of unconverted rows ended with %v", err)
		}

		b.TakeKeys("key3") // completes the interrupted move first
		g.want("Add", walletKey(0), 200)
		g.checkConverted(walletRows+1, b.Cluster)
	})
}

// expiringOf returns a release whose Set writes a row with a TTL, and sets a timer if the release
// has it. Its migration rewrites the row.
func expiringOf(hasTimer, migrates bool) understudytest.Release {
	reminder := understudy.NewTimer("reminder")
	desc := testservice.Describe("test.Expiring", testservice.Unary("Set",
		func(_ any, ctx context.Context, key *script) (*script, error) {
			visits.Put(ctx, "a", wrapperspb.Int64(0), understudy.TTL(time.Minute))
			reminder.Set(ctx, understudy.Path(key.Value), understudy.Now(ctx).Add(time.Minute))
			return key, nil
		}))
	r := understudytest.Release{Tables: []understudy.Declaration{visits},
		Register: func(s grpc.ServiceRegistrar) {
			s.RegisterService(&desc, struct{}{})
		}}
	if hasTimer {
		r.Tables = append(r.Tables, reminder.Handle(func(context.Context, understudy.Path) error { return nil }))
	}
	if migrates {
		r.Tables = append(r.Tables,
			visits.Migrate(countVisits, func(ctx context.Context, key understudy.Path, n *wrapperspb.Int64Value) error {
				visits.Put(ctx, key, wrapperspb.Int64(n.Value+1))
				return nil
			}))
	}
	return r
}

func TestMigrationAndUpgradeKeepTimers(t *testing.T) {
	t.Parallel()
	for _, timerKey := range []string{"a", ""} {
		synctest.Test(t, func(t *testing.T) {
			c := expiringOf(true, false).Start(t, 2)
			row := func() int64 {
				n, _ := visits.Get(c.Replica(c.Primary()).ReadContext(t.Context()), "a")
				return n.Value
			}
			conn := c.Dial("client")
			mustSucceed(t, conn.Invoke(t.Context(), "/test.Expiring/Set", wrapperspb.String(timerKey), new(script)))
			wantRefused(t, c.Deploy(expiringOf(false, false), 1), "table understudy.timer.reminder", "has rows")
			deployOK(t, c, expiringOf(true, true))
			awaitMigration(t, c, 0, isDone)
			converted := row()
			time.Sleep(time.Minute)
			if converted != 1 || row() != 0 {
				t.Errorf("the row was %d after the migration and %d after its TTL, want 1 and 0", converted, row())
			}
			deployOK(t, c, expiringOf(false, true)) // the timer has fired
		})
	}
}

var (
	featureFlag = understudy.NewMigration("flag")
	flagDesc    = testservice.Describe("test.Flag", testservice.Unary("Await",
		func(_ any, ctx context.Context, in *script) (*script, error) {
			if !featureFlag.Started(ctx) {
				return nil, understudy.RetryOnChange(errors.New("not started"), time.Hour)
			}
			return in, nil
		}).ReadOnly())
)

func TestMigrationWakesWaitingCalls(t *testing.T) {
	t.Parallel()
	old := understudytest.Release{Tables: []understudy.Declaration{visits},
		Register: func(s grpc.ServiceRegistrar) {
			s.RegisterService(&flagDesc, struct{}{})
		}}
	next := old
	next.Tables = []understudy.Declaration{visits, featureFlag}
	if ctx := understudytest.Context(t, next.Tables...); !featureFlag.Started(ctx) || !featureFlag.Done(ctx) {
		t.Error("the migration is not done in a unit test")
	}
	synctest.Test(t, func(t *testing.T) {
		c := old.Start(t, 3)
		deployOK(t, c, next, 1)
		mustSucceed(t, c.Replica(0).Handover(t.Context(), "replica1"))
		deployOK(t, c, next, 0)
		conn := c.Dial("client")
		returned := make(chan error, 1)
		go func() { returned <- conn.Invoke(t.Context(), "/test.Flag/Await", new(script), new(script)) }()
		time.Sleep(time.Second)
		if len(returned) > 0 {
			t.Fatal("the call has returned before the start:", <-returned)
		}
		c.Stop(2)
		time.Sleep(time.Second)
		if len(returned) == 0 {
			t.Fatal("the start has not woken the call")
		}
		mustSucceed(t, <-returned)
	})
}
