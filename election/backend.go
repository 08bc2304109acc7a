package election

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/understudy-rpc/understudy/election/record"
)

// A Backend stores one group's record and registrations. It contains no election rule: [New] adds
// those of package record. Its methods must be safe for concurrent use. If the group's name is
// invalid, they return an *InvalidError and Watch never sends.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Backend interface {
	// Load reads the group linearizably. It may omit the registrations if recordOnly is set. It
	// logs and omits a malformed registration, and returns the errors of record.Decode.
	Load(ctx context.Context, recordOnly bool) (Contents, error)

	// Commit atomically replaces the record, or returns ErrConflict if the record or one of the
	// named registrations has been written since c.Base was loaded. Writing the same value counts.
	// It returns an *UnknownOutcomeError unless it knows whether the write takes effect.
	Commit(ctx context.Context, c Commit) error

	// Register implements Election.Register.
	Register(ctx context.Context, r Replica, displaces Member) (Registration, error)

	// IsRegistered reports whether c holds self under its current lease. It returns an
	// *InvalidError unless self comes from Register of the same group.
	IsRegistered(c Contents, self Registration) (bool, error)

	// Watch returns at once. It then calls send with the current contents and after each change,
	// with the guarantees of Election.Watch, and calls done after ctx is done. The calls do not
	// block and must not overlap. It may report each failed attempt with only Contents.Err set.
	Watch(ctx context.Context, send func(Contents), done func())
}

// Contents is what a Backend holds for a group at one revision. It must not be modified.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Contents struct {
	// Revision is positive, and increases with every write of the record or a registration.
	Revision int64
	// Record is zero if the store holds none.
	Record record.Record
	// Replicas lists the live registrations, sorted by name.
	Replicas []Replica
	// Version holds whatever the Backend needs to implement Commit and IsRegistered.
	Version any
	// Err is why Watch cannot follow the store. It is nil in the result of Load.
	Err error
}

// State returns the group's State. The caller owns it.
func (c Contents) State() State { return c.Record.State(c.Revision, c.Replicas) }

// A Commit is a conditional write of a group's record.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Commit struct {
	// Op names the operation in errors.
	Op string
	// Base is the result of the Load, or of the Commit, on which the write is based.
	Base Contents
	// Unchanged lists the names whose registration, or its absence, must be the same as in Base.
	Unchanged []string
	// Record is the record to write.
	Record record.Record
	// OnCommit, if not nil, receives the Version of Base with the written record, so that another
	// Commit can follow without a Load. A Backend may call it before Commit returns nil, or never.
	OnCommit func(version any)
}

// ErrConflict is returned by Backend.Commit if its conditions do not hold. An Election retries.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
var ErrConflict = errors.New("election: concurrent write")

// New returns an Election that applies the transitions of package record to a Backend. Only
// implementations of [Store] need it.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func New(b Backend) Election { return &election{backend: b} }

type election struct {
	backend Backend
	read    atomic.Pointer[Contents] // the result of the last Read, with which Handover saves a request

	watchErr atomic.Pointer[error] // Contents.Err, as a Watch last reported it
}

func (e *election) load(ctx context.Context, op string, recordOnly bool) (Contents, error) {
	c, err := e.backend.Load(ctx, recordOnly)
	if err == nil || errors.Is(err, ErrAccessDenied) || errors.As(err, new(*MalformedError)) ||
		errors.As(err, new(*InvalidError)) {
		return c, err
	}
	return Contents{}, fmt.Errorf("election: %s: %w", op, err)
}

// A transition applies a function of package record to the loaded contents.
type transition func(Contents) (record.Change, error)

// apply loads the group and commits a transition, again after each conflict. It returns the epoch
// after the transition.
func (e *election) apply(ctx context.Context, op string, t transition) (epoch uint64, err error) {
	for {
		base, err := e.load(ctx, op, false)
		if err != nil {
			return 0, err
		}
		change, err := t(base)
		if err != nil {
			return 0, err
		}
		if epoch, err := e.commit(ctx, op, base, change); !errors.Is(err, ErrConflict) {
			return epoch, err
		}
	}
}

func (e *election) commit(ctx context.Context, op string, base Contents, c record.Change) (epoch uint64, err error) {
	commit, err := newCommit(op, base, c)
	if err != nil {
		return 0, err
	}
	if err := e.backend.Commit(ctx, commit); err != nil {
		return 0, err
	}
	return c.Epoch, nil
}

// update is apply for a transition that needs only the State.
func (e *election) update(ctx context.Context, op string, t func(State) (record.Change, error)) error {
	_, err := e.apply(ctx, op, func(c Contents) (record.Change, error) { return t(c.State()) })
	return err
}

// promotion returns a transition that makes self the primary, which requires its current lease.
func (e *election) promotion(self Registration, t func(State, Member) (record.Change, error)) transition {
	return func(c Contents) (record.Change, error) {
		registered, err := e.backend.IsRegistered(c, self)
		if err != nil {
			return record.Change{}, err
		}
		change, err := t(c.State(), self.Replica().Member)
		if !registered {
			err = cmp.Or(err, ErrNotRegistered)
		}
		return change, err
	}
}

func (e *election) Read(ctx context.Context) (State, error) {
	c, err := e.load(ctx, "read", false)
	if err != nil {
		return State{}, err
	}
	e.read.Store(&c)
	if cursor := cursorIn(ctx); cursor != nil && cursor.owner == nil {
		*cursor = Cursor{owner: e, contents: c}
	}
	return c.State(), nil
}

