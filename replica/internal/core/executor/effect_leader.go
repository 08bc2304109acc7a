package executor

import (
	"context"
	"errors"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/nested"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// EffectLog stores the results of side effects and other commands in the replicated log. It must
// be safe for concurrent use. Its errors, except ErrPaused and ErrNotDurable, mean that ctx or the
// primary's epoch has ended.
type EffectLog interface {
	// AwaitEffect waits until no failover can lose entry k and results can be ordered.
	AwaitEffect(ctx context.Context, k orderstate.OrderNum) error
	// OrderCommand appends a command to the log, unless ctx is done. It calls apply before it
	// orders any other entry. s is the session of the call that waits for the command, or 0.
	OrderCommand(ctx context.Context, s orderstate.Session, encoded []byte, apply func(orderstate.OrderNum)) error
	// AwaitLogSpace waits until the log is below its memory limit, but only for a limited time: a
	// checkpoint that would free the log may need the waiting turn to end.
	AwaitLogSpace(ctx context.Context)
	// EffectQuota returns the limit in bytes on the side effect results of the open turns.
	EffectQuota() int
	// Now returns the time that a new entry would have, in Unix microseconds.
	Now() int64
	// Group returns the group's ID. It must not block.
	Group() uint64
}

// ErrPaused is returned by EffectLog.OrderCommand during a handover, which may still be aborted,
// and after a stop of the last backup, until another replica starts.
var ErrPaused = errors.New("replica: ordering is paused")

// ErrNotDurable is returned by EffectLog.AwaitEffect if the entry is not durable, and the journal
// has failed or its disk hangs. The handler then receives an error, because a waiting one could
// block the snapshot that rescues the state.
var ErrNotDurable = status.Error(codes.Unavailable,
	"understudy: side effect not performed: the primary's journal has failed")

// effectError returns the handler's error for a side effect whose AwaitEffect has failed with err.
func effectError(err error, info turn.EffectInfo) error {
	// An earlier primary may have performed the effect, so "not performed" could be false.
	if info.Retry && errors.Is(err, ErrNotDurable) {
		return status.Error(codes.Unknown,
			"understudy: a former primary may have performed the side effect, and this one's journal has failed")
	}
	return err
}

// SetEffectLog sets the log for side effect results. It must be called before the first turn.
func (m *Machine) SetEffectLog(log EffectLog) { m.log = log }

func (m *Machine) group() uint64 {
	if m.log == nil {
		return 0
	}
	return m.log.Group()
}

// leader is a period in which this replica performs the group's side effects.
type leader struct {
	ctx        context.Context
	epoch      uint64
	recovering bool // the group is lost, and this replica only completes its turns
	sender     *nested.Sender

	largeResult chan struct{} // a semaphore, held from the check for log space until the result is ordered
}

// Lead makes the machine perform side effects until ctx is done, starting with those of the parked
// turns. The machine must have executed all entries of earlier epochs. Lead does not block.
func (m *Machine) Lead(ctx context.Context, epoch orderstate.Epoch) {
	m.leading.Store(m.leadOnce(ctx, epoch))
	m.Waiters.Gather()
	for _, st := range m.streams.all() { // the former primary may not have ordered a Resume entry
		if st.isRunning() {
			st.runtime.resumeAfter(0)
		}
	}
}

// StartEffects is like Lead, but starts no new turn. Lead may follow with the same arguments.
func (m *Machine) StartEffects(ctx context.Context, epoch orderstate.Epoch) { m.leadOnce(ctx, epoch) }

// leadOnce returns the leader of an epoch. A second one would also deliver the outbox. A leader is
// the state with which a primary performs side effects.
func (m *Machine) leadOnce(ctx context.Context, epoch orderstate.Epoch) *leader {
	m.steps.mu.Lock()
	l := m.steps.leader
	m.steps.mu.Unlock()

	if l == nil || l.epoch != uint64(epoch) {
		l = &leader{ctx: ctx, epoch: uint64(epoch)}
		m.lead(l)
	}
	return l
}

// lead makes l perform the side effects from now on, including those that the parked turns await.
func (m *Machine) lead(l *leader) {
	l.sender = m.newSender(l)
	l.largeResult = make(chan struct{}, 1)

	st := &m.steps
	st.mu.Lock()
	defer st.mu.Unlock()
	st.leader = l
	for _, t := range st.sorted() {
		if t.parking.parked {
			t.startEffects(st.leader)
		}
	}
}

// startEffects starts the side effects for which a turn waits, each in its own goroutine. l is this
// replica's latest tenure as the primary. On a backup it is nil or has ended, and nothing starts.
// The caller must hold stepTable.mu.
func (t *Turn) startEffects(l *leader) {
	if l == nil || l.ctx.Err() != nil {
		return
	}

	for _, p := range t.effects.pending {
		if p.leader == l { // already started in this tenure
			continue
		}

		// first is set until the turn has received a result, and exempts the effect from the quota
		// for results. execution is the ID under which the crash guard blames the turn if the
		// effect kills the process.
		a := attempt{t: t, p: p, leader: l, first: t.effects.resultBytes == 0, execution: t.currentExecution()}

		// Tell the effect whether it may have been performed already. MayHaveRun covers the entries
		// that a forced recovery or a restore has lost. Retry also covers an earlier primary: the
		// turn was replayed from the log, or its entry was first ordered in another epoch.
		a.mayHaveRun = t.mayHaveRunAtPrimary()
		a.info.MayHaveRun = a.mayHaveRun.IncludesCalls()
		a.info.Retry = t.fromLog || uint64(t.entry.First) != l.epoch || a.info.MayHaveRun

		// The effect ends with the tenure, or earlier if the turn calls p.cancel.
		ctx, cancel := context.WithCancel(l.ctx)
		p.leader = l
		p.cancel = cancel
		t.m.workers.Go(func() { a.run(ctx) })
	}
}

// attempt is one primary's execution of a side effect.
type attempt struct {
	t          *Turn
	p          *pendingEffect
	leader     *leader
	info       turn.EffectInfo
	mayHaveRun wire.MayHaveRun
	first      bool   // the turn has no result yet
	execution  string // the turn's execution at the Guard
	quota      int    // see EffectLog.EffectQuota
}

// run performs one side effect of a handler at the primary, and logs its result, from which the
// handler continues on every replica. If ctx ends first, the next primary repeats the effect.
func (a attempt) run(ctx context.Context) {
	m := a.t.m
	p := a.p

	// Wait until the entry that started the effect is stable. Otherwise a failover could lose that
	// entry, although the external action cannot be undone (the output commit rule).
	//
	// Two kinds of effect skip this wait. A speculative one, such as a decision of the state quota,
	// has no external action. A call to another group waits later instead, for the entry that logs
	// its sequence number (its ticket), except in the recovery of a lost group.
	waitsForTicket := p.Call != nil && !a.leader.recovering
	if !p.Speculative && !waitsForTicket {
		if err := m.log.AwaitEffect(ctx, p.step); err != nil {
			// After a failure of the journal, the handler must not wait forever. Any other error
			// means that this attempt or the epoch has ended.
			if errors.Is(err, ErrNotDurable) {
				a.order(ctx, resultToProto(turn.EffectResult{NoEffect: !a.info.Retry, Err: effectError(err, a.info)}))
			}
			return
		}
	}

	// Record that the effect is running. If the crash guard tracks this turn (a.execution), tell it
	// too, so that it blames the turn if the effect kills the process.
	m.steps.mu.Lock()
	a.t.parking.performed = true
	m.steps.mu.Unlock()
	if a.execution != "" {
		m.guard.Resume(a.execution)
	}

	// Unfinished turns keep their results in memory, up to a common quota. An effect with NoQuota
	// brings its own limit.
	a.quota = m.log.EffectQuota()
	if p.NoQuota {
		a.quota = p.MaxBytes
	}

	// If the quota is used up, refuse the effect. A turn's first result is exempt, or one call that
	// fills the quota would fail the side effects of all others. So is a retry: an earlier primary
	// may have performed the effect, so "not performed" could be false.
	mayRefuse := !a.first && !a.info.Retry
	if a.freeQuota() <= 0 && mayRefuse {
		a.order(ctx, resultToProto(turn.EffectResult{NoEffect: true, Err: status.Error(codes.ResourceExhausted,
			"understudy: side effect not performed: the results of this turn exceed the memory quota")}))
		return
	}

	// Log a result even after a panic or Goexit, or the turn would stay parked on every replica.
	returned := false
	defer func() {
		if returned {
			return
		}
		if v := recover(); v != nil {
			_ = m.app.logPanic(v, "in", p.Label)
		}
		a.order(ctx, failedResult(errEffectExited(p.Label)))
	}()

	result := a.perform(ctx)
	returned = true
	if result != nil { // nil leaves the effect to the next primary
		a.order(ctx, result)
	}
}

func errEffectExited(label string) error {
	return status.Errorf(codes.Internal, "understudy: function passed to %s panicked or called runtime.Goexit", label)
}

// freeQuota returns the size limit for the result. The result of a primary-only handler ends its
// turn, so it does not compete with those that parked turns retain.
func (a attempt) freeQuota() int {
	if a.p.Speculative {
		return a.quota
	}
	return a.quota - int(a.t.m.resultBytes.Load())
}

// perform carries out the side effect or the call to another group, and returns the result to log.
// It returns nil if ctx or the primary's epoch has ended, so that the next primary must continue.
func (a attempt) perform(ctx context.Context) *pb.EffectResult {
	a.info.ID = a.t.effectID(a.p) // the idempotency key, which is the same at every primary
	if a.p.Call == nil {          // a side effect; Do is the user's function
		return resultToProto(a.p.Do(ctx, a.info))
	}

	// A call to another group goes through the sender. That first logs the call's sequence number
	// (its ticket) if the callee needs it to recognize a repetition.
	id := nested.CallID{Turn: uint64(a.t.entry.OrderNum), Effect: uint64(a.p.number)}
	a.info.Track = a.t.m.tracker(&a.t.lock) // tells the deadlock detector which keys wait for the call

	// p.step is the entry in which the handler made the call. A failure of the call is a part of
	// res, so err means only that ctx or the epoch has ended.
	res, err := a.leader.sender.Call(ctx, id, a.p.step, a.p.Effect, a.info)
	if err != nil {
		return nil
	}

	// A one-way call is not sent here, and the result holds its row for the outbox. If the handler
	// may have made the call before a loss of data, the row becomes a dead letter, which waits for
	// an operator.
	if res.OneWay {
		res.Message = a.t.m.holdBack(a.mayHaveRun, res.Message)
	}
	return resultToProto(res)
}

// order logs the result of the effect, unless ctx has ended.
func (a attempt) order(ctx context.Context, result *pb.EffectResult) {
	if ctx.Err() != nil {
		return
	}

	result.Turn = uint64(a.t.entry.OrderNum)
	result.EffectIndex = uint64(a.p.number)
	encoded := encodeResult(result, min(a.p.MaxBytes, max(a.freeQuota(), maxSmallResult)), a.p.Effect)

	// The effect has been performed, so keep its result until admitResult accepts it.
	for errors.Is(a.orderEncoded(ctx, encoded), errNoSpace) {
		select {
		case <-time.After(noSpaceInterval):
		case <-ctx.Done():
			return
		}
	}
}

// orderEncoded is like Machine.proposeEncoded, but a large result first waits for space in the log.
func (a attempt) orderEncoded(ctx context.Context, encoded []byte) error {
	m := a.t.m

	// With tables, many turns are open at once, and were admitted for the size of their requests
	// only. Their large results pass one at a time, or all would rely on the same free space.
	if len(encoded) > maxSmallResult && m.HasTables() {
		select {
		case a.leader.largeResult <- struct{}{}:
			defer func() { <-a.leader.largeResult }()
			m.log.AwaitLogSpace(ctx)
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	_, err := m.proposeEncoded(ctx, encoded)
	return err
}

// maxSmallResult is the size up to which a result is exempt from the quota and the log's limit.
const maxSmallResult = 64 << 10

// resuming is the name under which App.Executing reports a step that a result started.
var resuming = "a handler after a side effect"

func failedResult(err error) *pb.EffectResult { return resultToProto(turn.EffectResult{Err: err}) }

func resultToProto(res turn.EffectResult) *pb.EffectResult {
	p := &pb.EffectResult{Message: res.Message, Header: wire.MetadataToProto(res.Header),
		Trailer: wire.MetadataToProto(res.Trailer), NoEffect: res.NoEffect, OneWay: res.OneWay}
	if res.Err != nil {
		var reply replies.Reply
		reply.SetError(res.Err)
		reply.Sanitize("")
		reply.ShortenRequestURLs()
		p.Message = nil
		p.Status, _ = Marshal(reply.Status) // validated by Sanitize
	}
	return p
}

// encodeResult encodes the result of e as a command, or an error in its place if it exceeds
// maxBytes.
func encodeResult(p *pb.EffectResult, maxBytes int, e *turn.Effect) []byte {
	b, err := Marshal(&pb.Command{Kind: &pb.Command_Result{Result: p}})
	switch size := len(p.Message) + len(p.Status); {
	case err != nil:
		err = status.Errorf(codes.Internal, "understudy: marshal side effect response metadata: %v", err)
	case size > maxBytes && hasLeftGroup(e, p):
		// The handler may return this error. Its code alone would tell the caller that a retry is
		// safe, so say otherwise, as replies.TooLarge does.
		err = status.Errorf(codes.ResourceExhausted,
			"understudy: a side effect was executed, but the result of %s has %d bytes (limit %d)",
			e.Label, size, maxBytes)
	case size > maxBytes:
		err = status.Errorf(codes.ResourceExhausted,
			"understudy: the result of %s has %d bytes (limit %d)", e.Label, size, maxBytes)
	default:
		return b
	}

	failed := failedResult(err)
	failed.Turn = p.Turn
	failed.EffectIndex = p.EffectIndex
	b, _ = Marshal(&pb.Command{Kind: &pb.Command_Result{Result: failed}}) // contains no strings
	return b
}

// hasLeftGroup reports whether e, which has returned p, has done anything that no rollback undoes.
func hasLeftGroup(e *turn.Effect, p *pb.EffectResult) bool {
	if e.Speculative {
		return e.HasEffects != nil && e.HasEffects()
	}
	return !p.GetNoEffect() && !p.GetOneWay() // a one-way call only enters the outbox
}

// loggedResult is the result of a side effect, with the encoded command that has it.
type loggedResult struct {
	*pb.EffectResult
	encoded []byte
}

func (r loggedResult) turn() orderstate.OrderNum { return orderstate.OrderNum(r.GetTurn()) }

// value returns the result as the handler receives it.
func (r loggedResult) value() turn.EffectResult {
	res := turn.EffectResult{Message: r.GetMessage(), Header: wire.MetadataFromProto(r.GetHeader()),
		Trailer: wire.MetadataFromProto(r.GetTrailer())}
	if len(r.GetStatus()) > 0 {
		st := new(spb.Status)
		res.Err = proto.Unmarshal(r.GetStatus(), st)
		if res.Err == nil {
			res.Err = status.ErrorProto(st)
		}
	}
	return res
}
