package scenario

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// release describes one version of the guestList service.
type release struct {
	version string
	defect  string // how it handles Add: "rejects", "lowers", "stores", "drops" (the method), "effect" or ""
}

var (
	release1 = release{version: "1"}
	strict   = release{"2", "rejects"}
	// faultyReleases includes one that changes its behaviour without changing build or version.
	faultyReleases = []release{strict, {"2", "lowers"}, {"2", "drops"}, {"2", "effect"}, {"1", "lowers"}}
)

// guestList is a service whose behaviour depends on its release.
type guestList struct {
	release
	d      *deployment
	guests []string
}

func (g *guestList) Snapshot() (func(io.Writer) error, error) {
	guests := slices.Clone(g.guests)
	return func(w io.Writer) error { return json.NewEncoder(w).Encode(guests) }, nil
}

func (g *guestList) Restore(r io.Reader) error { return json.NewDecoder(r).Decode(&g.guests) }

func (g *guestList) add(ctx context.Context, in *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	name := in.GetValue()
	time.Sleep(time.Millisecond) // the entry reaches the journals before its checksum exists
	switch {
	case g.defect == "rejects" || name == "":
		return nil, status.Errorf(codes.InvalidArgument, "version %s rejects %q", g.version, name)
	case name == "slow":
		_, _ = understudy.SideEffect(ctx, "effect", func(ctx context.Context) ([]byte, error) {
			select {
			case <-time.After(time.Second):
				g.d.effects.Add(1)
			case <-ctx.Done():
			}
			return nil, nil
		})
	case g.defect == "lowers":
		name = strings.ToLower(name)
	case g.defect == "stores": // the reply does not show the difference
		g.guests = append(g.guests, strings.ToLower(name))
		return in, nil
	case name == "Tardy":
		time.Sleep(3 * time.Second)
	case g.defect == "effect" || name == "Vip":
		_, _ = understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
			g.d.effects.Add(1)
			return nil, nil
		})
	}
	g.guests = append(g.guests, name)
	return wrapperspb.String(name), nil
}

const timerDelay = 5 * time.Second

var listLater = understudy.NewTimer("list")

// list returns the guests. The request "schedule" also sets two timers, and "unsorted" simulates
// map iteration order by reversing the list if deployment.reversed is set.
func (g *guestList) list(ctx context.Context, in *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	if now := understudy.Now(ctx); in.GetValue() == "schedule" {
		later.Set(ctx, "Late", now.Add(timerDelay))
		listLater.Set(ctx, "", now.Add(2*timerDelay))
	}
	guests := slices.Clone(g.guests)
	if in.GetValue() == "unsorted" && g.d.reversed.Load() {
		slices.Reverse(guests)
	}
	return wrapperspb.String(strings.Join(guests, " ")), nil
}

var (
	guestAddDesc  = testservice.Describe("guests.Add", testservice.Unary("Do", (*guestList).add))
	guestListDesc = testservice.Describe("guests.List", testservice.Unary("Do", (*guestList).list))
)

// deployment is a group of guest lists at Stable whose replicas can change their release.
type deployment struct {
	*understudytest.Cluster
	t        *testing.T
	conn     *grpc.ClientConn
	next     release          // release of the next process that starts
	options  []replica.Option // options of the next process that starts
	effects  atomic.Int32
	reversed atomic.Bool
}

func newDeployment(t *testing.T, n int, durability disks.Durability, opts ...replica.Option) *deployment {
	d := &deployment{t: t, next: release1, options: opts}
	d.Cluster = understudytest.New(t, n, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		g := &guestList{release: d.next, d: d}
		s.RegisterService(&guestListDesc, g)
		if g.defect != "drops" {
			s.RegisterService(&guestAddDesc, g)
			replica.RegisterTimers(s, later.Handle(func(ctx context.Context, name understudy.Path) error {
				_, err := g.add(ctx, wrapperspb.String(string(name)))
				return err
			}))
		}
		replica.RegisterTimers(s, listLater.Handle(func(context.Context, understudy.Path) error { return nil }))
		return g
	}, understudytest.Level(understudy.Stable), understudytest.Journals(durability), understudytest.Logger(verbose),
		understudytest.AllowMismatches(), // some releases have a defect
		understudytest.EachReplica(func(string) []replica.Option {
			return append([]replica.Option{replica.WithVersion(d.next.version), replica.WithCompatibleVersions("0")},
				d.options...)
		}))
	d.conn = d.Dial("client")
	return d
}

