package simulation

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/journal"
)

// group is the group name that understudytest uses.
const group = "test"

// drawEnvironmentFaults adds a stale, slow or hanging store and wall clock jumps, half of them with
// a primary crash. It lengthens the run, because calls stall once the primary lease expires.
func (p *Plan) drawEnvironmentFaults(d rng) {
	const longer = 3 * time.Second
	p.Load += longer
	p.HealAt += longer
	p.ThinkTime = 2 * p.ThinkTime
	for range 1 + d.IntN(3) {
		f := Fault{
			At:  d.between(50*time.Millisecond, p.HealAt),
			For: oneOf(d, d.between(50*time.Millisecond, time.Second), d.between(time.Second, 4*time.Second)),
		}
		f.Kind = oneOf(d, "store emptied", "store rollback", "store rollback", "keys deleted", "store slow",
			"store hangs", "clock jump", "clock jump")
		switch f.Kind {
		case "store rollback": // Extra is the age of the backup
			f.Extra = d.between(0, f.At)
		case "keys deleted":
			f.Mode = oneOf(d, "all", "id", "primary", "insync")
		case "store slow":
			f.Extra = d.between(100*time.Millisecond, 900*time.Millisecond)
			f.Hosts = p.oneOrAllReplicas(d)
		case "store hangs":
			f.Hosts = p.oneOrAllReplicas(d)
		case "clock jump":
			f.Hosts = oneOf(d, []string{"primary"}, []string{"primary"},
				[]string{fmt.Sprintf("backup%d", d.IntN(p.Replicas-1))})
			const day = 24 * time.Hour
			limit := oneOf(d, time.Second, 10*time.Second, time.Hour, 3*day, 365*day)
			f.Extra = d.between(time.Millisecond, limit)
			if d.percent(50) {
				f.Extra = -f.Extra
			}
		}
		p.Faults = append(p.Faults, f)
		if d.percent(50) {
			p.Faults = append(p.Faults, Fault{
				At: f.At + d.between(0, f.For), For: d.between(20*time.Millisecond, 2*time.Second), Kind: "crash",
				Hosts: []string{"primary"},
			})
		}
	}
}

// oneOrAllReplicas returns the role of one random replica, or the roles of all.
func (p Plan) oneOrAllReplicas(d rng) (hosts []string) {
	if d.percent(40) {
		return []string{oneOf(d, "primary", fmt.Sprintf("backup%d", d.IntN(p.Replicas-1)))}
	}
	for i := range p.Replicas - 1 {
		hosts = append(hosts, fmt.Sprintf("backup%d", i))
	}
	return append(hosts, "primary")
}

// clockOffsets returns the most negative and most positive wall clock offsets in the plan.
func (p Plan) clockOffsets() (behind, ahead time.Duration) {
	for _, f := range p.Faults {
		if f.Kind == "clock jump" {
			behind = min(behind, f.Extra)
			ahead = max(ahead, f.Extra)
		}
	}
	return behind, ahead
}

// timeErrors returns how far Now may be behind and ahead of the true time at the time now.
// firstEntry is a time by which the log had an entry. Until then, and after a restart from disk, a
// group may have to trust one wall clock.
func (p Plan) timeErrors(firstEntry, now time.Duration) (behind, ahead time.Duration) {
	var reach time.Duration // each jump can move the group's time by the tolerance
	var sinceJump time.Duration
	mayTrust := p.Disks != journal.InMemory
	for _, f := range p.Faults {
		if f.Kind == "clock jump" {
			reach += clock.Tolerance
			mayTrust = mayTrust || f.At <= firstEntry
			sinceJump = max(sinceJump, now-f.At)
		}
	}
	behind, ahead = p.clockOffsets()
	if ahead-behind <= clock.Tolerance { // every replica keeps following its wall clock
		return behind, ahead
	}
	if mayTrust {
		// The correct wall clocks are then too far away, so the group follows an elapsed clock.
		lost, gained := p.driftErrors(sinceJump)
		return min(behind+lost, -reach), max(ahead+gained, reach)
	}
	return -reach, reach // elapsed clocks drift in both directions
}

