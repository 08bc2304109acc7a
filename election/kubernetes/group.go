package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// group implements election.Election.
type group struct {
	store   *Store
	name    string
	object  string // the name of the ConfigMap
	ttl     time.Duration
	replica bool // the handle may write, so its reads and watches also expire registrations
	log     *logs.Logger
	invalid error // non-nil if the name is invalid

	authorized atomic.Bool            // a read has succeeded
	reported   atomic.Pointer[string] // the last malformed keys that were logged
	monitor    monitor
}

// load reads the group's record. It retries until ctx is done.
func (g *group) load(ctx context.Context) (*record, error) {
	if g.invalid != nil {
		return nil, g.invalid
	}
	var object configMap
	if err := retry(ctx, g.isTransient, func() error {
		object = configMap{}
		return g.store.get(ctx, configMaps, g.object, &object)
	}); err != nil {
		return nil, err
	}
	g.authorized.Store(true)
	return g.decode(object)
}

// isTransient also retries a denial if access was granted before. client-go rereads a rotated
// token with a delay, and a deployment may replace a Role.
func (g *group) isTransient(err error) bool {
	return isTransient(err) || errors.Is(err, election.ErrAccessDenied) && g.authorized.Load()
}

// decode decodes a ConfigMap, logs its ignored keys, and passes its registrations to the monitor.
func (g *group) decode(object configMap) (*record, error) {
	r, err := decodeRecord(object)
	if err != nil {
		return nil, err
	}
	if text := fmt.Sprint(r.ignored); r.ignored != nil {
		if last := g.reported.Swap(&text); last == nil || *last != text {
			g.log.Warn("ignoring malformed ConfigMap key", "key", r.ignored[0].Key, "err", r.ignored[0].Reason)
		}
	}
	g.monitor.entries.Store(&r.entries)
	return r, nil
}

// create creates the ConfigMap without data. It does not change the data of an existing one.
func (g *group) create(ctx context.Context) error {
	empty := configMap{TypeMeta: configMapType,
		ObjectMeta: metav1.ObjectMeta{Name: g.object, Labels: map[string]string{managedBy: manager}}}
	return retry(ctx, isTransient, func() error { return g.store.apply(ctx, configMaps, g.object, empty) })
}

// update runs a transaction. change inspects the current record and either modifies it or returns
// an error, which update returns. It runs again if another write comes first.
func (g *group) update(ctx context.Context, op string, change func(*record) error) error {
	for delay := newBackoff(); ; {
		r, err := g.load(ctx)
		if err != nil {
			return fmt.Errorf("election: %s: %w", op, err)
		}
		if r.object.Data == nil {
			r.object.Data = map[string]string{}
		}
		if err := change(r); err != nil {
			return err
		}
		if r.object.UID == "" {
			if err := g.create(ctx); err != nil {
				return fmt.Errorf("election: %s: %w", op, err)
			}
			continue
		}
		if err := ctx.Err(); err != nil {
			return fmt.Errorf("election: %s: %w", op, err) // nothing was sent
		}
		switch err := g.put(ctx, r); {
		case err == nil:
			return nil
		case !isRejected(err):
			return &election.UnknownOutcomeError{Op: op, Err: err}
		case apierrors.IsTooManyRequests(err):
			sleep(ctx, delay.Step())
		case !apierrors.IsConflict(err) && !isMissing(err):
			return fmt.Errorf("election: %s: %w", op, err)
		}
	}
}

// put replaces the ConfigMap if it still has the resourceVersion and UID with which r was read.
//
// The API server keeps the resourceVersion if a PUT changes nothing. The revision makes every
// transaction a change, so that it invalidates all delayed ones.
func (g *group) put(ctx context.Context, r *record) error {
	r.set(revisionKey, r.next())
	r.object.Data[nameKey] = g.name
	metav1.SetMetaDataLabel(&r.object.ObjectMeta, managedBy, manager)
	r.object.ManagedFields = nil // the API server then keeps them
	return send(ctx, g.store.request(http.MethodPut, configMaps).Name(g.object).
		SetHeader("Content-Type", "application/json").Body(encode(r.object)), nil)
}

