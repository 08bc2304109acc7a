package member

import (
	"context"
	"errors"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// awaitLogSpace delays a new entry while the log in memory is full, and returns an error after a
// timeout. The log fills if backups do not acknowledge, and cannot be evicted because etcd is
// unreachable.
//
// user is the memory account of the request's caller, or nil for the primary's own entries. Once
// the log is half full, a user with much of it waits without delaying the others.
func (pr *Primary) awaitLogSpace(ctx context.Context, user *admission.Account) error {
	// mayProceed leaves its last measurements here for the error. own is the user's bytes in the
	// log, or 0 if the whole log is full.
	var used, capacity, own int
	mayProceed := func() bool {
		if pr.isOver() {
			return true
		}

		h := pr.state.History()
		used = h.Logged()
		capacity = pr.m.Memory.LogLimit()
		if pr.state.Last()-h.CompactedTo() >= maxLog || used >= capacity {
			own = 0
			return false
		}

		// The share shrinks with the free space, so that one user cannot fill the log.
		if used < budget.LogLong.Of(capacity) || user == nil {
			return true
		}
		own = user.Log.Bytes()
		return own == 0 || own <= admission.LogShare(capacity-used)
	}
	if mayProceed() {
		return nil
	}

	// If this primary's own disk has stalled, wait long enough for the failover that follows. The
	// client then retries at the successor, rather than fail.
	limit := pr.m.Timeouts().Reconcile()
	if pr.m.writeExceeds(pr.m.runTime(), PollInterval) {
		limit += pr.m.Timeouts().Stall()
	}
	waiting, cancel := withQuotaTimeout(ctx, limit)
	defer cancel()
	err := pr.m.awaitProgress(waiting, mayProceed)

	switch {
	case err == nil && !pr.isOver():
		return nil
	case ctx.Err() == nil && waiting.Err() != nil && own > 0:
		// The wait has timed out before the caller's deadline, and only this user is over its
		// limit.
		return errQuota(
			"log quota exceeded: the caller uses %d bytes and all callers %d of %d; a caller may use "+
				"a quarter of the free space once the log is half full", own, used, capacity,
		)
	case ctx.Err() == nil && waiting.Err() != nil:
		return errLogFull(used, pr.m.Memory)
	default:
		return WaitError(ctx)
	}
}

// checkReplyQuota is called before request m is ordered. Replicas keep each reply for retries until
// the client acknowledges it, so a session may have only so many unacknowledged replies, and its
// account a only so many bytes of them.
//
// Too many replies cause a rejection. If only their size is too large, it returns errReplyQuota,
// and the request waits for the client to acknowledge some.
func (pr *Primary) checkReplyQuota(m orderstate.Message, a *admission.Account) error {
	usage := pr.state.History().Usage(m.Session)

	// A request acknowledges the replies up to its AnsweredUpTo. Exactly at the limit, accept it
	// only if it acknowledges a further reply, which makes room for its own.
	wouldExceed := usage.Outstanding == maxOutstanding && m.AnsweredUpTo <= usage.AnsweredUpTo
	tooMany := usage.Outstanding > maxOutstanding || wouldExceed
	tooLarge := pr.m.Executor.OverQuota(m.Session, a)

	switch {
	case !tooMany && !tooLarge:
		return nil
	case pr.state.Classify(m.MessageID, m.AnsweredUpTo) != orderstate.Fresh:
		return nil // the request is not new, so it adds no reply
	case tooMany:
		return errQuota(
			"reply quota exceeded: the session has %d unacknowledged replies, and the limit is %d",
			usage.Outstanding, maxOutstanding,
		)
	}

	pr.m.Executor.DiscardReplies(m.Session, m.AnsweredUpTo, nil) // free the replies that this request acknowledges
	if pr.m.Executor.OverQuota(m.Session, a) {
		return errReplyQuota
	}
	return nil
}

// errReplyQuota makes a request wait until its client has acknowledged earlier replies.
var errReplyQuota = errors.New("replica: the session has too many unacknowledged replies")
