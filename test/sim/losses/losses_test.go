package losses

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/hang"
	"github.com/understudy-rpc/understudy/replica"
)

func TestMain(m *testing.M) { os.Exit(hang.Run(m)) }

// A kind is one kind of pending work. Its name is the key of its calls and rows.
type kind struct {
	name string
	// begin makes the work pending, in a handler. If it is nil, a client calls method instead.
	begin  func(ctx context.Context, s *service, name string) error
	method string
	// onlyPosts is set if the work is a call to the ledger, and not a whole step.
	onlyPosts bool
}

func callsTo(conn func(*service) *grpc.ClientConn, method string) func(context.Context, *service, string) error {
	return func(ctx context.Context, s *service, name string) error { return call(ctx, conn(s), method, name) }
}

func toLedger(s *service) *grpc.ClientConn { return s.ledger }
func toSelf(s *service) *grpc.ClientConn   { return s.self }

func sets(timer *understudy.Timer) func(context.Context, *service, string) error {
	return func(ctx context.Context, s *service, name string) error {
		timer.Set(ctx, understudy.Key(name), s.dueAt)
		return nil
	}
}

func startsOrder(ctx context.Context, _ *service, name string) error {
	order.Start(ctx, understudy.Key(name, "1"), wrapperspb.String(name))
	return nil
}

const executedCall = "own call that is executed, in an open batch"

// kinds begin in this order. The outbox has one batch in flight for each receiver, so a slow call
// keeps the later ones unsent.
var kinds = []kind{
	{name: "foreign call in flight, slow", begin: callsTo(toLedger, "Post"), onlyPosts: true},
	{name: "foreign call that is unsent", begin: callsTo(toLedger, "Post"), onlyPosts: true},
	{name: "own call in flight, slow", begin: func(ctx context.Context, s *service, name string) error {
		return errors.Join(call(ctx, s.self, "StepOneWay", executedCall), call(ctx, s.self, "StepOneWay", name))
	}},
	{name: executedCall, begin: func(context.Context, *service, string) error { return nil }},
	{name: "own call that is unsent", begin: callsTo(toSelf, "StepOneWay")},
	{name: "timer", begin: sets(stepTimer)},
	{name: "timer with a nested call", begin: sets(nestedTimer), onlyPosts: true},
	{name: "timer that is firing, slow", begin: func(ctx context.Context, _ *service, name string) error {
		stepTimer.Set(ctx, understudy.Key(name), understudy.Now(ctx))
		return nil
	}},
	{name: "task that is running, slow", begin: startsOrder},
	{name: hastenedTask, begin: startsOrder},
	{name: "unfinished call, slow", method: "Step"},
	{name: "unfinished primary-only call, slow", method: "StepAtPrimary"},
	{name: "unfinished call that has posted", method: "PostAndWait", onlyPosts: true},
	{name: "unfinished call that pays under a reference, slow", method: "StepWithReference"},
	{name: "timer that pays under a reference", begin: sets(referenceTimer)},
	{name: "end of a stream", method: "Watch"},
}

const hastenedTask = "task that an operator hastens"

// freshWork begins after the recovery, so nothing may hold it back.
var freshWork = kind{name: "fresh", begin: callsTo(toSelf, "StepOneWay")}

func kindNamed(name string) kind {
	if i := slices.IndexFunc(kinds, func(k kind) bool { return k.name == name }); i >= 0 {
		return kinds[i]
	}
	return freshWork
}

// A way is one way to accept a loss.
type way struct {
	name       string
	replicas   int  // 3 unless it is set
	isInMemory bool // the replicas have no journals
	hasQuorum  bool // the group uses quorum commit
	isPassive  bool // the backups are warm
	// backupVersion is the release that the backups run when the work begins.
	backupVersion string
	// isExact is set if the group knows exactly which work has run, as when no call of a lost entry
	// can have left. None may be held back then.
	isExact bool
	// restoresAll is set if every shard returns to the same moment.
	restoresAll bool
	// lose is called just before the work is due. It lets the work run, and then returns the group
	// to the moment of its call, or to a state that has the work under other keys.
	lose func(*deployment)
}