// Read implements election.Election.
func (g *group) Read(ctx context.Context) (election.State, error) {
	r, err := g.load(ctx)
	if err != nil {
		return election.State{}, fmt.Errorf("election: read: %w", err)
	}
	if g.replica {
		g.observeIfDue(ctx)
	}
	return r.State, nil
}

// Problem sends one request and returns its error, for use in diagnostics.
func (g *group) Problem(ctx context.Context) error {
	if err := g.store.get(ctx, configMaps, g.object, nil); err != nil {
		return fmt.Errorf("the Kubernetes API server: %w", err)
	}
	return nil
}

// Primary implements election.Election.
func (g *group) Primary(ctx context.Context) (election.Member, uint64, error) {
	s, err := g.Read(ctx)
	return s.Primary, s.Epoch, err
}

// updateEpoch is update for a transaction that starts an epoch, which it returns.
func (g *group) updateEpoch(
	ctx context.Context, op string, change func(*record) (uint64, error),
) (epoch uint64, err error) {
	if err := g.update(ctx, op, func(r *record) error {
		epoch, err = change(r)
		return err
	}); err != nil {
		return 0, err
	}
	return epoch, nil
}

// Create implements election.Election.
func (g *group) Create(ctx context.Context, created election.Group, self election.Registration) (uint64, error) {
	reg, err := g.checkRegistration(self)
	if err = cmp.Or(err, created.Validate()); err != nil {
		return 0, err
	}
	return g.updateEpoch(ctx, "create", func(r *record) (uint64, error) {
		exists := !r.Group.IsZero()
		switch {
		case exists && !strings.HasPrefix(created.Replaces+",", strconv.FormatUint(r.Group.ID, 16)+","):
			return 0, election.ErrExists
		case exists && !r.IsDown():
			return 0, election.ErrAlive
		case !reg.isIn(r):
			return 0, election.ErrNotRegistered
		case !exists && (r.Epoch != 0 || r.InSync != nil): // a replica may still hold the group's log
			return 0, &election.MalformedError{Key: g.object + "/" + groupKey,
				Reason: "is missing, but the group has a primary or in-sync members"}
		}
		r.set(groupKey, groupJSON(created))
		r.clearInSync()
		r.addInSync(reg.replica)
		r.advanceFence()
		return r.startEpoch(reg.replica, 0), nil
	})
}

// Elect implements election.Election.
func (g *group) Elect(ctx context.Context, self election.Registration, seen uint64, keepFormer bool) (uint64, error) {
	reg, err := g.checkRegistration(self)
	if err != nil {
		return 0, err
	}
	me := reg.replica
	return g.updateEpoch(ctx, "elect", func(r *record) (uint64, error) {
		switch {
		case r.Epoch == 0 || r.Epoch != seen || r.Group.IsZero():
			return 0, election.ErrElectionLost
		case r.Primary == me.Member:
			return 0, election.ErrPrimary
		case !reg.isIn(r):
			return 0, election.ErrNotRegistered
		case !r.Eligible(me):
			return 0, election.ErrNotInSync
		case !r.IsInSync(me.Member): // a recovered replica replaces only its earlier incarnation
			r.addInSync(me)
		case !keepFormer:
			r.removeInSync(r.Primary)
		}
		return r.startEpoch(me, 0), nil
	})
}

// AddInSync implements election.Election.
func (g *group) AddInSync(ctx context.Context, epoch uint64, m election.Member) error {
	return g.changeInSync(ctx, "add in sync", epoch, m, func(r *record) error {
		e, _ := r.entry(m.Name)
		if e.member() != m {
			return election.ErrNotRegistered
		}
		r.addInSync(e.replica())
		return nil
	})
}

// RemoveInSync implements election.Election.
func (g *group) RemoveInSync(ctx context.Context, epoch uint64, m election.Member) error {
	return g.changeInSync(ctx, "remove in sync", epoch, m, func(r *record) error {
		if m == r.Primary {
			return election.ErrPrimary
		}
		r.removeInSync(m)
		return nil
	})
}

