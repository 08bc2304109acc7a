// Package storeguard detects an election store that was emptied, replaced or restored from a
// backup. It remembers the latest version of a group's record and rejects older or unrelated ones,
// so that stale data cannot elect, evict or depose a replica.
//
// For example, a replica has seen epoch 20 when etcd is restored to epoch 10. [Store.Read] then
// returns a [StaleError], until the primary has written its record back with [Store.Reassert].
//
// The package uses these terms:
//
//   - The known [Version] is the latest that this process has read, or has learned from a peer. It
//     can therefore be ahead of the last accepted record.
//   - The in-sync revision is the store's revision at the last change of the in-sync set.
//   - A group has diverged if it was changed both in the lost data and in the restored data.
//   - To re-attach a group is to write its record to a new store. That starts a generation, a range
//     of revisions above all of the old store's. The fence rejects earlier generations.
package storeguard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/timeouts"
)

// A Version identifies the latest record of a group that a process has seen. Processes exchange
// versions, so that each can detect the rollback of changes that only another has seen.
type Version struct {
	// Group is the group's ID, or 0 if no group is known.
	Group uint64
	// The remaining fields are as in election.State.
	Revision       int64
	Epoch          uint64
	InSyncRevision int64

	development bool // as in election.Group; known only from the store
}

// isReplacedBy reports whether g may take the place of v's group. A development group need not list
// its predecessor, because a development store starts empty.
func (v Version) isReplacedBy(g election.Group) bool {
	if v.Group == 0 || g.ID == v.Group {
		return false
	}

	bothDevelopment := v.development && g.Development
	return g.HasReplaced(v.Group) || bothDevelopment
}

// A StaleError reports that the store's record is outdated, inconsistent or from another group.
// Callers must not act on that record, and in particular must not discard state because of it.
type StaleError struct {
	// Group is the ID of the expected group, or 0 if no group is known.
	Group  uint64
	Reason string
	// Found is the ID of the unrelated group that the store holds instead, or 0.
	Found uint64
}

func (e *StaleError) Error() string {
	text := "election: the store is stale: " + e.Reason
	if e.Group == 0 {
		return text
	}
	return text + fmt.Sprintf("; group %x keeps its state and cannot fail over until the store is repaired"+
		" (to keep the data, restore etcd's latest data if no group in it has continued,"+
		" run understudyctl reattach, or use understudyctl snapshot restore;"+
		" to discard it, run understudyctl replace-group with --replaces %[1]x)", e.Group)
}

// IsStale reports whether err is or wraps a *StaleError.
func IsStale(err error) bool {
	var staleErr *StaleError
	return errors.As(err, &staleErr)
}

// recheckInterval is how often a stale store is reread.
const recheckInterval = 250 * time.Millisecond

// Store wraps an Election with rollback detection. While the underlying store is stale, its methods
// return a *StaleError and Watch sets State.StoreError.
//
// Store switches to another group only if an operator has listed the known one in Group.Replaces,
// or if both are development groups.
type Store struct {
	election.Election
	// OnDiverged, if set before the first use, is called once for each epoch whose primary was
	// elected from a rolled-back copy of the store. The error wraps ErrDiverged.
	OnDiverged func(error)

	mu       sync.Mutex // guards the fields below
	known    Version
	inSync   []election.Member          // the in-sync set at version known; nil if unknown
	newest   election.State             // the last accepted State
	accepted chan struct{}              // closed when newest changes; nil until Latest needs it
	staleErr error                      // set by Watch
	watches  map[chan struct{}]struct{} // one per Watch, capacity 1; signaled when Learn gets a newer version

	lastRead     timedCursor // the last Read that was valid
	lastElection timedCursor // the result of ElectWithResult

	fence           int64  // see Fence
	wroteAfter      int64  // the revision that preceded this process's last possible write
	rolledBackEpoch uint64 // the latest epoch that a rollback removed from the store
	divergedEpoch   uint64 // the last epoch that was reported to OnDiverged
}

// New returns a Store that wraps e and knows no group yet.
func New(e election.Election) *Store {
	return &Store{Election: e, watches: map[chan struct{}]struct{}{}}
}

// Known returns the latest version known to this process.
func (g *Store) Known() Version {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.known
}