func (d *deployment) call(service, request string) (string, error) {
	ctx, cancel := context.WithTimeout(d.t.Context(), 5*time.Second)
	defer cancel()
	out := new(wrapperspb.StringValue)
	err := d.conn.Invoke(ctx, "/guests."+service+"/Do", wrapperspb.String(request), out)
	return out.GetValue(), err
}

// add adds guests, and then waits for the given time.
func (d *deployment) add(wait time.Duration, names ...string) {
	d.t.Helper()
	for _, name := range names {
		if _, err := d.call("Add", name); err != nil {
			d.t.Fatal(err)
		}
	}
	time.Sleep(wait)
}

func (d *deployment) stop(replicas ...int) {
	for _, i := range replicas {
		_ = d.Replica(i).Stop(d.t.Context())
		if err := d.AwaitExit(i); err != nil {
			d.t.Fatal(err)
		}
	}
}

func (d *deployment) start(r release, replicas ...int) {
	d.next = r
	for _, i := range replicas {
		d.Start(i)
	}
}

func (d *deployment) awaitReady(replicas ...int) {
	d.t.Helper()
	ctx, cancel := context.WithTimeout(d.t.Context(), time.Minute)
	defer cancel()
	for _, i := range replicas {
		if err := d.Replica(i).Ready(ctx); err != nil {
			d.t.Fatal(err)
		}
	}
}

func (d *deployment) wantGuests(want string) {
	d.t.Helper()
	if got, err := d.call("List", ""); got != want || err != nil {
		d.t.Fatalf("guests = %q, %v; want %q", got, err, want)
	}
}

// wantRefusal checks that the group refuses calls, and that replica i reports a replay mismatch at
// the first Add call.
func (d *deployment) wantRefusal(i int) {
	d.t.Helper()
	if err := d.acceptReplay(i); err != nil && !strings.Contains(err.Error(), "/guests.Add/Do") {
		d.t.Fatal(err)
	}
	time.Sleep(3 * time.Second)
	if got, err := d.call("List", ""); err == nil {
		d.t.Fatalf("List returned %q, want the group to refuse calls", got)
	}
	if s := d.Replica(i).Status(); !strings.Contains(s.NotReadyReason, "/guests.Add/Do") || s.FirstMismatch == nil ||
		s.FirstMismatch.OrderNum != 2 {
		d.t.Fatalf("replica %d: reason %q, mismatch %+v; want entry 2", i, s.NotReadyReason, s.FirstMismatch)
	}
	if n := d.effects.Load(); n != 0 {
		d.t.Errorf("the replay performed %d side effects, want 0", n)
	}
}

// acceptReplay lets replica i replay the log of another version, if it is waiting for that.
func (d *deployment) acceptReplay(i int) error {
	time.Sleep(time.Second)
	if !awaitsConsent(d.Replica(i)) {
		return nil
	}
	ctx, cancel := context.WithTimeout(d.t.Context(), time.Minute)
	defer cancel()
	return d.Replica(i).Promote(ctx, false)
}

func (d *deployment) promote(i int) {
	d.t.Helper()
	ctx, cancel := context.WithTimeout(d.t.Context(), time.Minute)
	defer cancel()
	if err := d.Replica(i).Promote(ctx, false); err != nil {
		d.t.Fatal(err)
	}
}

func forFaultyReleases(t *testing.T, f func(*testing.T, release)) {
	for _, r := range faultyReleases {
		t.Run(r.defect+r.version, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { f(t, r) }) })
	}
}

func TestReleaseRollingUpgradeKeepsOldWrites(t *testing.T) {
	forFaultyReleases(t, func(t *testing.T, r release) {
		d := newDeployment(t, 3, disks.Sync)
		d.add(time.Second, "Ann", "Bob")
		for _, i := range []int{2, 1, 0} {
			d.PowerCut(i)
			time.Sleep(time.Second)
			d.start(r, i)
			d.awaitReady(0, 1, 2)
		}
		d.wantGuests("Ann Bob")
	})
}

