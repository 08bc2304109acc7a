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
type primaryLoop struct {
	in      *incarnation
	primary *member.Primary
}

// lead runs the epoch: it opens the gate when R12.4 allows, and ends with the reign: with
// member.ErrHandedOver if this incarnation goes on.
func (p *primaryLoop) run(began time.Duration, report Failover) error {
	p.in.storeReads.reset(p.in.n.clock())
	p.in.spawn(p.leaseLoop)
	p.in.spawn(p.nullMessageLoop)
	p.in.spawn(func() { p.in.machine.AnnouncePrimary(p.primary.Ctx) })
	p.in.spawn(func() { p.maintenanceLoop(began) })
	first, before, err := p.startServing()
	if err != nil {
		return err
	}
	if report.Epoch != 0 {
		report.FirstOrderNum, report.ServingAt = uint64(first), time.Now()
		report.Replayed, report.Restore, report.Replay = before.Turns, before.Restore, before.Replay
		p.in.log.Info("took over", "from", report.From, "epoch", report.Epoch, "firstOrderNum", report.FirstOrderNum,
			"election", report.ElectedAt.Sub(report.SuspectedAt), "takeover", report.ServingAt.Sub(report.ElectedAt),
			"replayed", before.Turns, "restore", before.Restore, "replay", before.Replay)
		p.in.n.failover.Store(&report)
		if f := p.in.n.config.OnFailover; f != nil {
			go func() { // which doesn't outlive the incarnation, unless f does
				_ = p.in.n.app.RunIsolated(p.in.ctx, "OnFailover", func() error { f(report); return nil })
			}()
		}
	}
	<-p.primary.Ctx.Done()
	return context.Cause(p.primary.Ctx)
}

// pusher sends null messages (FIG. 7, R4): when one is due, and when the oldest entry that none has
// carried is an idle interval old. What it passes on waits for more (R17).
func (p *primaryLoop) nullMessageLoop() {
	linger := time.NewTimer(relayDelay)
	defer linger.Stop()
	t := time.NewTicker(idleInterval / 2)
	defer t.Stop()
	for {
		select {
		case <-p.primary.NullDue():
			runtime.Gosched() // whoever can order something does it first: one message takes it all
			linger.Stop()
			p.primary.SendNull()
		case <-p.primary.Tracker.RelayDue:
			linger.Reset(relayDelay)
		case <-linger.C:
			p.primary.SendNull()
		case <-t.C:
			p.primary.SendNullIfIdle()
		case <-p.primary.Ctx.Done():
			return
		}
	}
}

// grow writes a joiner to in-sync when it holds what was ordered by the time it was counted (R13).
func (p *primaryLoop) admitJoiner(f *member.BackupStream) {
	if !f.AwaitCaughtUp(p.primary.Ctx) {
		return
	}
	var unknown error
	for {
		err := p.addInSync(f.Member)
		if election.IsUnknown(err) {
			unknown = err
		}
		if err != nil && unknown != nil { // an earlier try may have done it
			err = unknown
		}
		if f.FinishAdd(err) {
			return
		}
		select {
		case <-time.After(member.ReconnectTimeout):
		case <-p.primary.Ctx.Done():
			return
		}
	}
}

func (p *primaryLoop) addInSync(m election.Member) error {
	ctx, cancel := p.withLease(p.primary.Ctx)
	defer cancel()
	err := p.in.n.store.AddInSync(ctx, uint64(p.primary.Epoch), m)
	if errors.Is(err, election.ErrDeposed) {
		p.primary.Handover.StepDown()
	}
	return err
}

// keepMembers evicts in-sync replicas that are gone (R6, R13). began is when the epoch did.
func (p *primaryLoop) maintenanceLoop(began time.Duration) {
	t := time.NewTicker(member.ReconnectTimeout / 2)
	defer t.Stop()
	timers := p.primary.NewTimers()
	repairer := storeRepairer{in: p.in, primary: p.primary}
	for {
		select {
		case <-t.C:
		case <-p.primary.Tracker.Departures:
		case <-p.primary.Ctx.Done():
			return
		}
		p.primary.Tracker.WarnIfUnprotected(began)
		if p.primary.StepDownIfStalled() {
			return
		}
		repairer.poll()
		if p.primary.LeaseRemaining() <= 0 { // it may be deposed, and the store one from before: it changes nothing
			continue
		}
		for _, gone := range p.primary.Tracker.CheckMembers(began) {
			if p.in.storeReads.isInGap(p.in.n.clock()) { // checkEpoch must follow the gap
				break
			}
			if err := p.evict(gone); err != nil {
				p.in.log.Warn("can't evict", "member", gone.Member.String(), "error", err)
			}
		}
		for _, m := range p.primary.Tracker.UnresolvedEvictions() {
			p.reaffirmInSync(m)
		}
		p.primary.Tracker.DropFailedJoiners()
		if due := p.primary.Reaper.Due(); !due.IsEmpty() {
			p.in.spawn(func() { p.primary.Reaper.Abort(due) })
		}
		if timers.Due() {
			p.in.spawn(timers.Fire)
		}
		if overdue := p.primary.TakeExpiredSessions(); len(overdue) > 0 {
			p.in.spawn(func() {
				for _, s := range overdue {
					p.primary.Expire(s)
				}
			})
		}
	}
}

// evict is R13, shrink: etcd first, then the required set; its stream is cut. An unknown outcome
// counts as not done, and is tried again.
func (p *primaryLoop) evict(gone member.FailedMember) error {
	if err := p.in.checkEpoch(p.primary.Ctx, uint64(p.primary.Epoch)); err != nil {
		return err
	}
	ctx, cancel := p.withLease(p.primary.Ctx)
	defer cancel()
	err := p.in.removeInSync(ctx, p.primary.Epoch, gone.Member)
	if err == nil { // a gap may have begun while the request was in flight
		err = p.in.checkEpoch(p.primary.Ctx, uint64(p.primary.Epoch))
	}
	switch {
	case err == nil:
		p.primary.Tracker.FinishEviction(gone)
	case errors.Is(err, election.ErrDeposed):
		p.primary.Handover.StepDown()
	}
	return err
}

// shrink takes a member out of in-sync in etcd, in the name of an epoch of this replica.
func (in *incarnation) removeInSync(ctx context.Context, e orderstate.Epoch, m election.Member) error {
	err := in.n.store.RemoveInSync(ctx, uint64(e), m)
	if election.IsUnknown(err) {
		in.m.MarkEvictionUnknown(m)
	}
	return err
}

// keep makes sure that a member is in-sync: once it is written again, no removal from before can
// take place. It has been in the required set all the time, so it holds what it must (R13).
func (p *primaryLoop) reaffirmInSync(m election.Member) {
	ctx, cancel := p.withLease(p.primary.Ctx)
	defer cancel()
	err := p.in.n.store.AddInSync(ctx, uint64(p.primary.Epoch), m)
	switch {
	case errors.Is(err, election.ErrDeposed):
		p.primary.Handover.StepDown()
	case err != nil: // tried again
		p.in.log.Info("can't keep a member in-sync", "member", m.String(), "error", err)
	default:
		p.primary.Tracker.CancelEviction(m)
	}
}