// Latest returns the last accepted State, which the caller must not modify, and a channel that is
// closed when its membership changes.
func (g *Store) Latest() (election.State, <-chan struct{}) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.accepted == nil {
		g.accepted = make(chan struct{})
	}
	return g.newest, g.accepted
}

// sameMembership reports whether two States have the same settings, roles, registrations and
// shard map.
func sameMembership(a, b election.State) bool {
	return a.Group == b.Group && a.Epoch == b.Epoch && a.InSyncRevision == b.InSyncRevision &&
		slices.Equal(a.Replicas, b.Replicas) && a.ShardMap.Equal(b.ShardMap)
}

// Learn raises the known version of the group's record to v, which a group member has reported. A
// store that returns an older record then counts as rolled back. The caller must have authenticated
// the member. Learn ignores v.Revision, which unrelated writes advance.
func (g *Store) Learn(v Version) {
	g.mu.Lock()
	defer g.mu.Unlock()

	// The numbers of another group, or of a store that this group has left, say nothing about the
	// current record, and could make it look stale. Each move to a new store starts a higher range
	// of revisions, a generation.
	isSameGroup := v.Group != 0 && v.Group == g.known.Group
	isFromOldStore := generationOf(v.InSyncRevision) < generationOf(g.known.InSyncRevision)
	if !isSameGroup || isFromOldStore {
		return
	}

	// A store that has lost the newer version sends no event, so the watches must check for it.
	isNewer := v.Epoch > g.known.Epoch || v.InSyncRevision > g.known.InSyncRevision
	if isNewer {
		g.inSync = nil // a Version does not list the members
		for advanced := range g.watches {
			select {
			case advanced <- struct{}{}:
			default:
			}
		}
	}

	g.known.Epoch = max(g.known.Epoch, v.Epoch)
	g.known.InSyncRevision = max(g.known.InSyncRevision, v.InSyncRevision)
}

// Read is like Election.Read, but returns a *StaleError for a stale record.
func (g *Store) Read(ctx context.Context) (election.State, error) {
	// Compare with what was known before the read. A version that arrives during the read may be
	// newer than the result although the store is intact.
	before, inSync := g.baseline()
	read := timedCursor{began: time.Now()}
	s, err := g.Election.Read(election.WithCursor(ctx, &read.cursor))
	if err != nil {
		return election.State{}, err
	}
	g.compareEpochs(before, s)
	if err := before.check(s, inSync); err != nil {
		return election.State{}, err
	}
	if err := g.accept(s); err != nil {
		return election.State{}, err
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	g.lastRead = read
	return s, nil
}

// ReadOnce is like Read, but has its own deadline instead of waiting for an outage to end.
func (g *Store) ReadOnce(ctx context.Context) (election.State, error) {
	ctx, cancel := context.WithTimeout(ctx, timeouts.StoreRequest)
	defer cancel()
	return g.Read(ctx)
}

// CheckElection returns an error if v's epoch was started from stale data. A valid election is
// based on a record that includes every earlier change of the in-sync set.
func (g *Store) CheckElection(v Version) error {
	known, _ := g.baseline()
	if v.Epoch > known.Epoch && v.InSyncRevision < known.InSyncRevision {
		return fmt.Errorf("election: epoch %d was started from a restored store: in-sync revision %d is older than %d",
			v.Epoch, v.InSyncRevision, known.InSyncRevision)
	}
	return nil
}

// Reset replaces the known version with v. Call it when a group member has shown that the known
// version was read from a stale store.
func (g *Store) Reset(v Version) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if v.Group != 0 && v.Group == g.known.Group {
		v.development = g.known.development
		g.known = v
		g.inSync = nil
	}
}

// Check returns a *StaleError if s is older than, or inconsistent with, the known version.
func (g *Store) Check(s election.State) error {
	known, inSync := g.baseline()
	return cmp.Or(known.check(s, inSync), g.checkFence(s))
}