func TestReleaseDoesNotReplayDonorLog(t *testing.T) {
	forFaultyReleases(t, func(t *testing.T, r release) {
		d := newDeployment(t, 2, disks.Sync)
		d.wantGuests("")
		d.stop(1)
		d.add(0, "Ann", "Bob")
		d.start(r, 1)
		d.awaitReady(1)
		d.PowerCut(0)
		d.wantGuests("Ann Bob")
	})
}

func TestReleaseStartsFromCheckpoint(t *testing.T) {
	for name, end := range map[string]func(*deployment){
		"primary stops last":  func(d *deployment) { d.stop(2, 1, 0) },
		"primary stops first": func(d *deployment) { d.stop(0, 1, 2) },
		"all stop together": func(d *deployment) {
			for i := range 3 {
				r := d.Replica(i)
				go func() { _ = r.Stop(context.Background()) }()
			}
			d.stop(0, 1, 2)
		},
		"old log": func(d *deployment) { time.Sleep(31 * time.Second); d.PowerCut(0, 1, 2) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := newDeployment(t, 3, disks.Sync)
				d.add(0, "Ann", "Bob")
				end(d)
				d.start(strict, 0, 1, 2)
				d.awaitReady(0, 1, 2)
				d.wantGuests("Ann Bob")
			})
		})
	}
}

func TestReleaseRollbackAfterReplayMismatch(t *testing.T) {
	forFaultyReleases(t, func(t *testing.T, r release) {
		d := newDeployment(t, 3, disks.Sync)
		d.add(time.Second, "Ann", "Bob")
		d.PowerCut(0, 1, 2)
		d.start(r, 1, 2)
		time.Sleep(10 * time.Second) // a takeover waits this long for the third replica
		d.wantRefusal(1)
		time.Sleep(30 * time.Second) // no periodic or shutdown checkpoint may save the mismatched state
		d.stop(1, 2)
		d.start(release1, 0, 1, 2)
		d.awaitReady(0, 1, 2)
		d.wantGuests("Ann Bob")
	})
}

func TestReleaseRollbackOfOneReplicaRepairsGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 3, disks.Sync)
		d.add(0, "Ann") // the power fails before any journal has the checksum
		d.PowerCut(0, 1, 2)
		d.start(strict, 0, 1, 2)
		d.wantRefusal(0)
		d.stop(0)
		d.start(release1, 0)
		d.awaitReady(0, 1, 2)
		d.PowerCut(0)
		d.wantGuests("Ann")
	})
}

func TestReleaseReplayAddsNoSideEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 1, disks.Sync)
		d.add(time.Second, "Ann")
		d.PowerCut(0)
		d.start(release{"2", "effect"}, 0)
		d.wantRefusal(0)
	})
}

func TestReleasePromoteAcceptsReplayedState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 3, disks.Sync)
		r := release{"2", "lowers"}
		d.add(time.Second, "Ann", "Bob")
		d.PowerCut(0, 1, 2)
		d.start(r, 0, 1, 2)
		d.wantRefusal(1)
		d.promote(1)
		d.awaitReady(0, 1, 2)
		d.wantGuests("ann bob")
		time.Sleep(time.Second)
		d.PowerCut(0, 1, 2)
		d.start(r, 0, 1, 2)
		d.awaitReady(0, 1, 2)
		d.wantGuests("ann bob")
	})
}

func TestReleaseCompatibleReplayServes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 3, disks.Sync)
		if _, err := d.call("Add", ""); status.Code(err) != codes.InvalidArgument { // the message varies by version
			t.Fatal(err)
		}
		d.add(0, "Vip", "Ann")
		d.PowerCut(0, 1, 2)
		d.start(release{version: "2"}, 0, 1, 2)
		if err := d.acceptReplay(0); err != nil {
			t.Fatal(err)
		}
		d.awaitReady(0, 1, 2)
		d.wantGuests("Vip Ann")
		if n := d.effects.Load(); n != 1 {
			t.Errorf("%d side effects, want 1", n)
		}
	})
}

func TestReleaseReplayToleratesMapOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 2, disks.Sync, replica.WithPassive(replica.Warm))
		d.add(0, "Ann", "Bob")
		if _, err := d.call("List", "unsorted"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		d.reversed.Store(true)
		d.PowerCut(0)
		d.wantGuests("Ann Bob")
		d.PowerCut(1)
		d.start(release1, 1)
		d.awaitReady(1)
		d.wantGuests("Ann Bob")
	})
}

