package simulation

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
)

// One row with a TTL is never renewed, so the time at which it disappears shows its grace periods.

const (
	abandonedParent = "0/abandoned"

	minGracePeriod = 1500 * time.Millisecond
	// outageError is how far the primary's measurement of an outage may be from the checker's.
	outageError = time.Second
)

// abandonRow writes the row. The request's name is the TTL.
func abandonRow(_ any, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	ttl, err := time.ParseDuration(in.GetName())
	if err != nil {
		return nil, err
	}
	sessions.Put(ctx, understudy.Path(in.GetEdition()+"/row"), new(emptypb.Empty), understudy.TTL(ttl))
	return new(emptypb.Empty), nil
}

// A poll is a successful ordered call, which shows that the group could write. The first one has
// written the row, and only the last one can have missed it.
type poll struct {
	span
	isGone bool
}

// watchAbandonedRow writes the row, and polls it until it is gone.
func (w *progress) watchAbandonedRow() {
	if w.config.AbandonedTTL == 0 {
		return
	}
	in := &keyedRequest{Edition: abandonedParent, Name: w.config.AbandonedTTL.String()}
	began := w.r.elapsed()
	if _, err := w.call(w.ctx, 0, "Abandon", in, renewTimeout); err != nil {
		return
	}

	polls := []poll{{span: span{began, w.r.elapsed()}}}
	for !polls[len(polls)-1].isGone && w.sleep(retryInterval) {
		began = w.r.elapsed()
		if rows, err := w.call(w.ctx, 0, "List", in, renewTimeout); err == nil {
			polls = append(polls, poll{span{began, w.r.elapsed()}, rows == ""})
		}
	}
	w.update(func(rec *ProgressRecord) { rec.Polls = polls })
}

// checkAbandonedRow checks that the row has ended neither early nor late.
func (v *verifier) checkAbandonedRow(polls []poll) {
	if len(polls) == 0 || v.mayHaveLostRows() {
		return
	}
	p := v.rec.Plan

	last := polls[len(polls)-1]
	if earliest := p.earliestEnd(polls[0].span); last.isGone && last.to < earliest {
		v.failf("lease: the abandoned row was gone at %v, but must stay until %v", last.to, earliest)
	}

	// A step back slows the group's time. Below Stable, a reply does not show that entries commit.
	if v.hasClockJump() || p.Level != understudy.Stable {
		return
	}
	for i, seen := range polls {
		if latest := p.latestEnd(polls[:i+1]); !seen.isGone && seen.from > latest {
			v.failf("lease: the abandoned row existed at %v, but must be gone by %v", seen.from, latest)
			return
		}
	}
}

// mayForgetOutages reports whether the length of an outage may be unknown to the primary.
func (p Plan) mayForgetOutages() bool { return p.Disks != journal.InMemory || p.Shards != nil }

// earliestEnd returns until when a row that was written during set must stay.
func (p Plan) earliestEnd(set span) time.Duration {
	ttl := p.Progress.AbandonedTTL
	end := set.from + ttl
	if p.Progress.Outage == 0 || set.to > p.Faults[0].At {
		return end
	}

	period := p.Progress.Outage
	if p.mayForgetOutages() {
		period = min(period, ttl)
	}
	return max(end, p.Faults[0].At+p.Progress.Outage+period-outageError/2)
}

// latestEnd returns by when the row must be gone, unless an outage follows the polls.
func (p Plan) latestEnd(polls []poll) time.Duration {
	ttl := p.Progress.AbandonedTTL
	end := polls[0].to + ttl
	for i := 1; i < len(polls); i++ {
		gap := span{polls[i-1].from, polls[i].to}
		if !p.mayHaveOutage(gap) {
			continue
		}
		period := max(gap.to-gap.from, minGracePeriod)
		if p.mayForgetOutages() {
			period = max(period, ttl)
		}
		end = max(end, gap.to+period)
	}
	return end + outageError
}

// mayHaveOutage reports whether an outage may have ended in the gap between two polls. One that
// delays no poll, such as a handover, needs a recent fault or a move.
func (p Plan) mayHaveOutage(gap span) bool {
	if p.Shards != nil || gap.to-gap.from > 2*retryInterval {
		return true
	}
	for _, f := range p.Faults {
		if f.At <= gap.to && gap.from <= min(f.At+f.For, p.HealAt)+reconnectTime {
			return true
		}
	}
	return false
}
