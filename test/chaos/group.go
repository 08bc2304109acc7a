//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// A group is the replicas of one journal, and its clients.
type group struct {
	w                 *world
	name              string
	replicas, clients []*node
	caller            *group // whose handlers call this one; nil for none
	store             election.Election
	inSync            election.State // what whole has seen last
	down, wasDown     bool           // all in-sync replicas have died: in this phase; in any

	ledgers []*cluster.Ledger // guarded by world.mu

	verdict cluster.Verdict // the last one
	history ledger.Dump     // what all replicas had executed at the end of the last phase
}

// leader is the replica that leads in the highest epoch.
func (g *group) primary() (*node, error) {
	g.w.mu.Lock()
	defer g.w.mu.Unlock()
	var primary *node
	for _, r := range g.replicas {
		if r.isRunning() && r.status.Role == replica.RolePrimary && (primary == nil || r.status.Epoch > primary.status.Epoch) {
			primary = r
		}
	}
	if primary == nil {
		return nil, fmt.Errorf("no replica of %s leads: %s", g.name, g.w.describe())
	}
	return primary, nil
}

// whole says why the replicas aren't all in-sync, their processes of now, with one that leads and
// others that follow it.
func (g *group) checkHealthy(ctx context.Context) error {
	primary, err := g.primary()
	if err != nil {
		return err
	}
	for _, r := range g.replicas {
		if r.process != nil && r.process.Exited() {
			return fmt.Errorf("%s has ended by itself: %w", r.host, r.process.Err)
		}
	}
	g.w.mu.Lock()
	epoch := primary.status.Epoch
	for _, r := range g.replicas {
		if r != primary && (!r.isRunning() || r.status.Role != replica.RoleBackup || r.status.Epoch != epoch) {
			err = fmt.Errorf("%s doesn't follow %s: %s", r.host, primary.host, g.w.describe())
		}
	}
	g.w.mu.Unlock()
	if err != nil {
		return err
	}
	s, err := g.read(ctx)
	if err != nil {
		return err
	}
	// A process follows after it has registered, so that this isn't about an earlier one of that
	// name.
	for _, r := range g.replicas {
		if now, ok := s.Replica(r.host); !ok || !s.IsInSync(now.Member) || s.Epoch != epoch {
			return fmt.Errorf("%s isn't in-sync in epoch %d: etcd says %+v", r.host, epoch, s)
		}
	}
	g.inSync = s
	return nil
}

// read asks etcd who is primary and in-sync.
func (g *group) read(ctx context.Context) (election.State, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	return g.store.Read(ctx)
}

var errDiffers = errors.New("differs from the primary")

// settled waits until all replicas have executed the same turns, compares their states, and returns
// what they are.
func (g *group) awaitConvergence(ctx context.Context) (*ledger.Dump, error) {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	primary, err := g.primary()
	if err != nil {
		return nil, err
	}
	e, err := primary.child.Call(ctx, ledger.Command{Do: ledger.DoExecuted})
	if err != nil {
		return nil, err
	}
	executed := e.Status.Executed
	if e, err = primary.child.Call(ctx, ledger.Command{Do: ledger.DoDump}); err != nil {
		return nil, err
	}
	reference := e.Dump
	for _, r := range g.replicas {
		// Sessions may expire meanwhile, which are turns that leave the journal as it is.
		if _, err := r.child.Call(ctx, ledger.Command{Do: ledger.DoExecuted, Count: executed}); err != nil {
			return nil, err
		}
		e, err := r.child.Call(ctx, ledger.Command{Do: ledger.DoDigest})
		if err != nil {
			return nil, err
		}
		if e.Dump.Digest != reference.Digest || e.Dump.Backward != reference.Backward {
			return nil, fmt.Errorf("%s %w %s, with %d calls executed", r.host, errDiffers, primary.host,
				len(reference.Entries))
		}
	}
	return reference, nil
}

// judge compares what every client was told with what was executed. No client has a call in flight,
// and the caller was judged before.
//
// What all replicas had executed when all of them were well is there for ever: that a client was
// told of a loss, or died, excuses no loss of it.
func (g *group) checkHistory(history *ledger.Dump) cluster.Verdict {
	g.w.mu.Lock()
	defer g.w.mu.Unlock()
	for i, e := range g.history.Entries {
		if i >= len(history.Entries) || history.Entries[i] != e {
			g.w.undone++
		}
	}
	g.history = *history
	var ledgers []cluster.Ledger
	for _, l := range g.ledgers {
		ledgers = append(ledgers, *l)
	}
	if g.caller != nil {
		ledgers = append(ledgers, g.caller.nestedLedger())
	}
	g.verdict = cluster.Check(history.Entries, ledgers)
	return g.verdict
}

// asked are the calls that the group's handlers have made: one client's, to whom nothing is
// forgiven. Nobody knows when they were.
func (g *group) nestedLedger() cluster.Ledger {
	l := cluster.Ledger{Client: g.name, Started: uint64(len(g.history.Entries)), Calls: slices.Clone(g.history.NestedCalls)}
	for i := range l.Calls {
		l.Calls[i].End = math.MaxInt64
	}
	return l
}

// misled says which calls to this group, by handlers of the other one, have failed, or were
// executed in another order than they were made.
func (g *group) checkNestedCalls() (violations []error) {
	if g.caller == nil {
		return nil
	}
	last, front := uint64(0), g.caller.name
	for _, c := range g.caller.history.NestedCalls {
		switch {
		case c.Code == codes.Unavailable && g.wasDown: // it wasn't executed, which judge sees
		case c.Code != codes.OK:
			violations = append(violations, fmt.Errorf("a call of the handler at %d of %s failed: %v: %s", c.Call, front,
				c.Code, c.Text))
		case c.Position <= last:
			violations = append(violations, fmt.Errorf("what the handler at %d of %s has asked for stands at %d, behind %d",
				c.Call, front, c.Position, last))
		}
		last = max(last, c.Position)
	}
	return violations[:min(len(violations), 5)]
}
