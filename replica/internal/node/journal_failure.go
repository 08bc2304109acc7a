package node

import (
	"errors"
	"log/slog"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

const (
	// journalFailureDelay is how long a replica with a failed journal waits before it asks its
	// peers. The cause may affect them too, and a disk journal checks its files only once a second.
	journalFailureDelay = 1250 * time.Millisecond
	// lastCopyInterval is how often it then asks them again.
	lastCopyInterval = 500 * time.Millisecond
)

// outliveJournal ends the incarnation with the journal's error once another replica can serve.
// Until then this replica's memory may hold the last copy of the state.
func (in *incarnation) outliveJournal(cause error) {
	in.journalErr.Store(&cause)
	defer in.end(cause)

	// A joiner has no state that the group depends on.
	if !in.m.Status().Joined {
		return
	}

	in.spawn(func() { // a graceful stop can write nothing more
		select {
		case <-in.n.stopping:
			in.end(cause)
		case <-in.ctx.Done():
		}
	})

	// Stop ordering, but let the clients retry their writes, because a failover is likely.
	in.m.SetJournalFailed(false)

	// A backup can acknowledge nothing now, so calls and joiners must not wait for it. Leaving the
	// primary discards no state, and therefore need not wait for the whole delay.
	if in.pause(lastCopyInterval) != nil {
		return
	}
	in.m.LeavePrimary(cause)

	for wait := journalFailureDelay - lastCopyInterval; in.pause(wait) == nil; wait = lastCopyInterval {
		in.m.LeavePrimary(cause)
		canServe, storeErr := in.canPeerServe()
		if canServe {
			return
		}

		// No failover will follow, so refuse the writes.
		in.m.SetJournalFailed(true)
		in.logLastCopy(cause, storeErr)
	}
}

// logLastCopy tells the operator how to save this replica's state. storeErr is the error of
// canPeerServe, and may be nil.
func (in *incarnation) logLastCopy(cause, storeErr error) {
	attrs := []any{"err", cause}
	remedy := "before you stop this replica, run understudyctl snapshot save --from " + in.n.peerAddr
	if storeErr != nil { // the peers may be healthy, but none can be elected
		attrs = append(attrs, "store_err", storeErr)
		remedy = "repair the election store; " + remedy
	}

	in.log.During(logs.Outage).RateLimited(in.n.clock(), slog.LevelError,
		"journal has failed and no other replica can serve; keeping the state in memory and refusing writes",
		append(attrs, "remedy", remedy)...)
}

// canPeerServe asks the other eligible replicas whether one of them can serve the group. It
// returns false and an error if it cannot read them from the store.
func (in *incarnation) canPeerServe() (bool, error) {
	view, err := in.n.store.ReadOnce(in.ctx)
	if err != nil {
		return false, err
	}
	peers := slices.DeleteFunc(in.others(view.Replicas), func(r election.Replica) bool { return !view.Eligible(r) })
	return in.poll(in.ctx, identityQuery(in.m.Timeouts().Step()), peers...).CanServe(view), nil
}

// hasJournalFailed reports whether outliveJournal has been called.
func (in *incarnation) hasJournalFailed() bool { return in.journalErr.Load() != nil }

// mustKeepMembers reports whether a primary must not evict, because its own journal has failed. It
// orders no writes, and a recovery may need the members' journals. Only a joiner justifies an
// eviction, because it is admitted only once all members have acknowledged the log.
func (in *incarnation) mustKeepMembers() bool {
	view := in.m.View()
	hasFailed := in.hasJournalFailed() || in.m.HasJournalFailed()
	isJoiner := func(r election.Replica) bool { return !view.IsInSync(r.Member) }
	return hasFailed && !slices.ContainsFunc(view.Replicas, isJoiner)
}

var errDiskStalled = errors.New("replica: journal write timed out: the disk is stalled")

// diskWatchdog ends the incarnation if its disk has stalled and another replica can serve. If none
// can, this replica's memory may hold the last copy, and its journal counts as failed until the
// write completes. A primary then admits joiners without waiting for its own disk.
func (in *incarnation) diskWatchdog() {
	for in.awaitNextPeriod(member.PollInterval) == nil {
		if !in.m.CheckDiskStall() {
			continue
		}

		canServe, storeErr := in.canPeerServe()
		switch {
		case canServe:
			in.end(errDiskStalled)
		case in.m.SetDiskHung():
			in.logLastCopy(errDiskStalled, storeErr)
			_ = in.pause(lastCopyInterval) // spare the store; awaitNextPeriod returns the error
		}
	}
}