func (g *group) changeInSync(
	ctx context.Context, op string, epoch uint64, m election.Member, change func(*record) error,
) error {
	if err := m.Validate(); err != nil {
		return err
	}
	return g.update(ctx, op, func(r *record) error {
		if r.Epoch == 0 || r.Epoch != epoch {
			return election.ErrDeposed
		}
		r.advanceFence()
		return change(r)
	})
}

// Handover implements election.Election. Like every transaction in this store, it reads first.
func (g *group) Handover(
	ctx context.Context, seen election.State, to election.Member, first uint64, removeFormer bool, raise election.Group,
) (uint64, error) {
	if err := cmp.Or(g.invalid, seen.CheckHandover(to, first, raise)); err != nil {
		return 0, err
	}
	return g.updateEpoch(ctx, "handover", func(r *record) (uint64, error) {
		e, registered := r.entry(to.Name)
		switch {
		case r.Epoch != seen.Epoch:
			return 0, election.ErrDeposed
		case r.InSyncRevision != seen.InSyncRevision, registered && e.Revision > seen.Revision:
			return 0, election.ErrStaleView
		case e.member() != to:
			return 0, election.ErrNotRegistered
		}
		if removeFormer {
			r.removeInSync(r.Primary)
		}
		if raised := r.Group.Raised(raise); raised != r.Group {
			r.set(groupKey, groupJSON(raised))
		}
		r.advanceFence()
		return r.startEpoch(e.replica(), first), nil
	})
}

// SetForced implements election.Election.
func (g *group) SetForced(ctx context.Context, seen election.State, forced bool) error {
	return g.update(ctx, "set forced", func(r *record) error {
		if r.Group.IsZero() || r.Epoch != seen.Epoch || r.InSyncRevision != seen.InSyncRevision {
			return election.ErrStaleView
		}
		changed := r.Group
		changed.Forced = forced
		r.set(groupKey, groupJSON(changed))
		r.advanceFence()
		return nil
	})
}

// Skip implements election.Election.
func (g *group) Skip(ctx context.Context, entry string, skip bool) error {
	if _, err := election.ParseEntryID(entry); err != nil {
		return err
	}
	return g.update(ctx, "skip", func(r *record) error {
		entries := slices.DeleteFunc(r.Skipped, func(e string) bool { return e == entry })
		if skip {
			entries = append(entries, entry)
		}
		r.setSkipped(entries)
		return nil
	})
}

// SetWatermark implements election.Election.
func (g *group) SetWatermark(ctx context.Context, w election.Watermark) error {
	if err := w.Member.Validate(); err != nil {
		return err
	}
	return g.update(ctx, "set watermark", func(r *record) error {
		if !r.IsInSync(w.Member) {
			return election.ErrNotInSync
		}
		r.set(watermarkKey, watermarkJSON{memberJSON(w.Member), w.OrderNum})
		return nil
	})
}

// SetShardMap implements election.Election.
func (g *group) SetShardMap(ctx context.Context, m election.ShardMap) error {
	if err := m.Validate(); err != nil {
		return err
	}
	return g.update(ctx, "set shard map", func(r *record) error {
		if m.Version != r.ShardMap.Version+1 {
			return election.ErrStaleView
		}
		r.set(shardMapKey, m)
		return nil
	})
}

// Repair implements election.Election.
func (g *group) Repair(ctx context.Context, seen, want election.State) error {
	if err := seen.CheckRepair(want); err != nil {
		return err
	}
	return g.update(ctx, "repair", func(r *record) error {
		if r.Epoch != seen.Epoch || r.InSyncRevision != seen.InSyncRevision {
			return election.ErrStaleView
		}
		r.Revision = max(r.Revision, want.Revision)
		r.set(groupKey, groupJSON(want.Group))
		r.set(primaryKey, primaryJSON{memberJSON(want.Primary), want.Epoch, want.FirstOrderNum, want.Versions})
		r.advanceFence()
		r.clearInSync()
		for _, m := range want.InSync {
			last, ok := want.Locate(m)
			if !ok {
				last, _ = r.Locate(m)
			}
			last.Member = m
			r.addInSync(last)
		}
		r.setSkipped(want.Skipped)
		if want.ShardMap.Version > r.ShardMap.Version {
			r.set(shardMapKey, want.ShardMap)
		}
		return nil
	})
}
