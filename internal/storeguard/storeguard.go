// Package trust believes a group's store only as long as that never goes back. Who has known a
// group takes no word that is older than what it knows, nor another group for this one: by what a
// store that was emptied, replaced or restored says, nobody is elected, evicted or deposed.
package storeguard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// A Mark is how far the store had got with a group, as somebody has seen it. It travels between
// those who know the group, so that a store which was restored from a backup is found out by
// whoever has seen more.
type Version struct {
	// Group is the group's id; 0: none is known.
	Group uint64
	// Revision is the store's, Epoch and Fence are the group's; see State.
	Revision       int64
	Epoch          uint64
	InSyncRevision int64
}

// A SuspectError says that the store's word on a group can't be the newest, or isn't of that group:
// the store was emptied, replaced, or restored from a backup, or somebody changed the group's keys.
// Nothing may be concluded from what it says, and least of all that a state isn't needed any more.
type StaleError struct {
	// Group is the id of the group that is known; 0: none is.
	Group  uint64
	Reason string
}

func (e *StaleError) Error() string {
	text := "election: the store is suspect: " + e.Reason
	if e.Group == 0 {
		return text
	}
	return text + fmt.Sprintf("; group %x keeps its state, and its calls wait, until the store makes sense again"+
		" (to keep the data, bring back etcd's newest data, or use replica.RecoverFrom with a journal;"+
		" to discard it: replica.ReplaceGroup(%q))", e.Group,
		strconv.FormatUint(e.Group, 16))
}

// IsSuspect reports whether err comes from a store that isn't believed.
func IsStale(err error) bool {
	var staleErr *StaleError
	return errors.As(err, &staleErr)
}

// recheck is how often a store that is suspect is read again.
const recheckInterval = 250 * time.Millisecond

// Store is an election with a memory. Where it doesn't believe what is below, it returns a
// *SuspectError, and sends States with Suspect set.
//
// A group is over only when the store's record of another one names it as replaced
// (Group.Replaces), which an operator's act has written. Then Store knows the new one.
type Store struct {
	election.Election
	// OnDiverged, if set before the first use, is called once for each epoch that does not descend
	// from the last trusted record. The error wraps ErrDiverged.
	OnDiverged func(error)

	mu       sync.Mutex // guards:
	known    Version
	inSync   []election.Member          // as of known's Epoch and Fence; nil: not known
	newest   election.State             // that was believed
	staleErr error                      // as a Watch has found it
	watches  map[chan struct{}]struct{} // each is told when somebody has seen more; has room for one

	wroteAfter      int64  // the revision that preceded this process's last possible write
	rolledBackEpoch uint64 // the last epoch that the store was seen to lose
	divergedEpoch   uint64 // the last epoch that was reported to OnDiverged
}

// New returns e with a memory, which is empty at first.
func New(e election.Election) *Store {
	return &Store{Election: e, watches: map[chan struct{}]struct{}{}}
}

// Known is the newest that this process knows, to be told to others.
func (g *Store) Known() Version {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.known
}

// Learn takes the word of a member of the group for what it has seen. The caller has made sure who
// speaks. A Mark of another group than the known one is passed over. So is the revision, which
// moves with what others write to the store.
func (g *Store) Learn(v Version) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if v.Group == 0 || v.Group != g.known.Group {
		return
	}
	if v.Epoch > g.known.Epoch || v.InSyncRevision > g.known.InSyncRevision {
		g.inSync = nil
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

// Read is Election.Read, or a *SuspectError.
func (g *Store) Read(ctx context.Context) (election.State, error) {
	before, inSync := g.baseline()
	s, err := g.Election.Read(ctx)
	if err != nil {
		return election.State{}, err
	}
	g.compareEpochs(before, s)
	if err := before.check(s, inSync); err != nil {
		return election.State{}, err
	}
	g.accept(s)
	return s, nil
}

// JudgeMark returns an error if somebody was elected in m's epoch by a store that lacked what is
// known: an election sees every change of who is in sync that came before it.
func (g *Store) CheckElection(v Version) error {
	known, _ := g.baseline()
	if v.Epoch > known.Epoch && v.InSyncRevision < known.InSyncRevision {
		return fmt.Errorf("election: epoch %d was begun by a store that was restored from before: it had who was in "+
			"sync at"+
			" revision %d, and that was changed at revision %d", v.Epoch, v.InSyncRevision, known.InSyncRevision)
	}
	return nil
}

// Relearn takes the word of a member of the group instead of what was known: it has shown that this
// was read in a store that isn't the group's.
func (g *Store) Reset(v Version) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if v.Group != 0 && v.Group == g.known.Group {
		g.known, g.inSync = v, nil
	}
}