// Primary is like Election.Primary, but validates an unexpected result with a full Read.
func (g *Store) Primary(ctx context.Context) (election.Member, uint64, error) {
	g.mu.Lock()
	primary := g.newest.Primary
	known := g.known
	staleErr := g.staleErr
	g.mu.Unlock()
	p, epoch, err := g.Election.Primary(ctx)
	if err != nil {
		return p, epoch, err
	}

	// A store that was restored from a backup can name a deposed primary, which would renew its
	// lease and serve beside its successor. Only the full Read detects such a rollback.
	isExpected := p == primary && epoch == known.Epoch && staleErr == nil

	// An epoch from before a re-attachment is in the old store too, so it needs the full Read.
	if isExpected && generationOf(int64(epoch)) >= g.Generation() {
		return p, epoch, nil
	}

	s, err := g.Read(ctx)
	return s.Primary, s.Epoch, err
}

// AddInSync implements election.Election.
func (g *Store) AddInSync(ctx context.Context, epoch uint64, m election.Member) error {
	return g.change(ctx, "add in sync", func(ctx context.Context) error { return g.Election.AddInSync(ctx, epoch, m) })
}

const opRemove = "remove in sync"

// RemoveInSync implements election.Election. Just after ElectWithResult it takes one request.
func (g *Store) RemoveInSync(ctx context.Context, epoch uint64, members ...election.Member) error {
	if err := g.removeAfterElection(ctx, epoch, members); !errors.Is(err, election.ErrStaleView) {
		return err
	}
	return g.change(ctx, opRemove, func(ctx context.Context) error {
		return g.Election.RemoveInSync(ctx, epoch, members...)
	})
}

// Handover implements election.Election. It checks that seen is not stale, without a prior read.
func (g *Store) Handover(
	ctx context.Context, seen election.State, to election.Member, first uint64, removeFormer bool, raise election.Group,
) (epoch uint64, err error) {
	if g.Check(seen) != nil { // only a new read shows whether the store is stale, or just seen
		switch now, err := g.ReadOnce(ctx); {
		case err != nil:
			return 0, err // nothing was sent
		case now.Epoch != seen.Epoch:
			return 0, election.ErrDeposed
		}
		return 0, election.ErrStaleView
	}
	request, cancel := context.WithTimeout(ctx, timeouts.StoreRequest)
	defer cancel()
	epoch, err = g.Election.Handover(request, seen, to, first, removeFormer, raise)
	return epoch, g.confirm(ctx, "handover", err)
}

// Configure implements election.Election.
func (g *Store) Configure(ctx context.Context, seen election.State, setting record.Setting) error {
	return g.change(ctx, "configure", func(ctx context.Context) error {
		return g.Election.Configure(ctx, seen, setting)
	})
}

// change runs the write f and validates the store before and after. If the store is stale
// afterwards, the outcome is unknown, because the repaired store may or may not contain the write.
func (g *Store) change(ctx context.Context, op string, f func(context.Context) error) error {
	before, err := g.ReadOnce(ctx)
	if err != nil {
		return err // nothing was sent
	}
	return g.write(ctx, op, before, func() error {
		ctx, cancel := context.WithTimeout(ctx, timeouts.StoreRequest)
		defer cancel()
		return f(ctx)
	})
}

// confirm rereads the store after a write that returned err, and reports an unknown outcome if the
// store is stale.
func (g *Store) confirm(ctx context.Context, op string, err error) error {
	if election.IsUnknown(err) {
		return err
	}
	if _, staleErr := g.ReadOnce(ctx); staleErr != nil && IsStale(staleErr) {
		return &election.UnknownOutcomeError{Op: op, Err: staleErr}
	} else if staleErr != nil && err == nil {
		return nil // the write succeeded; only the reread failed
	}
	return err
}

// Watch is like Election.Watch. While the store is stale, it sends the last accepted State with
// StoreError set, and rereads the store every 250 ms.
func (g *Store) Watch(ctx context.Context) <-chan election.State {
	return g.watch(ctx, make(chan election.State, 1))
}

// WatchFromLatest is like Watch, but begins with the last accepted State, if there is one, even if
// the store is unreachable.
func (g *Store) WatchFromLatest(ctx context.Context) <-chan election.State {
	out := make(chan election.State, 1)
	if latest, _ := g.Latest(); latest.Revision != 0 {
		out <- latest
	}
	return g.watch(ctx, out)
}