func TestReleaseOnPassiveBackup(t *testing.T) {
	for _, standby := range []replica.Standby{replica.Warm, replica.Cold} {
		run := func(name string, n int, f func(*deployment)) {
			t.Run(fmt.Sprint(name, standby), func(t *testing.T) {
				forFaultyReleases(t, func(t *testing.T, r release) {
					d := newDeployment(t, n, disks.InMemory, replica.WithPassive(standby))
					d.stop(1)
					d.start(r, 1)
					d.awaitReady(1)
					d.add(time.Second, "Ann", "Bob")
					f(d)
				})
			})
		}
		run("refuses", 2, func(d *deployment) { d.Kill(0); d.wantRefusal(1); d.promote(1) })
		run("yields", 3, func(d *deployment) { d.Kill(0); d.wantGuests("Ann Bob") })
		run("stop", 2, func(d *deployment) {
			d.stop(0)
			if d.next.version != release1.version { // its state is correct, but its release is quarantined
				d.promote(1)
			}
			d.wantGuests("Ann Bob")
		})
		run("handover", 2, func(d *deployment) {
			ctx, cancel := context.WithTimeout(d.t.Context(), 5*time.Second)
			defer cancel()
			_ = d.Replica(0).Handover(ctx, "replica1") // it may be refused
			d.wantGuests("Ann Bob")
		})
	}
}

func TestReleaseRestoreVerifiesReplay(t *testing.T) {
	for _, promote := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			old := fakedisk.New(disks.Sync, time.Millisecond)
			defer old.Crash()
			d := newDeployment(t, 1, disks.InMemory, replica.WithJournal(old.Open()))
			d.add(time.Second, "Ann", "Bob")
			d.Kill(0)
			var restored func() error
			recoverWith := func(r release) {
				old.Crash()
				time.Sleep(5 * time.Second) // the registration expires
				empty := fakedisk.New(disks.Sync, time.Millisecond)
				t.Cleanup(empty.Crash)
				d.options = []replica.Option{replica.WithJournal(empty.Open())}
				d.start(r, 0)
				restored = d.RestoreJournal(0, old.Open())
			}
			recoverWith(release{"2", "lowers"})
			wantCause(t, restored(), "quarantined", `version "2"`)
			d.wantRefusal(0)
			want := "Ann Bob"
			if promote {
				if _, ok := d.View().Replica("replica0"); !ok {
					t.Error("the replica is not registered, so understudyctl cannot reach it")
				}
				d.promote(0)
				want = "ann bob"
			} else {
				d.stop(0)
				recoverWith(release1)
				mustSucceed(t, restored())
			}
			d.awaitReady(0)
			d.conn = d.Dial("another")
			d.wantGuests(want)
			d.Kill(0) // stop the replica before the test's cleanup shuts down its disk
		})
	}
}

// A release may store other data and still return the same replies, which no verification detects.
func TestReleaseReplaysAnotherVersionsLogOnlyWithConsent(t *testing.T) {
	silent := release{"2", "stores"}
	for name, opts := range map[string][]replica.Option{
		"active": nil, "floor": {replica.WithMinInSync(2)}, "cold": {replica.WithPassive(replica.Cold)},
	} {
		run := func(outcome string, f func(*deployment)) {
			t.Run(name+"/"+outcome, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					d := newDeployment(t, 3, disks.Sync, opts...)
					d.add(time.Second, "Ann")
					d.PowerCut(0, 1, 2)
					d.start(silent, 0, 1, 2)
					time.Sleep(40 * time.Second) // longer than the interval between checkpoints
					if got, err := d.call("List", ""); err == nil {
						t.Fatalf("List returned %q, want the group to refuse calls", got)
					}
					for i := range 3 {
						if s := d.Replica(i).Status(); !awaitsConsent(d.Replica(i)) || s.Executed != 0 {
							t.Fatalf("replica %d executed %d entries, and reports %q", i, s.Executed, s.NotReadyReason)
						}
					}
					f(d)
				})
			})
		}
		run("roll back", func(d *deployment) {
			d.stop(0)
			d.start(release1, 0)
			d.awaitReady(0, 1, 2)
			d.PowerCut(0)
			d.wantGuests("Ann")
		})
		run("accept", func(d *deployment) {
			d.promote(1)
			d.awaitReady(0, 1, 2)
			d.wantGuests("ann")
			d.PowerCut(0, 1, 2)
			d.start(silent, 0, 1, 2)
			d.awaitReady(0, 1, 2)
			d.wantGuests("ann")
		})
	}
}

