package executor

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/quota"
)

// This file applies the state quota to the buffered writes of unary, primary-only and streaming
// handlers. A handler's writes are admitted before its first side effect, and when it commits.
//
// A view is a computed index: a function of the user's derives its entries from the rows. Releases
// may differ in that function, so replicas agree only on an upper bound of what it adds
// (MaxComputedGrowth), and not on the exact bytes (ComputedGrowth).
//
// The allowance is the growth that a turn's entry permits without asking the primary. The reserve
// is space above the quota, and a call's quota.Class sets how much of it the call may use. A
// higher class may use more. Turn.flags returns what the primary has recorded in the turn's entry:
// the allowance, and the flags Exceeded and StopEffects. Turn.grant reserves space if there is any.

// A quotaError refuses a call that has had no side effect. Every replica must produce the same
// reply, so it mentions neither sizes nor what this release declares.
type quotaError struct{ method string }

func (e quotaError) Error() string { return e.GRPCStatus().Err().Error() }

// GRPCStatus returns the status that the caller receives.
func (e quotaError) GRPCStatus() *status.Status {
	return status.Newf(codes.ResourceExhausted, "understudy: state quota exceeded: %s could grow the state; "+
		"delete rows, or raise the quota with more memory or replica.WithStateQuota; the option "+
		"understudy.v1.reserve (replica.WithReserve) helps only a method that claims or finishes work, and not "+
		"an outbox whose deliveries add more calls than they free", e.method)
}

// discardAfterEffect fails the transaction of a call that lacks space after a side effect. The
// caller receives Unknown if a retry could repeat the side effect.
func (t *Turn) discardAfterEffect(tx *tables.Tx) {
	// The caller may have timed out while the call waited for space. This warning is then the only
	// trace of a side effect without its writes, so it is not rate limited.
	t.m.app.log.Warn("state quota discarded the writes of a call after its side effect",
		"method", t.method.Name, "order_num", uint64(t.entry.OrderNum))

	tx.Fail(status.Errorf(codes.Unavailable, "understudy: state quota exceeded after a side effect: "+
		"the writes of %s were discarded; delete rows, or give the replicas more memory", t.method.Name))
}

// needsSpace reports whether the writes of tx need the primary's permission under the state quota,
// and returns the request for it. They do if they may grow the state by more than allowance bytes.
// tx is nil without tables, and late is set if the call may have had a side effect.
//
// Replicas agree on whether the writes need permission, but not on the request. Its growth includes
// what this replica's views add, and its class follows this release's declarations.
func (t *Turn) needsSpace(tx *tables.Tx, allowance int, late bool) (r quota.Request, needed bool) {
	// Try the cheap upper bound before the exact growth. A failed transaction commits nothing.
	indexes := t.indexLayouts()
	if tx == nil || tx.MaxGrowth(indexes) <= allowance || tx.Err() != nil {
		return r, false
	}
	growth := tx.Growth(indexes)
	if growth+tx.MaxComputedGrowth(indexes) <= allowance {
		return r, false
	}
	r = quota.Request{Class: t.class(), Growth: growth + tx.ComputedGrowth()}

	// A side effect cannot be undone, so the writes that follow it may use the reserve. Remember
	// that the method writes late, so that the primary can refuse later calls before their side
	// effects. Neither applies if the turn holds the space already.
	if late && int64(r.Growth) > t.growth.space.reserved.Load() {
		t.method.growth.ObserveLate()
		r.Class = max(r.Class, quota.Accepted) // the lowest class for work that has begun
	}

	// A call from the group's own outbox frees its row there once it succeeds. Favor it if it adds
	// no more than that. If it were refused, an outbox that has filled the state could never drain.
	if t.origin == FromOwnOutbox && r.Growth <= tables.OutboxFootprint(len(t.body.Payload)) {
		r.Class = quota.OwnOutbox // the highest class
	}
	return r, true
}

// indexLayouts returns the indexes with which the turn's writes are measured.
//
// If only this replica runs the handler, it can use those that its release declares. That is so for
// a primary-only handler, and for an ordinary one, which the primary runs before it orders the call
// (HasRun). If all replicas run it, they must measure alike, and so use those of the replicated
// schema (t.growth.indexes). The test is HasRun and not Method.Ordinary, because a method that is
// ordinary in this release still runs on every replica if another release has logged its request.
func (t *Turn) indexLayouts() []*pb.IndexLayout {
	if t.HasRun() || t.method.PrimaryOnly {
		return t.m.app.Release().GetIndexLayouts()
	}
	return t.growth.indexes
}