// Judge returns a *SuspectError if a State, which was read before, can't be the newest by what is
// known now.
func (g *Store) Check(s election.State) error {
	known, inSync := g.baseline()
	return known.check(s, inSync)
}

// Primary is Election.Primary. What it says is looked at as a whole unless it is what was known.
func (g *Store) Primary(ctx context.Context) (election.Member, uint64, error) {
	g.mu.Lock()
	primary, known, staleErr := g.newest.Primary, g.known, g.staleErr
	g.mu.Unlock()
	p, epoch, err := g.Election.Primary(ctx)
	if err != nil || p == primary && epoch == known.Epoch && staleErr == nil {
		return p, epoch, err
	}
	s, err := g.Read(ctx)
	return s.Primary, s.Epoch, err
}

// AddInSync is Election.AddInSync.
func (g *Store) AddInSync(ctx context.Context, epoch uint64, m election.Member) error {
	return g.change(ctx, "add in sync", func() error { return g.Election.AddInSync(ctx, epoch, m) })
}

// RemoveInSync is Election.RemoveInSync.
func (g *Store) RemoveInSync(ctx context.Context, epoch uint64, m election.Member) error {
	return g.change(ctx, "remove in sync", func() error { return g.Election.RemoveInSync(ctx, epoch, m) })
}

// Handover is Election.Handover. The view is judged by what is known now, and nothing is read
// before.
func (g *Store) Handover(
	ctx context.Context, seen election.State, to election.Member, first uint64, removeFormer bool, raise election.Group,
) (epoch uint64, err error) {
	if err := g.Check(seen); err != nil {
		return 0, err // nothing was sent
	}
	epoch, err = g.Election.Handover(ctx, seen, to, first, removeFormer, raise)
	return epoch, g.confirm(ctx, "handover", err)
}

// change makes a change in a store that is believed before and afterwards. One that a suspect store
// has made, or refused, has an unknown outcome: the store that comes back needn't have it.
func (g *Store) change(ctx context.Context, op string, f func() error) error {
	before, err := g.Read(ctx)
	if err != nil {
		return err // nothing was sent
	}
	return g.write(ctx, op, before, f)
}

// confirm returns what became of a change, by what the store says afterwards.
func (g *Store) confirm(ctx context.Context, op string, err error) error {
	if election.IsUnknown(err) {
		return err
	}
	if _, staleErr := g.Read(ctx); staleErr != nil && IsStale(staleErr) {
		return &election.UnknownOutcomeError{Op: op, Err: staleErr}
	} else if staleErr != nil && err == nil {
		return nil // etcd went away after it had answered
	}
	return err
}

// Watch is Election.Watch. While the store is suspect it sends the State that was believed last,
// with Suspect set, and reads the store again every 250 ms.
func (g *Store) Watch(ctx context.Context) <-chan election.State {
	out, advanced := make(chan election.State, 1), make(chan struct{}, 1)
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
				if w.staleErr != nil || g.isBehind() {
					w.confirm(ctx)
				}
			case <-advanced: // the store's own watch has the time to say it, too
				ticker.Reset(recheckInterval)
				continue
			}
			if w.staleErr == nil {
				ticker.Stop()
			} else if !w.ticking {
				ticker.Reset(recheckInterval)
			}
			w.ticking = w.staleErr != nil
		}
	}()
	return out
}

// trustedWatch is one Watch, of one goroutine.
type guardedWatch struct {
	guard    *Store
	out      chan election.State // has room for one
	staleErr error
	ticking  bool
	revision int64 // of the store's newest word
}

// look judges what the store's own watch has sent. That may be older than what was read meanwhile:
// so what isn't believed is read again.
func (w *guardedWatch) handle(ctx context.Context, s election.State) {
	before, inSync := w.guard.baseline()
	before.Revision, w.revision = w.revision, s.Revision // a read has others' changes, too
	if before.check(s, inSync) != nil || w.staleErr != nil {
		w.confirm(ctx)
		return
	}
	w.guard.compareEpochs(before, s)
	w.guard.accept(s)
	w.send(s)
}

