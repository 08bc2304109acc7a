package simulation

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Migrations configures a release with migrations. Every process runs it, except the one that
// creates a group, so they start when that process has stopped or was evicted.
type Migrations struct {
	Count   int           // 0 for none
	Pages   int           // how many tables of the ledger each migration rewrites
	PerRow  time.Duration // longest time that the conversion of a row takes
	FailPct int           // percentage of conversions that fail before Plan.HealAt
}

const (
	calledInMigration = "a call ran during a migration"
	oldReleaseRefused = "a migration made the group refuse the old release"

	migratingMark, badFormatMark = "migrating;", "bad format"
)

// formats has a row for each cell that was accessed. Nanos is the number of migrations that had
// started when the row was created. Seconds adds the number of its conversions to that.
var formats = understudy.NewTable[*durationpb.Duration]("formats")

// drawMigrations gives some plans migrations, and a crash that lets them start among the faults.
func (p *Plan) drawMigrations(d rng) {
	if p.OutageOnly || p.Hostile || p.Upgrade != nil || !d.percent(35) {
		return
	}
	p.Keys.Migrations = Migrations{Count: 1 + d.IntN(4), Pages: oneOf(d, 2, 8, len(pages)),
		PerRow: oneOf[time.Duration](d, 3, 10, 30) * time.Millisecond, FailPct: oneOf(d, 0, 3, 10)}
	p.Faults = append(p.Faults, Fault{At: d.between(p.HealAt/20, p.HealAt/4), Kind: oneOf(d, "crash", "stop"),
		For: d.between(10*time.Millisecond, 300*time.Millisecond), Hosts: []string{"primary"}})
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
}

// declareMigrations returns the migrations and their functions.
func (r *run) declareMigrations() (all []*understudy.Migration, functions []understudy.Declaration) {
	c := r.plan.Keys.Migrations
	work := func() error {
		d := newRNG(r.plan.Seed, uint64(time.Now().UnixNano()))
		time.Sleep(d.between(0, c.PerRow))
		if d.percent(c.FailPct) && r.elapsed() < r.plan.HealAt {
			return errors.New("the conversion failed after its writes")
		}
		return nil
	}
	for i := range c.Count {
		m := understudy.NewMigration(fmt.Sprint("migration", i))
		all, functions = append(all, m), append(functions,
			formats.Migrate(m, func(ctx context.Context, key understudy.Path, f *durationpb.Duration) error {
				if int(f.Nanos) <= i {
					f.Seconds++
				}
				formats.Put(ctx, key, f)
				return work()
			}))
		for _, page := range pages[:c.Pages] { // without its lock, this would undo the writes of calls
			functions = append(functions,
				page.Migrate(m, func(ctx context.Context, key understudy.Path, lines *wrapperspb.BytesValue) error {
					page.Put(ctx, key, lines)
					return work()
				}))
		}
	}
	return all, functions
}

// checkFormats returns marks for the entry of a request. They are the same on every replica.
func (s *Service) checkFormats(ctx context.Context, r Request) (marks string) {
	if s.keys.Migrations.Count == 0 {
		return ""
	}
	var started, done int64
	for _, m := range s.migrations {
		started, done = started+int64(boolToInt(m.Started(ctx))), done+int64(boolToInt(m.Done(ctx)))
	}
	if started > done {
		marks = migratingMark
	}
	for _, cell := range r.cells() {
		if f, ok := formats.Get(ctx, understudy.Path(keyOf(cell))); !ok {
			formats.Put(ctx, understudy.Path(keyOf(cell)),
				&durationpb.Duration{Seconds: started, Nanos: int32(started)})
		} else if f.Seconds < done || f.Seconds > started {
			marks += fmt.Sprintf("%s %d, started %d, done %d;", badFormatMark, f.Seconds, started, done)
		}
	}
	return marks
}

func (v *verifier) checkFormatMarks(e Entry) {
	v.rec.Coverage.add(calledInMigration, strings.Count(e.Effect, migratingMark))
	if strings.Contains(e.Effect, badFormatMark) {
		v.failf("migrations: a row was not converted exactly once: %+v", e)
	}
}

// startGroup starts the replicas of g. create starts a cluster with n of them.
func (r *run) startGroup(g *run, create func(n int) *understudytest.Cluster) {
	if r.plan.callsItself() { // a starting replica needs the cluster to dial it
		g.cluster = create(0)
		g.addReplicas(0)
		return
	}
	isReplaced := g != r && r.cluster.Replica(0) != r.oldRelease // by a group whose migrations are done
	if r.plan.Keys == nil || r.plan.Keys.Migrations.Count == 0 || isReplaced {
		g.cluster = create(r.plan.Replicas)
		return
	}
	r.migrations = nil
	if g != r {
		replaceTables(r.cluster, r.plan.tables()) // a shard inherits the tables
	}
	g.cluster = create(1)
	g.oldRelease = g.cluster.Replica(0)
	var functions []understudy.Declaration
	r.migrations, functions = r.declareMigrations()
	upgraded := append(r.plan.tables(), functions...)
	replaceTables(r.cluster, upgraded)
	replaceTables(g.cluster, upgraded)
	g.addReplicas(1)
}

// addReplicas starts the plan's replicas from the given index on, one after the other.
func (r *run) addReplicas(from int) {
	for i := from; i < r.plan.Replicas; i++ {
		r.cluster.Start(r.cluster.AddReplica())
		r.cluster.AwaitInSync(i + 1)
	}
}

// endOldReleases restarts the processes of the old release that the faults have spared.
func (r *run) endOldReleases() {
	for _, g := range r.groups {
		for until := r.elapsed() + recoveryTimeout; g.cluster.Replica(0) == g.oldRelease; {
			end := "stop"
			if g.oldRelease.Status().Role == replica.RoleStopped {
				r.coverage.add(oldReleaseRefused, 1)
				end = "crash"
			}
			r.restartOldRelease(g, 0, end, until)
		}
	}
}

// restartOldRelease tries once to end replica i of g in the given way, and to start it again. The
// nemesis may refuse, which fails the run once the time until has passed.
func (r *run) restartOldRelease(g *run, i int, end string, until time.Duration) {
	restart := g.nemesis.crash(i, end)
	time.Sleep(100 * time.Millisecond)
	if restart != nil {
		restart()
		r.alive = r.elapsed()
	} else if r.elapsed() > until {
		r.t.Fatalf("liveness: the old release of %s cannot be stopped", g.replicaHost(i))
	}
}

// awaitMigrations waits until all groups have finished their migrations.
func (r *run) awaitMigrations() {
	for _, g := range r.groups {
		for until := r.elapsed() + 10*time.Minute; len(r.migrations) > 0; time.Sleep(100 * time.Millisecond) {
			all := g.cluster.Replica(g.cluster.Primary()).Status().Migrations
			if len(all) > 0 && all[len(all)-1].Done {
				break
			} else if r.elapsed() > until {
				r.t.Fatalf("liveness: the migrations of %s did not finish: %+v", g.cluster.Group(), all)
			}
		}
	}
}

// replaceTables sets the declarations of the replicas that c starts from now on.
func replaceTables(c *understudytest.Cluster, declared []understudy.Declaration) {
	understudytest.Stateless()(c) // Tables alone would add to the earlier declarations
	understudytest.Tables(declared...)(c)
}
