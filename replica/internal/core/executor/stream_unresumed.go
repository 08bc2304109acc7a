package executor

import (
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// A stream is unresumed if a replica has restored it without its handler, because that did not
// return to its point in the checkpoint. It stays open and discards its inputs until an entry of
// the log aborts it (the unresumed stream rule).
//
// What follows from a handler that fails to resume depends on the replica:
//
//   - A joiner refuses the checkpoint, and names the stream in its next request, so that the
//     primary aborts it first. After three failed attempts, all streams of the method count as
//     non-resumable.
//   - Any other replica may hold the last copy. It restores the checkpoint again without that
//     handler, which may have changed the state. The stream is then unresumed.
//   - Each checksum records whether a streaming handler may have written in its step. If the
//     missing handler may have run in a step with that mark or without a checksum, the replica is
//     quarantined, unless it has tables and the same checksum.
//   - A primary aborts its unresumed streams as soon as it serves, and sends no digests before
//     that. A backup that has had an unresumed stream, or executes such an abort, replaces its
//     state with the primary's.
//
// The deferred cleanup of an unresumed stream's handler runs only with tables, if the handler has
// decoded its StreamState, and if the log shows that the stream has sent and written nothing since
// the checkpoint.

var errUnresumed = status.Error(codes.Aborted, "understudy: stream aborted: a replica could not resume "+
	"its handler from understudy.StreamState; retry the call")

// ResumeFailure describes a stream whose handler did not resume from a checkpoint.
type ResumeFailure struct {
	ID     orderstate.MessageID
	Method string

	openedAt     orderstate.OrderNum
	key          string
	cause        error
	hasState     bool // the handler has decoded its StreamState
	hadCondition bool // the handler was in Wait at the checkpoint
}

// String names the stream by its understudy.StreamID, and gives the cause.
func (f ResumeFailure) String() string {
	key := ""
	if f.key != "" {
		key = fmt.Sprintf(" (key %q)", keytext.Show(f.key))
	}
	return fmt.Sprintf("stream %d%s of %s cannot resume: %v", f.openedAt, key, f.Method, f.cause)
}

// ResumeError is the error of a Restore in which only streaming handlers have failed. They may have
// changed the service's state, so the caller must restore again: a later checkpoint, or the result
// of SavedState.WithoutHandlers.
type ResumeError struct {
	Failures []ResumeFailure // not empty
}

func (e *ResumeError) Error() string {
	return fmt.Sprintf("replica: %v; keep understudy.StreamState up to date, and use it to return to the same point",
		e.Failures[0])
}

// firstCauses omits the failures that the others may have caused. A handler that resumes wrongly
// can change the state, and thereby end the Wait of a correct one, whose later writes a recovery
// would then lose. The next restore shows whether an omitted handler fails on its own. hadCondition
// marks a handler that was in Wait at the checkpoint.
func firstCauses(failures []ResumeFailure) []ResumeFailure {
	independent := slices.DeleteFunc(slices.Clone(failures), func(f ResumeFailure) bool { return f.hadCondition })
	if len(independent) == 0 {
		return failures
	}
	return independent
}

// WithoutHandlers returns a copy of s whose Restore also leaves the streams of e unresumed.
func (s SavedState) WithoutHandlers(e *ResumeError) SavedState {
	all := map[orderstate.MessageID]ResumeFailure{}
	maps.Copy(all, s.unresumed)
	for _, f := range e.Failures {
		all[f.ID] = f
	}
	s.unresumed = all
	return s
}

// unresumed is what a replica knows about the missing handler of a stream. It is guarded by the
// turn.
type unresumed struct {
	ResumeFailure
	mayWait    bool  // the handler may be in Wait, and thus run in any turn of its runtime
	isOutdated bool  // the handler may have produced output since the checkpoint, or returned
	abortErr   error // set by restartForCleanup
}

// markUnresumed makes a stream that was decoded from a checkpoint an unresumed one.
func (st *Stream) markUnresumed(f ResumeFailure) {
	st.unresumed = &unresumed{ResumeFailure: f, mayWait: f.hadCondition}
	st.out.lacksOutputs = true
	st.runtime.handlers[st] = struct{}{}
	st.runtime.unresumed = append(st.runtime.unresumed, st)
}

// restartForCleanup runs the handler of an unresumed stream until it blocks, so that the abort that
// follows runs its deferred functions. Its writes until then are dropped, which is not possible
// without tables.
func (st *Stream) restartForCleanup(cause error) {
	// A cleanup with a missing or outdated StreamState could change the wrong rows.
	u := st.unresumed
	if u == nil || !u.hasState || u.isOutdated {
		return
	}

	u.abortErr = cause
	st.resume.active = true
	handler{st}.start()
	st.runtime.runHandlers()
	st.resume.active = false
}

// IsUnresumed reports whether st is an open stream without a handler. st may be nil.
func (st *Stream) IsUnresumed() bool { return st.isRunning() && st.unresumed != nil }

// UnresumedStreams returns the unresumed streams that are still open, in opening order. A stream is
// unresumed if it was restored from a checkpoint without its handler.
func (m *Machine) UnresumedStreams() (ids []orderstate.MessageID) {
	for _, st := range m.streams.all() {
		if st.IsUnresumed() {
			ids = append(ids, st.ID)
		}
	}
	return ids
}

// StreamsMayDiffer reports whether this replica's streams and digests may differ from those of its
// peers, because it or a primary has had an unresumed stream since the last Restore.
func (m *Machine) StreamsMayDiffer() bool { return m.streamsMayDiffer.Load() }

// AcceptStreams clears StreamsMayDiffer at a primary that has aborted its unresumed streams.
func (m *Machine) AcceptStreams() { m.streamsMayDiffer.Store(false) }

// abortsLostHandler reports whether the turn aborts a stream that was unresumed at the primary.
func (t *Turn) abortsLostHandler() bool {
	return t.entry.Kind == orderstate.Abort && t.entry.Digest == uint64(orderstate.HandlerLost)
}

// findUnresumed is called before a turn runs. A stream is unresumed if this replica has restored it
// from a checkpoint, but could not restart its handler. The primary may still have that handler,
// and then produces output that this replica does not.
//
// findUnresumed returns the unresumed streams whose handlers the primary may have run in t, so that
// a mismatch can be attributed to them.
func (t *Turn) findUnresumed() (found []*unresumed) {
	// A turn can run only the handlers of one runtime, which has the streams of one key.
	var candidates []*Stream
	switch {
	case !t.fromLog || t.abortsLostHandler():
		// This replica has ordered the entry itself, or the entry shows that the primary lacked the
		// handler too. The outputs cannot differ for this reason.
	case t.stream != nil: // the entry addresses a stream
		candidates = t.stream.runtime.unresumed
	case t.locksState():
		// Without tables, all streams share a runtime, and any turn can end a Wait.
		candidates = t.m.streams.unresumed
	}

	for _, st := range candidates {
		// A handler in Recv or Send runs only for an entry of its own stream, or when its session
		// expires. After that it may be in Wait, from which any turn of the runtime can wake it.
		expires := t.entry.Kind == orderstate.Expire && t.entry.Session == st.ID.Session
		if st == t.stream || expires {
			st.unresumed.mayWait = true
		}
		if st.unresumed.mayWait && st.isRunning() {
			found = append(found, st.unresumed)
		}
	}
	return found
}

// noteUnresumed amends r, the result of replaying an entry, before it is compared with the
// primary's. A stream is unresumed at a replica that has restored it from a checkpoint, but could
// not restart its handler. If the entry may have run a handler that only one of the two replicas
// has, r.Unresumed names that stream as the possible cause of a mismatch.
func (t *Turn) noteUnresumed(r *verify.Result) {
	// First, the handlers that this replica lacks, and that the primary may have run in this turn.
	for _, u := range t.unresumed {
		// If the primary's output differs, its handler may have advanced beyond the checkpoint. The
		// saved state is then outdated, and must not be used to run the handler's cleanup.
		u.isOutdated = u.isOutdated || r.Checksum != t.m.Checksums.Get(r.OrderNum)

		// r can name only one stream. Prefer the one that the entry addresses.
		isAddressed := t.stream != nil && t.stream.unresumed == u
		if r.Unresumed == "" || isAddressed {
			r.Unresumed = u.String()
		}
	}

	// Second, a handler that the primary lacked, and whose stream it aborts with this entry.
	if !t.abortsLostHandler() {
		return
	}

	t.m.streamsMayDiffer.Store(true)
	st := t.stream
	if st == nil {
		// Here the handler has returned earlier, so the abort does nothing. At the primary it
		// produces the stream's final status. That difference is expected, so adopt the primary's
		// checksum.
		r.Checksum = t.m.Checksums.Get(r.OrderNum)
	} else if st.unresumed == nil {
		// The handler is running here, so its cleanup may differ from the primary's.
		r.Unresumed = fmt.Sprintf("stream %d of %s cannot resume at the primary", st.openedAt, st.Method.Name)
	}
}