var ways = []way{
	{name: "restore a snapshot", lose: (*deployment).restoreSnapshot},
	{name: "restore a journal", lose: (*deployment).restoreJournal},
	{name: "restore all shards", restoresAll: true, lose: (*deployment).restoreAllShards},
	{name: "replace the group", isInMemory: true, lose: (*deployment).replaceGroup},
	{name: "accept stale journals", lose: (*deployment).acceptStaleJournals},
	{name: "accept the only journal as stale", replicas: 1, lose: (*deployment).acceptOnlyJournal},
	{name: "without two, with quorum commit", hasQuorum: true, lose: (*deployment).forceWithoutTwo},
	{name: "without two, with a copied journal", lose: (*deployment).forceWithCopy},
	{name: "reattach without the primary", replicas: 2, lose: (*deployment).reattachWithoutPrimary},
	{name: "reattach without the successor", replicas: 2, lose: (*deployment).reattachWithoutSuccessor},
	{name: "reattach without the successor, in memory", replicas: 2, isInMemory: true,
		lose: (*deployment).reattachWithoutSuccessor},
	{name: "reattach at a cut-off backup", lose: (*deployment).reattachAtCutOffBackup},
	{name: "reattach, restart and force", hasQuorum: true, lose: (*deployment).reattachAndRestart},
	{name: "reattach after a lowered floor", lose: (*deployment).reattachAfterLoweredFloor},
	{name: "promote by force", backupVersion: renamesAll, lose: (*deployment).promoteByForce},
	{name: "promote with an unfinished call", isInMemory: true, backupVersion: auditsCheckout,
		lose: (*deployment).promoteSurvivor},
	{name: "promote a passive backup", isPassive: true, backupVersion: renamesAll, lose: (*deployment).promotePassive},
	{name: "promote after a replay", lose: (*deployment).promoteAfterReplay},
	{name: "promote during a restore", lose: (*deployment).promoteDuringRestore},
	{name: "accept a replay", lose: (*deployment).acceptReplay},
	{name: "skip a call", lose: (*deployment).skipCall},
	{name: "skip a call without a checksum", lose: (*deployment).skipUnverifiedCall},
	{name: "skip a call whose end has no checksum", lose: (*deployment).skipUnverifiedEnd},
	{name: "upgrade with paused clients", backupVersion: renamesAll, isExact: true,
		lose: (*deployment).upgradeWithPausedClients},
	{name: "without two, by default", isExact: true, lose: (*deployment).forceWithoutTwo},
	{name: "copy the only directory", replicas: 1, isExact: true, lose: (*deployment).copyDirectory},
}

func TestNoFirstStepPaysOrPostsTwice(t *testing.T) {
	t.Parallel()
	for _, handlers := range []string{"deterministic", "ordinary"} {
		for _, layout := range []string{"one group", "shards"} {
			for _, w := range ways {
				if w.restoresAll && layout != "shards" {
					continue
				}
				t.Run(handlers+"/"+layout+"/"+w.name, func(t *testing.T) {
					t.Parallel()
					synctest.Test(t, func(t *testing.T) {
						loseAndCheck(deploy(t, w, layout == "shards", handlers == "ordinary"))
					})
				})
			}
		}
	}
}