// watch starts a goroutine that sends validated States to out, and closes out when ctx ends.
//
// The store is stale if its record is older than one that this process knows, as after a restore of
// etcd. w.staleErr is set while that lasts. advanced signals that this process has learned of a
// newer version, which a healthy store delivers soon.
func (g *Store) watch(ctx context.Context, out chan election.State) <-chan election.State {
	advanced := make(chan struct{}, 1)
	g.mu.Lock()
	g.watches[advanced] = struct{}{}
	g.mu.Unlock()

	views := g.Election.Watch(ctx)
	go func() {
		defer close(out)
		defer func() {
			g.mu.Lock()
			defer g.mu.Unlock()
			delete(g.watches, advanced)
		}()

		// The ticker runs only while the store is suspect, so a healthy one gets no extra reads.
		w := guardedWatch{guard: g, out: out}
		ticker := time.NewTicker(recheckInterval)
		ticker.Stop()
		defer ticker.Stop()

		for {
			select {
			case s, ok := <-views:
				if !ok {
					return
				}
				w.handle(ctx, s)
			case <-ticker.C:
				// Only a read shows whether a stale store was repaired, or whether a version that
				// a peer has reported is lost or merely late.
				if w.staleErr != nil || g.isBehind() {
					w.confirm(ctx)
				}
			case <-advanced: // give the underlying watch time to deliver the new version
				ticker.Reset(recheckInterval)
				continue
			}

			// Do not reset a running ticker, or frequent events would keep postponing it.
			if w.staleErr == nil {
				ticker.Stop()
			} else if !w.rechecking {
				ticker.Reset(recheckInterval)
			}
			w.rechecking = w.staleErr != nil
		}
	}()
	return out
}

// guardedWatch is the state of one Watch call, owned by its goroutine.
type guardedWatch struct {
	guard      *Store
	out        chan election.State // capacity 1
	staleErr   error
	rechecking bool
	revision   int64 // last revision from the underlying watch
}

// handle validates a State from the underlying watch. A watch can lag behind reads, so a State that
// looks stale is confirmed with a read.
func (w *guardedWatch) handle(ctx context.Context, s election.State) {
	before, inSync := w.guard.baseline()
	// Compare s with the watch's previous revision, not with the last Read's. Writes to unrelated
	// keys raise a Read's revision, which would make s look stale.
	before.Revision, w.revision = w.revision, s.Revision
	if before.check(s, inSync) != nil || w.staleErr != nil {
		w.confirm(ctx)
		return
	}
	w.guard.compareEpochs(before, s)
	if w.guard.accept(s) != nil {
		w.confirm(ctx)
		return
	}
	w.send(s)
}

// confirm reads the store and sends the result.
func (w *guardedWatch) confirm(ctx context.Context) {
	s, err := w.guard.ReadOnce(ctx)
	switch {
	case err == nil:
		w.staleErr = nil
	case IsStale(err):
		if w.staleErr != nil && w.staleErr.Error() == err.Error() {
			return // already reported
		}
		w.staleErr = err
	default: // the store is unavailable; send nothing, like the underlying watch
		if w.staleErr == nil {
			w.staleErr = errUnconfirmed
		}
		return
	}
	w.guard.mu.Lock()
	w.guard.staleErr = err
	if err != nil {
		s = w.guard.newest
		s.StoreError = err
	}
	w.guard.mu.Unlock()
	w.send(s)
}

// errUnconfirmed keeps the watch polling a store that became unavailable before it was validated.
var errUnconfirmed = errors.New("election: store unavailable")

// send replaces the buffered State with a copy of s, which the receiver owns.
func (w *guardedWatch) send(s election.State) {
	s = s.Clone()
	select {
	case <-w.out:
	default:
	}
	w.out <- s
}

// isBehind reports whether the known version is newer than the last accepted State.
func (g *Store) isBehind() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.isBehindLocked()
}

func (g *Store) isBehindLocked() bool {
	return g.newest.Epoch < g.known.Epoch || g.newest.InSyncRevision < g.known.InSyncRevision
}

// baseline returns the known version, and its in-sync set or nil.
func (g *Store) baseline() (Version, []election.Member) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.known, g.inSync
}