// driftErrors returns the errors of the slowest and the fastest elapsed clock after d.
func (p Plan) driftErrors(d time.Duration) (behind, ahead time.Duration) {
	for _, drift := range p.Drift {
		offset := time.Duration(drift * float64(d))
		behind = min(behind, offset)
		ahead = max(ahead, offset)
	}
	return behind, ahead
}

// span is a time interval relative to the start of the run.
type span struct{ from, to time.Duration }

// stalePeriod is an interval during which the store was stale.
type stalePeriod struct {
	span
	epoch uint64 // the epoch in the store just before the interval
}

// damageStore empties the store, deletes keys or rolls it back. It returns a function that restores
// the original contents, or nil if the fault was skipped.
func (n *nemesis) damageStore(f Fault, old *storeBackup) func() {
	n.mu.Lock()
	defer n.mu.Unlock()
	store := n.r.cluster.Store()
	if n.original != nil {
		return nil
	}
	original := &originalStore{backup: store.Backup(), views: map[*run]election.State{}, from: n.r.elapsed()}
	original.groupless = f.Kind == "store emptied" || f.Kind == "keys deleted" && (f.Mode == "all" || f.Mode == "id")
	for _, g := range n.r.groups {
		original.views[g] = g.cluster.View()
		if g.nemesis.holding {
			return nil
		}
		for i := range n.r.plan.Replicas {
			if !g.nemesis.crashed[i] && original.groupless && len(g.cluster.Replica(i).Status().InSync) == 0 {
				n.r.trace("      skipped: %s has not seen the group yet and would bootstrap a new one",
					g.replicaHost(i))
				return nil
			}
		}
	}
	switch f.Kind {
	case "store emptied":
		store.Restore(nil)
	case "keys deleted":
		if f.Mode == "all" {
			store.Delete(group)
		} else {
			store.Delete(group, f.Mode)
		}
	case "store rollback":
		if old == nil {
			return nil
		}
		if view := original.views[n.r]; old.view.Epoch == view.Epoch && old.view.InSyncRevision == view.InSyncRevision {
			n.r.trace("      skipped: the backup is missing only registrations, which replicas renew")
			return nil
		}
		original.unaware = n.findUnaware(original.views)
		if original.unaware == nil {
			n.r.trace("      skipped: no running in-sync replica has seen the current epoch")
			return nil
		}
		store.Restore(old.Backup)
	}
	n.original = original
	return n.restoreStore
}

// findUnaware returns the in-sync backups that have not seen their group's current epoch, or nil if
// a group has no other running in-sync replica. If only such backups remain after a rollback, one
// can be elected in the older store, and restoring the original contents then discards its state.
// The runbook forbids both steps. n.mu must be held.
func (n *nemesis) findUnaware(views map[*run]election.State) map[election.Member]bool {
	unaware := map[election.Member]bool{}
	for g, view := range views {
		aware := false
		for _, m := range view.InSync {
			switch i := hostIndex(m.Name); {
			case g.nemesis.crashed[i] || g.nemesis.gone[m]:
			case m == view.Primary || g.cluster.Replica(i).Status().Epoch >= view.Epoch:
				aware = true
			default:
				unaware[m] = true
			}
		}
		if !aware {
			return nil
		}
	}
	return unaware
}

// originalStore holds the undamaged contents of the store.
type originalStore struct {
	backup    *memory.Backup
	views     map[*run]election.State  // by group
	unaware   map[election.Member]bool // after a rollback; see findUnaware
	from      time.Duration
	groupless bool // the damage removed the group ID, so a new process would bootstrap a new group
}

// isSuperseded reports whether the damaged store has a newer record of a group than the original.
// The group has then continued, because the damage left its record alone or went undetected. The
// nemeses' mu must be held.
func (o *originalStore) isSuperseded(g *run) bool {
	now := g.cluster.View()
	original := o.views[g]

	// A rollback between a candidate's read and its write puts a new epoch into the old record. The
	// replicas reject that for its in-sync set, so the group waits for its operator.
	if now.InSyncRevision < original.InSyncRevision && g.nemesis.reportsStaleStore() {
		return false
	}

	if now.Epoch != original.Epoch {
		return now.Epoch > original.Epoch
	}
	return now.InSyncRevision > original.InSyncRevision
}

