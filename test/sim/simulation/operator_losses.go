package simulation

import (
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

// An acceptedLoss is a command with which an operator may have made a group hold back its pending
// work: a forced recovery, a Reattach without some replicas, or a promotion.
type acceptedLoss struct {
	span  // of the command
	group string
}

// recordAcceptedLoss records that a command which began at from may have accepted a loss by now.
func (r *run) recordAcceptedLoss(from time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.losses = append(r.losses, acceptedLoss{span{from, r.elapsed()}, r.cluster.Group()})
}

func (r *run) hasAcceptedLoss() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.losses) > 0
}

// recordRecovery records f if its primary has had to mark the pending work.
func (r *run) recordRecovery(f replica.Failover) {
	// The primary clears CallsLost only after it has begun to serve. A store that has lost the
	// election cannot show whether that was set.
	view := r.cluster.View()
	if !view.Group.CallsLost && view.Epoch >= f.Epoch {
		return
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.recoveries = append(r.recoveries, f)
}

// resumedAfter returns when the recovery from a loss began to serve, or the end of the command if
// none has followed. An ordinary takeover, or that of another shard, holds nothing back.
func (r *Record) resumedAfter(loss acceptedLoss) time.Duration {
	var later []time.Duration
	for _, f := range r.Recoveries {
		if at := f.ServingAt.Sub(r.Began); at >= loss.from && f.Group == loss.group {
			later = append(later, at)
		}
	}
	if later == nil {
		return loss.to
	}
	return slices.Min(later)
}

// mayHoldBack reports whether a loss can have held back a call that a handler made at began.
func (r *Record) mayHoldBack(loss acceptedLoss, began time.Duration) bool {
	const timersFire = time.Second // the overdue ones make their calls once the group resumes
	return began <= r.resumedAfter(loss)+timersFire
}