// accept makes s, a validated record from the store, the one against which later reads are checked
// for a rollback. It ignores s if a newer version has become known in the meantime.
func (g *Store) accept(s election.State) error {
	g.mu.Lock()
	defer g.mu.Unlock()

	// Reject a record from a store that the group has left; see Fence. The check shares the lock
	// with the update, so that no such record is accepted after Fence has returned.
	if err := g.checkFenceLocked(s); err != nil {
		return err
	}

	// Concurrent reads finish in any order. One that was overtaken is no evidence of a stale store,
	// but must not take the known version back.
	isOtherGroup := g.known.Group != 0 && s.Group.ID != g.known.Group
	isOlder := s.Revision < g.known.Revision || s.Epoch < g.known.Epoch || s.InSyncRevision < g.known.InSyncRevision
	isSuccessor := isOtherGroup && g.known.isReplacedBy(s.Group) && !g.newest.Group.HasReplaced(s.Group.ID)
	switch {
	case isOtherGroup && !isSuccessor:
		return nil // s belongs to a group that has since been replaced
	case isSuccessor:
		// An operator has replaced the known group. The new one may be in another store, where the
		// old group's revisions mean nothing.
		g.known = Version{}
		g.fence = 0
		g.wroteAfter = 0
		g.rolledBackEpoch = 0
		g.divergedEpoch = 0
	case isOlder:
		return nil
	}

	// Wake the callers of Latest, if any wait, unless only unrelated writes have happened.
	if g.accepted != nil && !sameMembership(g.newest, s) {
		close(g.accepted)
		g.accepted = nil
	}

	g.newest = s.Clone() // the caller of Read owns s, and may modify it
	g.staleErr = nil
	g.known = Version{Group: s.Group.ID, Revision: s.Revision, Epoch: s.Epoch, InSyncRevision: s.InSyncRevision,
		development: s.Group.Development}
	g.inSync = slices.Clone(s.InSync)
	return nil
}

// check returns a *StaleError if s, a record from the store, is inconsistent or was rolled back. v
// is the latest version that this process knows, and v.Group is 0 if it knows none. inSync is the
// in-sync set at v, or nil if that is unknown.
func (v Version) check(s election.State, inSync []election.Member) error {
	staleErr := func(format string, args ...any) error {
		return &StaleError{Group: v.Group, Reason: fmt.Sprintf(format, args...)}
	}

	// The record must be that of the known group, or of one with which an operator has replaced it.
	// If a process that knows the group accepted an empty store, it could create the group again,
	// without its state.
	replaced := v.isReplacedBy(s.Group)
	switch {
	case s.Group.IsZero() && (!s.Primary.IsZero() || len(s.InSync) > 0):
		return staleErr("the group's id is missing, but it has a primary or in-sync members")
	case s.Group.IsZero() && v.Group != 0:
		return staleErr("the group's record is missing")
	case s.Group.IsZero():
		return nil
	case v.Group != 0 && s.Group.ID != v.Group && !replaced:
		return &StaleError{Group: v.Group, Found: s.Group.ID,
			Reason: fmt.Sprintf("found another group with id %x, which does not replace this one", s.Group.ID)}
	}

	// Every transaction leaves a primary that is in sync, so such a record was damaged.
	switch {
	case s.Primary.IsZero():
		return staleErr("the group's primary is missing")
	case !s.IsInSync(s.Primary):
		return staleErr("primary %v is not in the in-sync set", s.Primary)
	}

	if replaced || v.Group == 0 {
		return nil // nothing is known about this group's past
	}

	// These numbers only grow, unless the store is rolled back. The revision alone would not show
	// every rollback, because unrelated writes raise it again.
	isSameVersion := s.Epoch == v.Epoch && s.InSyncRevision == v.InSyncRevision
	switch {
	case s.Epoch < v.Epoch:
		return staleErr("epoch %d is older than known epoch %d", s.Epoch, v.Epoch)
	case s.InSyncRevision < v.InSyncRevision:
		return staleErr("in-sync revision %d is older than known revision %d", s.InSyncRevision, v.InSyncRevision)
	case s.Revision < v.Revision:
		return staleErr("revision %d is older than known revision %d", s.Revision, v.Revision)
	case isSameVersion && inSync != nil && !slices.Equal(s.InSync, inSync):
		// A member that no primary has added could be elected without the acknowledged writes.
		return staleErr("the in-sync set was modified externally")
	}
	return nil
}