// reportsStaleStore reports whether a running replica rejects the record. n.mu must be held.
func (n *nemesis) reportsStaleStore() bool {
	for i := range n.r.plan.Replicas {
		if !n.crashed[i] && n.r.cluster.Replica(i).Status().StoreError != "" {
			return true
		}
	}
	return false
}

// storeBackup is an earlier copy of the store, for a rollback.
type storeBackup struct {
	*memory.Backup
	view election.State
}

// backup copies the store. It returns nil while the store is stale.
func (n *nemesis) backup() *storeBackup {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.original != nil {
		return nil
	}
	return &storeBackup{n.r.cluster.Store().Backup(), n.r.cluster.View()}
}

// restoreStore undoes damageStore and bumps the revision, as an operator must. It keeps the record
// of each group that has continued, because switching copies again would be a second rollback.
func (n *nemesis) restoreStore() {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.original == nil {
		return
	}
	original := n.original
	store := n.r.cluster.Store()
	n.original = nil

	stale := slices.DeleteFunc(slices.Clone(n.r.groups), original.isSuperseded)
	if slices.Contains(stale, n.r) {
		period := stalePeriod{span{original.from, n.r.elapsed()}, original.views[n.r].Epoch}
		n.stalePeriods = append(n.stalePeriods, period)
	}

	if len(stale) < len(n.r.groups) {
		n.r.coverage.add("the group continued in a rolled-back store", 1)
		n.r.trace("store kept: a group has continued in it; restoring the records of %d others", len(stale))
		for _, g := range stale {
			restoreRecord(store, g.cluster.Group(), original.views[g])
		}
		return
	}

	n.r.trace("store restored to its original contents")
	seen := map[*run]int64{} // by group, because a repair raises only that group's revision
	for _, g := range n.r.groups {
		seen[g] = g.cluster.View().Revision
	}
	store.Restore(original.backup)
	for _, g := range n.r.groups {
		for g.cluster.View().Revision < seen[g] {
			store.Tamper("another", func(*election.State) {})
		}
	}
}

// restoreRecord writes back the record of one group, at a revision that no member has seen.
func restoreRecord(store *memory.Store, name string, original election.State) {
	for store.State(name).Revision < original.Revision {
		store.Tamper("another", func(*election.State) {})
	}

	store.Tamper(name, func(s *election.State) {
		original.Revision = s.Revision
		*s = original
	})
}

// view returns the group's state in the store. While the store is stale, roles do not change, so it
// returns the state from before the damage.
func (n *nemesis) view() election.State {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.lockedView()
}

func (n *nemesis) lockedView() election.State {
	if n.original != nil && !n.original.isSuperseded(n.r) {
		return n.original.views[n.r]
	}
	return n.r.cluster.View()
}

// restoreStoreBeforeStart restores a store that has no group ID. Otherwise the starting process
// would bootstrap a new group, which the later restore would erase.
func (n *nemesis) restoreStoreBeforeStart() {
	n.mu.Lock()
	groupless := n.original != nil && n.original.groupless
	n.mu.Unlock()
	if groupless {
		cmp.Or(n.r.root, n.r).nemesis.restoreStore()
	}
}

// hostEnv holds the active faults of one host's wall clock and store connection.
type hostEnv struct {
	ahead atomic.Int64 // wall clock offset, in nanoseconds
	delay atomic.Int64 // delay of store responses, in nanoseconds

	evicting atomic.Pointer[[]election.Member] // targets of the eviction request in flight, if any

	mu                sync.Mutex
	hangs             chan struct{} // closed when requests stop hanging; nil if none hang
	hanging, requests int           // number of active hang faults, and of requests so far
}

func (r *run) wall(host string) func() time.Time {
	w := r.env[host]
	return func() time.Time { return time.Now().Add(time.Duration(w.ahead.Load())) }
}