// allowsEffect reports whether a handler with the writes of tx, which may be nil, may start its
// first side effect.
//
// The primary sets StopEffects if later writes may not fit. A handler that has shrunk the state so
// far is exempt, and one whose transaction has failed keeps that error.
func (t *Turn) allowsEffect(tx *tables.Tx) bool {
	return t.flags()&quota.StopEffects == 0 || tx == nil || tx.Err() != nil || tx.Growth(t.indexLayouts()) < 0
}

// admitEffect fails the transaction of a unary handler if e would be its first side effect, and the
// quota refuses the call. Until then a refusal is harmless, because a rollback undoes the whole
// call.
//
// e.Call is set if e is a call to another group, and t.growth.effects counts the side effects so
// far. A one-way call only adds a row to the outbox and does not count, so each of a series is
// checked as the first. A request for space parks the turn, so calls to other groups make no
// further request once the turn has been granted one.
func (t *Turn) admitEffect(ctx context.Context, e *turn.Effect) {
	switch {
	case t.growth.effects > 0: // it is too late for a harmless refusal
	case !t.allowsEffect(t.env.Tx):
		t.refuse()
	case e.Call == nil || !t.growth.hasGrant: // a series of one-way calls needs no request for each
		t.admitWrites(ctx)
	}
}

// admitWrites fails the transaction of a unary handler unless the state has space for its writes.
//
// The turn may add the bytes that its entry allows, or that it was granted earlier. For more, it
// requests space under the state quota, and waits until the primary has logged its decision.
func (t *Turn) admitWrites(ctx context.Context) {
	late := t.growth.effects > 0
	r, needed := t.needsSpace(t.env.Tx, max(t.flags().Allowance(), t.growth.granted), late)
	if !needed {
		return
	}

	// With the flag Exceeded, the primary has refused any growth in advance. That does not apply
	// after a side effect, when the call may use the reserve. Nor does it if the writes change a
	// view, because only the primary can then say whether they grow the state.
	changesView := t.env.Tx.MaxComputedGrowth(t.growth.indexes) > 0
	mayRequest := late || changesView || t.flags()&quota.Exceeded == 0

	// A grant covers the views only as they are now, because a later Put of the same row may add
	// more. Measure the rest before the request, during which the handler's coroutines may write.
	withoutViews := t.env.Tx.Growth(t.growth.indexes)
	if !mayRequest || !t.requestSpace(ctx, r, late) {
		t.refuse()
		return
	}

	t.growth.granted = withoutViews
	t.growth.hasGrant = true

	// The primary has reserved the space with its grant. Let the backups count it too.
	t.growth.space.reserve(r.Growth) // a backup may take over before the turn ends
}

// errNotGranted is the logged refusal of a request for space. Its code is for IsRefusal.
var errNotGranted = status.Error(codes.ResourceExhausted, "")

// maxDecision is the size of an encoded errNotGranted.
const maxDecision = 2

// requestSpace parks the turn until the primary has logged its decision on r.
func (t *Turn) requestSpace(ctx context.Context, r quota.Request, late bool) (granted bool) {
	// Replicas measure different sizes, so only the primary decides, as if in a side effect. A
	// result with any message is a grant.
	decide := func(ctx context.Context, _ turn.EffectInfo) turn.EffectResult {
		var ok bool
		if late {
			ok = t.awaitGrant(ctx, r)
		} else {
			ok = t.grant(r)
		}

		if ok {
			return turn.EffectResult{Message: []byte{1}}
		}
		return turn.EffectResult{Err: errNotGranted}
	}

	p, err := t.newEffect(&t.env, &turn.Effect{Label: "space in the state", MaxBytes: maxDecision,
		Speculative: true, NoQuota: true, Do: decide})
	if err != nil {
		return false
	}

	t.growth.requesting.Add(1)
	defer t.growth.requesting.Add(-1)
	return t.awaitResult(ctx, p) && len(p.result.GetMessage()) > 0
}

// refuse fails the transaction of a unary handler. The cause is the state quota. A plain refusal
// promises that the call had no effect, so it is possible only before the first side effect.
func (t *Turn) refuse() {
	if t.growth.effects > 0 {
		t.discardAfterEffect(t.env.Tx)
		return
	}
	t.growth.refused = true
	t.env.Tx.Fail(quotaError{t.method.Name})
}