// awaitsConsent reports whether r refuses to replay the log of another version.
func awaitsConsent(r *replica.Replica) bool {
	return strings.Contains(r.Status().Quarantine, "its journal has the log of version")
}

// acceptReplays consents to the replay on those of the replicas that are waiting for that. It does
// not wait for them to serve.
func acceptReplays(c *understudytest.Cluster, replicas ...int) {
	for _, i := range replicas {
		if awaitsConsent(c.Replica(i)) {
			ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
			_ = c.Replica(i).Promote(ctx, false)
			cancel()
		}
	}
}

// The replica whose journal ends at its checkpoint needs no consent, and so wins the election.
func TestReleaseReplaysPeersLogOnlyWithConsent(t *testing.T) {
	for _, outcome := range []string{"accept", "roll back"} {
		t.Run(outcome, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := newDeployment(t, 2, disks.Async)
				d.add(31*time.Second, "Ann") // both replicas write a checkpoint
				link := simnet.Link{From: "replica0", To: "replica1"}
				d.Network().Partition(link)
				d.Network().Partition(simnet.Link{From: "client", To: "replica1"})
				go func() { _, _ = d.call("Add", "Bob") }()
				time.Sleep(200 * time.Millisecond)
				d.PowerCut(0, 1)
				d.Network().Kill("client")
				d.Network().Heal(link)
				d.start(release{"2", "stores"}, 0, 1)
				time.Sleep(40 * time.Second)
				d.conn = d.Dial("another")
				if got, err := d.call("List", ""); err == nil {
					t.Fatalf("List returned %q, want the group to refuse calls", got)
				}
				want := "Ann bob"
				if outcome == "accept" {
					d.promote(0)
				} else {
					d.stop(0)
					d.start(release1, 0)
					want = "Ann Bob"
				}
				d.awaitReady(0, 1)
				d.wantGuests(want)
			})
		})
	}
}

// countingJournal counts the records that are appended to a journal.
type countingJournal struct {
	disks.Journal
	appended atomic.Int32
}

func (j *countingJournal) Append(parts ...[]byte) uint64 {
	j.appended.Add(1)
	return j.Journal.Append(parts...)
}

// Until the group is replaced, the replica's own journal may be another copy of the old group.
func TestUnfinishedRestoreLeavesOwnJournalUnchanged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := fakedisk.New(disks.Sync, time.Millisecond)
		own := fakedisk.New(disks.Sync, time.Millisecond)
		defer old.Crash()
		defer own.Crash()
		d := newDeployment(t, 1, disks.InMemory, replica.WithJournal(old.Open()))
		d.add(0, "Ann")
		d.startSlowEffect()
		old.Crash()
		d.Kill(0)
		time.Sleep(5 * time.Second) // the registration expires

		journal := &countingJournal{Journal: own.Open()}
		d.options = []replica.Option{replica.WithJournal(journal)}
		d.start(release1, 0)
		restored := d.RestoreJournal(0, old.Open())
		time.Sleep(500 * time.Millisecond) // the recovery repeats the side effect
		_ = d.Replica(0).Stop(t.Context())
		if restored() == nil {
			t.Error("the interrupted restore reported success")
		}
		if n := journal.appended.Load(); n != 0 {
			t.Errorf("the recovery appended %d records to the replica's own journal", n)
		}

		d.Kill(0)
		old.Crash()
		own.Crash()
		time.Sleep(5 * time.Second)
		d.options = []replica.Option{replica.WithJournal(own.Open())}
		mustSucceed(t, d.RestoreJournal(0, old.Open())())
		d.conn = d.Dial("another")
		d.wantGuests("Ann slow")
		d.Kill(0) // stop the replica before the test shuts down its disk
		if n := d.effects.Load(); n != 1 {
			t.Errorf("%d side effects, want 1", n)
		}
	})
}