func loseAndCheck(d *deployment) {
	d.beginWork()
	d.way.lose(d)
	d.adopt()
	time.Sleep(40 * time.Second) // the receivers must first expire the sessions of a lost group

	letters := d.deadLetters()
	if d.way.isExact && len(letters) > 0 {
		d.t.Errorf("an exact recovery has held back %q", letters)
	}
	if !d.way.isExact && len(letters) == 0 {
		d.t.Error("nothing was held back, so the recovery has lost nothing")
	}
	for _, k := range kinds {
		d.check(k)
	}
	if n := d.paid(checkout); n > 1 {
		d.t.Errorf("one checkout has made %d payments", n)
	}

	// An operator's retry would execute a call twice if it were a dead letter after its execution.
	isStep := func(letter string) bool { return letter == methods+"StepOneWay" }
	if d.far == nil && !d.way.isInMemory && slices.ContainsFunc(letters, isStep) {
		d.t.Errorf("a group's pending call to itself is a dead letter: %q", letters)
	}

	d.must(call(d.t.Context(), d.dial(d.shop), "Begin", freshWork.name))
	time.Sleep(5 * time.Second)
	if got := d.outcome(freshWork); got != (outcome{1, 1, 1, 1}) {
		d.t.Errorf("work after the recovery has the outcome %+v", got)
	}
	if len(d.disks) > 1 && !d.way.isPassive {
		d.must(d.shop.Compare())
	}
}

// An outcome counts what a kind of work has done.
type outcome struct{ steps, payments, posts, ownPosts int64 }

func (d *deployment) outcome(k kind) outcome {
	return outcome{d.count(d.shop, k.name), d.paid(k.name), d.count(d.ledger, k.name), d.count(d.shop, farKey(k.name))}
}

// check fails the test unless the outside has seen the work exactly once. The shop itself may lack
// a step that waits for an operator.
func (d *deployment) check(k kind) {
	want := outcome{1, 1, 1, 1}
	if k.onlyPosts {
		want = outcome{posts: 1}
	}

	// The run of an ordinary handler has no entry, and its client does not live to retry it.
	if d.isOrdinary && d.way.isExact && k.method == "Step" {
		want = outcome{}
	}

	got := d.outcome(k)
	if !d.way.isExact {
		want.steps = min(want.steps, got.steps)
		want.ownPosts = min(want.ownPosts, got.ownPosts)
	}
	if got != want {
		d.t.Errorf("%s: got %+v, want %+v", k.name, got, want)
	}
}

// A mark that outlived an operator's retry would keep the work from ever completing.
func TestRetriesReleaseAllHeldWork(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"one group", "shards", "ordinary"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				d := deploy(t, way{}, name == "shards", name == "ordinary")
				d.beginWork()
				d.restoreSnapshot()
				d.adopt()
				time.Sleep(40 * time.Second)

				// The first retry releases the calls, and the second the tasks that those start.
				for range 2 {
					_, err := d.operate(t.Context(), retryDead)
					d.must(err)
					time.Sleep(10 * time.Second)
				}
				if letters := d.deadLetters(); len(letters) > 0 {
					t.Errorf("the dead letters %q remain", letters)
				}
				for _, k := range kinds {
					isLost := d.isOrdinary && k.method == "Step" // a run has no entry
					if got := d.outcome(k); !k.onlyPosts && !isLost && got.steps != 1 {
						t.Errorf("%s: got %+v, want one step", k.name, got)
					}
				}
			})
		})
	}
}

func TestStatusCountsTheCallsThatAwaitAnAdoption(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d := deploy(t, way{}, true, false)
		d.beginWork()
		outbox := func() replica.OutboxStatus { return d.shop.Replica(d.shop.Primary()).Status().Outbox }
		before := outbox()
		d.restoreAllShards()

		if got := outbox(); before.Calls == 0 || got.Calls+got.Dead < before.Calls {
			t.Errorf("the outbox was %+v, and is %+v after the restore", before, got)
		}
	})
}

// The lost run has drawn the same random numbers, and its side effect has returned nothing either.
func TestEmptyResultOfAParkedHandlerHoldsBackNoTask(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d := deploy(t, way{hasQuorum: true}, false, false)
		d.beginWork()
		d.forceWithoutTwo()
		d.adopt()
		time.Sleep(40 * time.Second)

		isHeld := func(kind string) bool {
			return slices.ContainsFunc(d.deadLetters(), func(key string) bool { return strings.HasPrefix(key, kind) })
		}
		if isHeld("timer that is firing, slow") || !isHeld("unfinished call that pays under a reference, slow") {
			t.Errorf("the dead letters are %q, want only the payment whose key is from a result", d.deadLetters())
		}
	})
}