// admitEffect applies the state quota before a side effect of a primary-only handler. A refusal
// promises that nothing was executed, so it is possible only before the first effect, and not in a
// second run after a failover (Retry). Once a call is refused, all its effects fail.
func (r *primaryRun) admitEffect() error {
	r.mu.Lock()
	defer r.mu.Unlock()

	isFirstEffect := !r.hasEffects && !r.info.Retry
	if isFirstEffect {
		fitsQuota := r.t.allowsEffect(r.env.Tx) && r.t.hasSpace(r.env.Tx, r.t.flags())
		if !fitsQuota {
			r.refuse()
		}
	}
	if r.refused {
		return quotaError{r.t.method.Name}
	}
	r.hasEffects = true
	return nil
}

// hasSpace reports whether the writes of an ordinary or primary-only run without side effects are
// admitted. Only the result is replicated, so the decision needs no entry. Writes within the
// allowance of f need no permission. Larger ones need a grant of space, which a turn that began
// above the quota (Exceeded) does not get.
func (t *Turn) hasSpace(tx *tables.Tx, f quota.Flags) bool {
	request, needed := t.needsSpace(tx, f.Allowance(), false)
	if !needed || request.Growth <= f.Allowance() { // views may add less than their bound
		return true
	}
	return f&quota.Exceeded == 0 && t.grant(request)
}

// admitWrites applies the state quota after a primary-only handler, which backups do not run, has
// returned. It fails the handler's transaction unless the state has space for its writes.
func (r *primaryRun) admitWrites(ctx context.Context) {
	if r.reply.Status != nil { // a failed handler commits nothing
		return
	}

	// A refusal promises that nothing was executed. It is too late for that after a side effect,
	// and in a second run after a failover (Retry), because the first may have had one.
	r.mu.Lock()
	hasEffects := r.hasEffects
	late := hasEffects || r.info.Retry
	if !late && !r.t.hasSpace(r.env.Tx, r.t.flags()) {
		r.refuse()
	}
	r.mu.Unlock()
	if !late {
		return
	}

	// Late writes may use the reserve. Those within the entry's allowance need no grant of space.
	t := r.t
	request, needed := t.needsSpace(r.env.Tx, t.flags().Allowance(), true)
	if !needed || t.grant(request) {
		return
	}

	// The reserve is full too. A run that is known to have had a side effect waits for space, so
	// that the effect is not left without its writes. If it is not, or the wait fails, drop the
	// writes.
	// After a failover every open call has a second run. Those without a side effect do not wait,
	// because they would hold their writes in memory for as long as the state is full.
	if !hasEffects || !t.awaitGrant(ctx, request) {
		t.discardAfterEffect(r.env.Tx)
	}
}

// refuse requires r.mu.
func (r *primaryRun) refuse() {
	r.refused = true
	r.env.Tx.Fail(quotaError{r.t.method.Name})
}

// reportGrowth copies what a finished run knows to its turn.
func (r *primaryRun) reportGrowth(g *turnGrowth) {
	r.mu.Lock()
	defer r.mu.Unlock()
	g.refused = r.refused
}

// admitWrites drops a streaming handler's buffered writes and aborts the call, if the quota refuses
// them. The transaction stays usable, so that the handler can clean up.
func (st *Stream) admitWrites() {
	// t is the turn of the log entry that is running the handler. st.turn is the handler's own
	// environment, which lasts for the whole stream.
	t := st.runtime.current
	f := t.flags()
	tx := st.turn.Tx

	// A stream cannot wait for more than the allowance of the turn's entry, so all commits of the
	// turn (growth.streamed) must fit. Count a cheap upper bound in place of the exact growth, but
	// only in the first part of the allowance, so that the overestimate cannot use all of it.
	bound := tx.MaxGrowth(t.growth.indexes)
	if bound == 0 || t.growth.streamed+bound <= f.Allowance()/format.UnmeasuredDivisor {
		t.growth.streamed += bound // far from the limit, the exact growth is not worth measuring
		return
	}
	if tx.Err() != nil { // commit drops the writes, and aborts the call with that error
		return
	}

	// A stream cannot ask the primary what the views add either, so it must assume the most.
	growth := tx.Growth(t.growth.indexes) + tx.MaxComputedGrowth(t.growth.indexes)
	if growth <= 0 || t.growth.streamed+growth <= f.Allowance() {
		t.growth.streamed += growth
		return
	}

	t.growth.refused = true // the primary reports the refusal when the turn ends
	st.refused = true       // later sends fail, or they could announce the dropped writes
	st.rollback()
	st.abort(quotaError{st.Method.Name})
}
