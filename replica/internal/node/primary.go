package node

import (
	"context"
	"errors"
	"runtime"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// reign is what a primary does by itself: the goroutines of its epoch.
type reign struct {
	in *incarnation
	l  *member.Leading
}

// lead runs the epoch: it opens the gate when R12.4 allows, and ends with the reign: with
// member.ErrHandedOver if this incarnation goes on.
func (re *reign) lead(began time.Duration, report Failover) error {
	re.in.storeReads.reset(re.in.n.clock())
	re.in.goes(re.keepAuthority)
	re.in.goes(re.pusher)
	re.in.goes(func() { re.in.machine.AnnouncePrimary(re.l.Reign) })
	re.in.goes(func() { re.keepMembers(began) })
	first, before, err := re.startServing()
	if err != nil {
		return err
	}
	if report.Epoch != 0 {
		report.FirstOrderNum, report.Opened = uint64(first), time.Now()
		report.Replayed, report.Restore, report.Replay = before.Turns, before.Restore, before.Replay
		re.in.log.Info("took over", "from", report.From, "epoch", report.Epoch, "firstOrderNum", report.FirstOrderNum,
			"election", report.Elected.Sub(report.Suspected), "takeover", report.Opened.Sub(report.Elected),
			"replayed", before.Turns, "restore", before.Restore, "replay", before.Replay)
		re.in.n.failover.Store(&report)
		if f := re.in.n.config.OnFailover; f != nil {
			go func() { // which doesn't outlive the incarnation, unless f does
				_ = re.in.n.app.Apart(re.in.ctx, "OnFailover", func() error { f(report); return nil })
			}()
		}
	}
	<-re.l.Reign.Done()
	return context.Cause(re.l.Reign)
}

// pusher sends null messages (FIG. 7, R4): when one is due, and when the oldest entry that none has
// carried is an idle interval old. What it passes on waits for more (R17).
func (re *reign) pusher() {
	linger := time.NewTimer(passOnAfter)
	defer linger.Stop()
	t := time.NewTicker(idle / 2)
	defer t.Stop()
	for {
		select {
		case <-re.l.Pushes():
			runtime.Gosched() // whoever can order something does it first: one message takes it all
			linger.Stop()
			re.l.Null()
		case <-re.l.Roster.Passes:
			linger.Reset(passOnAfter)
		case <-linger.C:
			re.l.Null()
		case <-t.C:
			re.l.NullIfIdle()
		case <-re.l.Reign.Done():
			return
		}
	}
}

// grow writes a joiner to in-sync when it holds what was ordered by the time it was counted (R13).
func (re *reign) grow(f *member.Follower) {
	if !f.AwaitHeld(re.l.Reign) {
		return
	}
	var unknown error
	for {
		err := re.add(f.Member)
		if election.IsUnknown(err) {
			unknown = err
		}
		if err != nil && unknown != nil { // an earlier try may have done it
			err = unknown
		}
		if f.Added(err) {
			return
		}
		select {
		case <-time.After(member.Reconnect):
		case <-re.l.Reign.Done():
			return
		}
	}
}

func (re *reign) add(m election.Member) error {
	ctx, cancel := re.underAuthority(re.l.Reign)
	defer cancel()
	err := re.in.n.store.AddInSync(ctx, uint64(re.l.Epoch), m)
	if errors.Is(err, election.ErrDeposed) {
		re.l.Succession.Deposed()
	}
	return err
}

// keepMembers evicts in-sync replicas that are gone (R6, R13). began is when the epoch did.
func (re *reign) keepMembers(began time.Duration) {
	t := time.NewTicker(member.Reconnect / 2)
	defer t.Stop()
	timers := re.l.NewTimers()
	repairer := storeRepairer{in: re.in, l: re.l}
	for {
		select {
		case <-t.C:
		case <-re.l.Roster.Misses:
		case <-re.l.Reign.Done():
			return
		}
		re.l.Roster.WarnIfUnprotected(began)
		if re.l.Outrun() {
			return
		}
		repairer.poll()
		if re.l.Left() <= 0 { // it may be deposed, and the store one from before: it changes nothing
			continue
		}
		for _, gone := range re.l.Roster.Gone(began) {
			if re.in.storeReads.isInGap(re.in.n.clock()) { // checkEpoch must follow the gap
				break
			}
			if err := re.evict(gone); err != nil {
				re.in.log.Warn("can't evict", "member", gone.Member.String(), "error", err)
			}
		}
		for _, m := range re.l.Roster.BackAgain() {
			re.keep(m)
		}
		re.l.Roster.DropSilent()
		if due := re.l.Breaker.Due(); !due.IsNone() {
			re.in.goes(func() { re.l.Breaker.Break(due) })
		}
		if timers.Due() {
			re.in.goes(timers.Fire)
		}
		if overdue := re.l.Overdue(); len(overdue) > 0 {
			re.in.goes(func() {
				for _, s := range overdue {
					re.l.Expire(s)
				}
			})
		}
	}
}

// evict is R13, shrink: etcd first, then the required set; its stream is cut. An unknown outcome
// counts as not done, and is tried again.
func (re *reign) evict(gone member.Leaving) error {
	if err := re.in.checkEpoch(re.l.Reign, uint64(re.l.Epoch)); err != nil {
		return err
	}
	ctx, cancel := re.underAuthority(re.l.Reign)
	defer cancel()
	err := re.in.shrink(ctx, re.l.Epoch, gone.Member)
	if err == nil { // a gap may have begun while the request was in flight
		err = re.in.checkEpoch(re.l.Reign, uint64(re.l.Epoch))
	}
	switch {
	case err == nil:
		re.l.Roster.Evicted(gone)
	case errors.Is(err, election.ErrDeposed):
		re.l.Succession.Deposed()
	}
	return err
}

// shrink takes a member out of in-sync in etcd, in the name of an epoch of this replica.
func (in *incarnation) shrink(ctx context.Context, e orderstate.Epoch, m election.Member) error {
	err := in.n.store.RemoveInSync(ctx, uint64(e), m)
	if election.IsUnknown(err) {
		in.m.Doubt(m)
	}
	return err
}

// keep makes sure that a member is in-sync: once it is written again, no removal from before can
// take place. It has been in the required set all the time, so it holds what it must (R13).
func (re *reign) keep(m election.Member) {
	ctx, cancel := re.underAuthority(re.l.Reign)
	defer cancel()
	err := re.in.n.store.AddInSync(ctx, uint64(re.l.Epoch), m)
	switch {
	case errors.Is(err, election.ErrDeposed):
		re.l.Succession.Deposed()
	case err != nil: // tried again
		re.in.log.Info("can't keep a member in-sync", "member", m.String(), "error", err)
	default:
		re.l.Roster.Kept(m)
	}
}