// hang starts or ends a fault that blocks every second store request.
func (e *hostEnv) hang(on bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case on:
		e.hanging++
		if e.hanging == 1 {
			e.hangs = make(chan struct{})
		}
	default:
		e.hanging--
		if e.hanging == 0 {
			close(e.hangs)
			e.hangs = nil
		}
	}
}

// hung returns the channel that the next request must wait for, or nil if it does not hang.
func (e *hostEnv) hung() <-chan struct{} {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.requests++
	if e.hangs == nil || e.requests%2 == 0 {
		return nil
	}
	return e.hangs
}

// faultyElection applies a hostEnv's hangs and delays to store requests. Registration is not
// affected.
type faultyElection struct {
	election.Election
	*hostEnv
}

func (r *run) wrapElection(host string, e election.Election) election.Election {
	return faultyElection{e, r.env[host]}
}

// do runs a store request with the current hang and delay.
func (e faultyElection) do(ctx context.Context, request func() error) (late error) {
	if hung := e.hung(); hung != nil {
		select {
		case <-hung:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	err := request()
	if d := time.Duration(e.delay.Load()); d > 0 {
		select {
		case <-time.After(d):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return err
}

// change is like do for a write. A timeout is reported as an unknown outcome.
func (e faultyElection) change(ctx context.Context, op string, request func() error) error {
	answer := error(nil)
	if late := e.do(ctx, func() error { answer = request(); return nil }); late != nil {
		return &election.UnknownOutcomeError{Op: op, Err: late}
	}
	return answer
}

// Read implements election.Election.
func (e faultyElection) Read(ctx context.Context) (s election.State, err error) {
	err = e.do(ctx, func() error { s, err = e.Election.Read(ctx); return err })
	return s, err
}

// Primary implements election.Election.
func (e faultyElection) Primary(ctx context.Context) (m election.Member, epoch uint64, err error) {
	err = e.do(ctx, func() error { m, epoch, err = e.Election.Primary(ctx); return err })
	return m, epoch, err
}

// Elect implements election.Election.
func (e faultyElection) Elect(
	ctx context.Context, self election.Registration, seen uint64, keeps bool,
) (epoch uint64, err error) {
	err = e.change(ctx, "elect", func() error { epoch, err = e.Election.Elect(ctx, self, seen, keeps); return err })
	return epoch, err
}

// AddInSync implements election.Election.
func (e faultyElection) AddInSync(ctx context.Context, epoch uint64, m election.Member) error {
	return e.change(ctx, "add in sync", func() error { return e.Election.AddInSync(ctx, epoch, m) })
}

// RemoveInSync implements election.Election.
func (e faultyElection) RemoveInSync(ctx context.Context, epoch uint64, members ...election.Member) error {
	e.evicting.Store(&members)
	defer e.evicting.CompareAndSwap(&members, nil)
	return e.change(ctx, "remove in sync", func() error { return e.Election.RemoveInSync(ctx, epoch, members...) })
}

// injectEnvFault starts a clock or store connection fault on the given hosts.
func (n *nemesis) injectEnvFault(f Fault, hosts []string) (undo func()) {
	each := func(do func(w *hostEnv)) {
		for _, h := range hosts {
			do(n.r.env[h])
		}
	}
	n.r.coverage.add(map[string]string{
		"clock jump": "a wall clock jumped", "store slow": "the store was slow", "store hangs": "the store hung",
	}[f.Kind], 1)
	switch f.Kind {
	case "clock jump":
		each(func(w *hostEnv) { w.ahead.Store(int64(f.Extra)) })
		return func() { each(func(w *hostEnv) { w.ahead.Store(0) }) }
	case "store slow":
		each(func(w *hostEnv) { w.delay.Store(int64(f.Extra)) })
		return func() { each(func(w *hostEnv) { w.delay.Store(0) }) }
	default:
		each(func(w *hostEnv) { w.hang(true) })
		return func() { each(func(w *hostEnv) { w.hang(false) }) }
	}
}