func (e *election) Primary(ctx context.Context) (Member, uint64, error) {
	c, err := e.load(ctx, "primary", true)
	if err != nil {
		return Member{}, 0, err
	}
	primary, epoch := c.Record.Primary()
	return primary, epoch, nil
}

// Problem returns the reason why the store does not respond, if the Backend can determine it.
func (e *election) Problem(ctx context.Context) error {
	if p, ok := e.backend.(interface{ Problem(context.Context) error }); ok {
		return p.Problem(ctx)
	}
	return nil
}

// ProbeWrite returns why the store would refuse a write of the record, or nil if it would accept
// one. It changes nothing. ok is false if the Backend cannot tell, as when it cannot read either.
func (e *election) ProbeWrite(ctx context.Context) (ok bool, refusal error) {
	if p, canProbe := e.backend.(interface {
		ProbeWrite(context.Context) (bool, error)
	}); canProbe {
		return p.ProbeWrite(ctx)
	}
	return false, nil
}

// WatchError returns why Watch is currently failing, or nil. It does not block.
func (e *election) WatchError() error { return *cmp.Or(e.watchErr.Load(), new(error)) }

func (e *election) Register(ctx context.Context, r Replica, displaces Member) (Registration, error) {
	if err := r.Validate(); err != nil {
		return nil, err
	}
	return e.backend.Register(ctx, r, displaces)
}

func (e *election) AllowCreate(ctx context.Context) error {
	return e.update(ctx, "allow create", record.AllowCreate)
}

func (e *election) Create(ctx context.Context, g Group, self Registration) (uint64, error) {
	return e.apply(ctx, "create", e.promotion(self, func(s State, m Member) (record.Change, error) {
		return record.Create(s, g, m)
	}))
}

func (e *election) Elect(ctx context.Context, self Registration, seen uint64, keepFormer bool) (uint64, error) {
	const op = "elect"
	elect := e.promotion(self, func(s State, m Member) (record.Change, error) {
		return record.Elect(s, m, seen, keepFormer)
	})

	if cursor := cursorIn(ctx); cursor != nil {
		if epoch, err := e.applyAt(ctx, cursor, op, elect); !errors.Is(err, ErrConflict) {
			return epoch, err
		}
	}
	return e.apply(ctx, op, elect)
}

func (e *election) AddInSync(ctx context.Context, epoch uint64, m Member) error {
	return e.update(ctx, "add in sync", func(s State) (record.Change, error) { return record.AddInSync(s, epoch, m) })
}

func (e *election) RemoveInSync(ctx context.Context, epoch uint64, members ...Member) error {
	const op = "remove in sync"
	remove := func(c Contents) (record.Change, error) { return record.RemoveInSync(c.State(), epoch, members...) }

	cursor := cursorIn(ctx)
	if cursor == nil {
		_, err := e.apply(ctx, op, remove)
		return err
	}

	// The caller has validated only the cursor's record. Another may come from a rolled-back store.
	_, err := e.applyAt(ctx, cursor, op, remove)
	if errors.Is(err, ErrConflict) {
		return ErrStaleView
	}
	return err
}

func (e *election) Handover(
	ctx context.Context, seen State, to Member, first uint64, removeFormer bool, raise Group,
) (uint64, error) {
	if err := seen.CheckHandover(to, first, raise); err != nil {
		return 0, err
	}
	handOver := func(c Contents) (record.Change, error) {
		return record.Handover(c.State(), seen, to, first, removeFormer, raise)
	}
	// Calls wait during a handover, so first try it without a read. The commit fails if the last
	// Read is outdated.
	if base := e.read.Load(); base != nil {
		if change, err := handOver(*base); err == nil && change.Revision > seen.Revision {
			if epoch, err := e.commit(ctx, "handover", *base, change); !errors.Is(err, ErrConflict) {
				return epoch, err
			}
		}
	}
	return e.apply(ctx, "handover", handOver)
}

func (e *election) Configure(ctx context.Context, seen State, setting record.Setting) error {
	return e.update(ctx, "configure", func(s State) (record.Change, error) {
		return record.Configure(s, seen, setting)
	})
}

func (e *election) Skip(ctx context.Context, entry string, skip bool) error {
	return e.update(ctx, "skip", func(s State) (record.Change, error) { return record.Skip(s, entry, skip) })
}

func (e *election) SetWatermark(ctx context.Context, w Watermark) error {
	return e.update(ctx, "set watermark", func(s State) (record.Change, error) { return record.SetWatermark(s, w) })
}

func (e *election) SetShardMap(ctx context.Context, m ShardMap) error {
	return e.update(ctx, "set shard map", func(s State) (record.Change, error) { return record.SetShardMap(s, m) })
}

func (e *election) Repair(ctx context.Context, seen, want State) error {
	return e.update(ctx, "repair", func(s State) (record.Change, error) { return record.Repair(s, seen, want) })
}

func (e *election) Watch(ctx context.Context) <-chan State {
	out := make(chan State, 1) // buffers the latest State
	var last *Contents
	e.backend.Watch(ctx, func(c Contents) {
		e.watchErr.Store(&c.Err)
		if c.Err != nil {
			return
		}
		if last != nil && last.Record.Encoded() == c.Record.Encoded() && slices.Equal(last.Replicas, c.Replicas) {
			return // only the revision has changed
		}
		last = &c
		select {
		case <-out: // drop the outdated State
		default:
		}
		out <- c.State()
	}, func() { close(out) })
	return out
}