// confirm reads the store, and tells what it finds.
func (w *guardedWatch) confirm(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, 4*recheckInterval)
	defer cancel()
	s, err := w.guard.Read(ctx)
	switch {
	case err == nil:
		w.staleErr = nil
	case IsStale(err):
		if w.staleErr != nil && w.staleErr.Error() == err.Error() {
			return // the receiver knows
		}
		w.staleErr = err
	default: // away: the store's own watch says nothing either
		if w.staleErr == nil {
			w.staleErr = errUnconfirmed
		}
		return
	}
	w.guard.mu.Lock()
	if w.guard.staleErr = err; err != nil {
		s = w.guard.newest
		s.StoreError = err
	}
	w.guard.mu.Unlock()
	w.send(s)
}

// errUnconfirmed lets a store be read again that went away before it could be judged.
var errUnconfirmed = errors.New("election: the store went away")

// send replaces what wasn't received yet. The receiver owns what it gets.
func (w *guardedWatch) send(s election.State) {
	s.InSync, s.Replicas = slices.Clone(s.InSync), slices.Clone(s.Replicas)
	s.Skipped = slices.Clone(s.Skipped)
	select {
	case <-w.out:
	default:
	}
	w.out <- s
}

// behind says whether somebody has seen more than any State that was believed.
func (g *Store) isBehind() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.newest.Epoch < g.known.Epoch || g.newest.InSyncRevision < g.known.InSyncRevision
}

func (g *Store) baseline() (Version, []election.Member) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.known, g.inSync
}

// believe remembers a State that was judged, unless something newer was meanwhile.
func (g *Store) accept(s election.State) {
	g.mu.Lock()
	defer g.mu.Unlock()
	replaced := g.known.Group != 0 && s.Group.ID != g.known.Group
	switch {
	case replaced && !s.Group.HasReplaced(g.known.Group):
		return // a State from before the group that is known by now
	case replaced:
		g.known, g.wroteAfter, g.rolledBackEpoch, g.divergedEpoch = Version{}, 0, 0, 0
	case s.Revision < g.known.Revision || s.Epoch < g.known.Epoch || s.InSyncRevision < g.known.InSyncRevision:
		return
	}
	g.newest, g.staleErr = s, nil
	g.known = Version{Group: s.Group.ID, Revision: s.Revision, Epoch: s.Epoch, InSyncRevision: s.InSyncRevision}
	g.inSync = slices.Clone(s.InSync)
}

// judge says what is wrong with a State that was read after m and inSync were known.
func (v Version) check(s election.State, inSync []election.Member) error {
	staleErr := func(format string, args ...any) error {
		return &StaleError{Group: v.Group, Reason: fmt.Sprintf(format, args...)}
	}
	replaced := v.Group != 0 && s.Group.HasReplaced(v.Group)
	switch {
	case s.Group.IsZero() && (!s.Primary.IsZero() || len(s.InSync) > 0):
		return staleErr("the group's id is missing, though it has a primary or somebody in sync")
	case s.Group.IsZero() && v.Group != 0:
		return staleErr("it has nothing of the group")
	case s.Group.IsZero():
		return nil
	case v.Group != 0 && s.Group.ID != v.Group && !replaced:
		return staleErr("it has another group, with id %x, which doesn't replace this one", s.Group.ID)
	case s.Primary.IsZero():
		return staleErr("the group's primary is missing")
	case !s.IsInSync(s.Primary):
		return staleErr("the primary %v isn't in sync", s.Primary)
	case replaced || v.Group == 0:
		return nil
	case s.Epoch < v.Epoch:
		return staleErr("its epoch is %d, after epoch %d had begun", s.Epoch, v.Epoch)
	case s.InSyncRevision < v.InSyncRevision:
		return staleErr("it has who was in sync at revision %d, and that was changed at revision %d", s.InSyncRevision, v.InSyncRevision)
	case s.Revision < v.Revision:
		return staleErr("its revision is %d, and was %d", s.Revision, v.Revision)
	case s.Epoch == v.Epoch && s.InSyncRevision == v.InSyncRevision && inSync != nil && !slices.Equal(s.InSync, inSync):
		return staleErr("who is in sync was changed behind the group's back")
	}
	return nil
}
