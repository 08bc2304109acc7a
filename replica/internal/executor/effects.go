package executor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// EffectLog stores the results of side effects in the replicated log. Its errors are gRPC statuses,
// and mean that the incarnation or ctx has ended.
type EffectLog interface {
	// AwaitEffect waits for the next log entry and appends it to turns. If this replica is the
	// primary, has no further entries, and all earlier ones are stable, it returns turns unchanged.
	// The caller must then perform the effect itself.
	AwaitEffect(ctx context.Context, turns []Entry, replaying bool) ([]Entry, error)
	// OrderEffect appends a result to the log, after AwaitEffect has returned no new entry.
	OrderEffect(result []byte) (Entry, error)
	// AbandonEffect reports that the handler continues without a result. Its output will differ
	// from that of other replicas and must not be sent.
	AbandonEffect()
	// EffectQuota returns the limit in bytes on the side effect results of one turn.
	EffectQuota() int
	// Group returns the group's ID.
	Group() uint64
	// EpochContext returns the primary's context and epoch, for an effect performed locally.
	EpochContext() (ctx context.Context, epoch uint64)
}

// effectRunner implements the ordered effect result rule: the primary performs a side effect and
// logs the result, and backups read the result from the log. It is guarded by the turn.
type effectRunner struct {
	app         *App
	digests     *Digests
	scheduler   *scheduler
	log         EffectLog           // if nil, only results in the replayed batch are available
	replay      *replayState        // nil while the primary executes a new entry
	last        orderstate.OrderNum // the newest result that a handler has consumed
	resultBytes int                 // total size of the current turn's results
	waited      time.Duration       // time blocked on results since the last excludeWait

	pending    []*pendingEffect                 // effects awaiting a result, in start order
	done       chan *pendingEffect              // delivers the results of effects performed locally
	spawned    []*coroutine                     // started by the current unary handler
	sessions   map[string]turn.Session          // this group's client sessions with other groups
	announcers map[string]func(turn.EffectInfo) // by session used here: notifies the called group of a new primary
	timers     timers
	busy       map[string]bool // sessions with a call in progress

	failed      error // set if a spawned coroutine panicked
	checksums   ChecksumLog
	interrupted bool // the incarnation ended while a turn waited for an effect result
}

func newEffectRunner(app *App, d *Digests, timers *budget.Account) *effectRunner {
	er := &effectRunner{app: app, digests: d, done: make(chan *pendingEffect), sessions: map[string]turn.Session{},
		announcers: map[string]func(turn.EffectInfo){}, busy: map[string]bool{}}
	er.timers.app, er.timers.memory = app, timers
	er.timers.restore(nil)
	return er
}

// pendingEffect is a side effect whose result the handler has not received yet.
type pendingEffect struct {
	*turn.Effect
	info    turn.EffectInfo
	number  int        // 1-based index within the turn
	waiter  *coroutine // nil if a unary handler itself is waiting
	started bool       // this replica is performing the effect
	done    bool
	result  turn.EffectResult
	opened  turn.Session
	err     error
}

// replayState tracks the progress of Replay through a batch. It is guarded by the turn.
type replayState struct {
	turns    *[]Entry
	n        int // number of entries started
	current  int // index of the running entry, which is never an effect result
	reported int // number of entries passed to onDone
	onDone   func([]Entry)
}

// reportDone passes the unreported entries before index upTo to onDone.
func (r *replayState) reportDone(upTo int) {
	if done := (*r.turns)[r.reported:upTo]; len(done) > 0 {
		r.reported = upTo
		r.onDone(done)
	}
}

// consumeResult assigns the batch's next unused side effect result to the running entry. e is nil
// if there is none; ok is false if a request or a session opening comes first. Other entries are
// skipped, because a batch of stream aborts is logged before any of its effect results.
func (r *replayState) consumeResult() (e *Entry, ok bool) {
	for i := r.n; i < len(*r.turns); i++ {
		switch e := &(*r.turns)[i]; {
		case e.Kind == orderstate.Request, e.Kind == orderstate.Open:
			return nil, false
		case e.Kind == orderstate.EffectResult && !e.consumed:
			e.consumed = true
			current := &(*r.turns)[r.current]
			current.results = append(current.results, *e)
			return e, true
		}
	}
	return nil, true
}

var errIncarnationEnded = status.Error(codes.Canceled, "understudy: replica is no longer a member of the group")

// Perform implements turn.Effects. Opening a session with another group is a separate logged
// effect, so that any later primary knows the session before a call uses it (the group session
// rule). A session carries one call at a time.
func (er *effectRunner) Perform(ctx context.Context, t *turn.Turn, a *turn.Effect) (res turn.EffectResult, err error) {
	if a.Target == "" {
		res, _, err = er.perform(ctx, t, a, turn.EffectInfo{})
		return res, err
	}
	name := a.Target
	if er.app.sessionsPerEpoch {
		name = er.epochSessionName(a.Target, t.Epoch())
	}
	key := name
	for n := 1; er.busy[key]; n++ {
		if key = fmt.Sprintf("%s#%d", name, n); n == maxConcurrentCalls {
			return res, status.Errorf(codes.ResourceExhausted,
				"understudy: %s: too many concurrent calls to %s (limit %d)", t.Method(), a.Target, n)
		}
	}
	er.busy[key], er.announcers[key] = true, a.Announce
	defer delete(er.busy, key)
	for range maxSessionAttempts {
		session, ok := er.sessions[key]
		if !ok {
			open := *a
			open.Do = nil
			if res, session, err = er.perform(ctx, t, &open, turn.EffectInfo{SessionName: key}); err != nil ||
				res.Err != nil {
				return res, err
			}
		}
		session.Calls++
		er.sessions[key] = session
		res, _, err = er.perform(ctx, t, a, turn.EffectInfo{SessionName: key, Session: session})
		if res.SessionEnded {
			delete(er.sessions, key)
		}
		if err != nil || !res.NotExecuted {
			break
		}
	}
	return res, err
}

// UseSessionsPerEpoch makes each epoch open new sessions with other groups. It is required if a
// power failure can lose stable entries on all replicas. A new call could otherwise reuse the
// sequence number of a lost call, and receive that call's reply.
func (a *App) UseSessionsPerEpoch() { a.sessionsPerEpoch = true }

// epochSessionName returns the name of the epoch's session with group, and drops older sessions.
func (er *effectRunner) epochSessionName(group string, epoch orderstate.Epoch) string {
	name := fmt.Sprintf("%s%%%d", group, epoch) // group names cannot contain %
	for key := range er.sessions {
		if strings.HasPrefix(key, group+"%") && !strings.HasPrefix(key, name) {
			delete(er.sessions, key)
			delete(er.announcers, key)
		}
	}
	return name
}

// announce notifies every called group that this replica is now the primary.
func (er *effectRunner) announce() {
	d := turn.EffectInfo{}
	for d.SessionName, d.Session = range er.sessions {
		if d.EpochCtx, d.Epoch = er.log.EpochContext(); d.Epoch == 0 {
			return // no longer the primary
		}
		if announce := er.announcers[d.SessionName]; announce != nil {
			announce(d)
		}
	}
}

const (
	maxConcurrentCalls = 16 // to one group in one turn
	maxSessionAttempts = 3  // per call, in case the called group keeps expiring sessions
)

// perform runs one effect, or replays its logged result. The handler's other coroutines may run
// while it waits.
func (er *effectRunner) perform(
	ctx context.Context, t *turn.Turn, a *turn.Effect, d turn.EffectInfo,
) (res turn.EffectResult, opened turn.Session, err error) {
	group := uint64(0)
	if er.log != nil {
		group = er.log.Group()
	}
	p := &pendingEffect{Effect: a, info: d}
	if p.info.ID, p.number = t.NextEffect(group); p.number > turn.MaxEffects {
		return res, opened, status.Errorf(codes.ResourceExhausted,
			"understudy: more than %d side effects in one turn of %s", turn.MaxEffects, t.Method())
	}
	if p.number == 1 {
		er.resultBytes = 0
	}
	er.digests.addEffect(a.Digest)
	enqueue := func() { er.pending = append(er.pending, p) }
	if p.waiter = er.scheduler.running.Load(); p.waiter == nil {
		enqueue()
		er.runUntil(ctx, unaryOwner{t}, func() bool { return p.done })
		method := t.Method()
		er.app.turns.setExecuting(&method)
	} else if !er.scheduler.park(p.waiter, a.Name, enqueue) {
		return res, opened, errNoTurn
	}
	return p.result, p.opened, p.err
}

// runUntil runs owner's coroutines and delivers effect results until cond is true. Other handlers
// do not run in the meantime.
func (er *effectRunner) runUntil(ctx context.Context, owner coroutineOwner, cond func() bool) {
	for !cond() {
		if c := er.scheduler.nextOf(owner); c != nil {
			er.scheduler.run(c)
		} else if len(er.pending) > 0 {
			label := *owner.method() + ", waiting for " + er.pending[0].Name
			er.app.turns.setExecuting(&label)
			began := er.app.clock()
			er.deliverResult(ctx)
			er.waited += er.app.clock() - began
		} else {
			er.app.log.Error("deadlock among goroutines started with understudy.Go", "method", *owner.method())
			return
		}
	}
}

// finishPending completes a streaming handler's side effects before another handler runs.
func (er *effectRunner) finishPending() {
	if len(er.pending) > 0 {
		er.runUntil(context.Background(), er.pending[0].waiter.owner, func() bool { return len(er.pending) == 0 })
	}
}

// deliverResult completes one pending effect, from the log or by performing the pending effects.
func (er *effectRunner) deliverResult(ctx context.Context) {
	var e *Entry
	var err error
	if slices.ContainsFunc(er.pending, func(p *pendingEffect) bool { return !p.started }) {
		if e, err = er.loggedResult(ctx); e == nil && err == nil {
			for _, p := range er.pending {
				er.start(ctx, p)
			}
		}
	}
	if e == nil && err == nil {
		e, err = er.orderResult(ctx)
	}
	if err != nil {
		switch {
		case errors.Is(err, errUnexpectedEffect): // record a replay mismatch, which quarantines this replica
			er.digests.output.defect = "a side effect that the primary did not perform"
		case ctx.Err() == nil && er.log != nil: // the wait failed, and not just because the handler has returned
			er.log.AbandonEffect()
			er.interrupted = true
		}
		for len(er.pending) > 0 {
			er.complete(er.pending[0], err)
		}
		return
	}
	er.last = e.OrderNum
	er.resultBytes += len(e.Logged.Body.(*Body).Payload)
	p, res := decodeResult(e.Logged.Body.(*Body).Payload)
	i := slices.IndexFunc(er.pending, func(a *pendingEffect) bool { return uint64(a.number) == p.GetEffectIndex() })
	if i < 0 && p.GetEffectIndex() <= turn.SkippedEffects && er.pending[0].number > turn.SkippedEffects {
		return // ignore the result: it belongs to a poison entry that an operator has skipped
	}
	if i < 0 { // the digest comparison also detects this
		er.complete(er.pending[0], errUnexpectedEffect)
		return
	}
	er.pending[i].result, er.pending[i].opened = res, sessionFromProto(p.GetSession())
	er.complete(er.pending[i], nil)
}

// complete removes p from the pending effects and wakes its waiter.
func (er *effectRunner) complete(p *pendingEffect, err error) {
	p.done, p.err = true, err
	er.pending = slices.DeleteFunc(er.pending, func(a *pendingEffect) bool { return a == p })
	if p.waiter != nil {
		er.scheduler.wake(p.waiter)
	}
}

// loggedResult waits for the next result in the log. It returns nil if this replica must perform
// the effect.
func (er *effectRunner) loggedResult(ctx context.Context) (*Entry, error) {
	r := er.replay
	if r == nil {
		_, err := er.log.AwaitEffect(ctx, nil, false)
		return nil, err
	}
	for {
		e, ok := r.consumeResult()
		if !ok || e == nil && (er.log == nil || er.endedWithoutEffect(r)) {
			return nil, errUnexpectedEffect
		}
		if e != nil {
			return e, nil
		}
		r.reportDone(r.current) // earlier entries need not wait for this effect
		known := len(*r.turns)
		more, err := er.log.AwaitEffect(ctx, *r.turns, true)
		if *r.turns = more; err != nil || len(more) == known {
			return nil, err
		}
	}
}

// start performs p in a new goroutine, unless it has already started.
func (er *effectRunner) start(ctx context.Context, p *pendingEffect) {
	if p.started {
		return
	}
	p.started = true
	if p.waiter != nil {
		ctx = context.Background() // a coroutine started this effect, so the caller's ctx must not cancel it
	}
	p.info.Retry = er.replay != nil
	p.info.EpochCtx, p.info.Epoch = er.log.EpochContext()
	effectCtx, stop := context.WithCancel(p.info.EpochCtx)
	unhook := context.AfterFunc(ctx, stop)
	full := er.resultBytes >= er.log.EffectQuota() && !p.info.Retry // retries are exempt: they may have run already
	go func() {
		defer stop()
		defer unhook()
		attempt := &pendingEffect{number: p.number}
		err := er.app.RunIsolated(effectCtx, p.Name, func() error {
			if full {
				attempt.result.Err = status.Error(codes.ResourceExhausted,
					"understudy: side effect not performed: the results of this turn exceed the memory quota")
			} else if p.Do != nil {
				attempt.result = p.Do(effectCtx, p.info)
			} else {
				attempt.opened, attempt.result.Err = p.Open(effectCtx, p.info)
			}
			return nil
		})
		finished := attempt
		if err != nil { // the effect's goroutine may still write to attempt
			finished = &pendingEffect{number: p.number, result: turn.EffectResult{Err: status.Errorf(codes.Internal,
				"understudy: function passed to %s panicked or called runtime.Goexit", p.Name)}}
		}
		select {
		case er.done <- finished:
		case <-effectCtx.Done():
		}
	}()
}

// orderResult waits for a locally performed effect and appends its result to the log.
func (er *effectRunner) orderResult(ctx context.Context) (*Entry, error) {
	epochCtx := er.pending[0].info.EpochCtx
	select {
	case p := <-er.done:
		i := slices.IndexFunc(er.pending, func(a *pendingEffect) bool { return a.number == p.number })
		if i < 0 || epochCtx.Err() != nil {
			return nil, errIncarnationEnded
		}
		limit := min(er.pending[i].MaxBytes, max(er.log.EffectQuota()-er.resultBytes, 64<<10))
		e, err := er.log.OrderEffect(encodeResult(p, limit))
		if err != nil {
			return nil, err
		}
		if r := er.replay; r != nil {
			*r.turns = append(*r.turns, e)
			r.consumeResult()
		}
		return &e, nil
	case <-epochCtx.Done():
	case <-ctx.Done():
	}
	return nil, errIncarnationEnded
}

// excludeWait subtracts the time spent waiting for side effects from took, and resets that time.
func (er *effectRunner) excludeWait(took time.Duration) int64 {
	took, er.waited = took-er.waited, 0
	return int64(took)
}

// unaryOwner is the coroutineOwner of a unary call.
type unaryOwner struct{ t *turn.Turn }

func (u unaryOwner) method() *string { m := u.t.Method(); return &m }
func (unaryOwner) isAborted() bool   { return false }

// Schedule implements turn.Effects.
func (er *effectRunner) Schedule(t *turn.Turn, at int64, method string, message []byte) error {
	err := er.timers.add(t.Session(), t.OrderNum(), at, method, message)
	if err != nil { // add the failure to the digest, so that replicas detect it even if the handler ignores the error
		er.digests.addEffect(1)
		er.digests.output.unordered++
	}
	return err
}

// InCoroutine implements turn.Effects.
func (er *effectRunner) InCoroutine() bool { return er.scheduler.running.Load() != nil }

// Spawn implements turn.Effects.
func (er *effectRunner) Spawn(t *turn.Turn, f func()) (wait func()) {
	c := er.scheduler.spawn(unaryOwner{t}, func() { er.app.protect(t, &er.failed, f) }, func(bool) {})
	er.spawned = append(er.spawned, c)
	isDone := func() bool { return c.done }
	return func() {
		if by := er.scheduler.running.Load(); by != nil {
			er.scheduler.await(by, isDone, true)
			return
		}
		er.runUntil(context.Background(), unaryOwner{t}, isDone)
	}
}

// awaitSpawned runs a unary handler's coroutines to completion, and fails if one panicked.
func (er *effectRunner) awaitSpawned(t *turn.Turn) (failed error) {
	if len(er.spawned) == 0 {
		return nil
	}
	er.runUntil(context.Background(), unaryOwner{t}, func() bool {
		return !slices.ContainsFunc(er.spawned, func(c *coroutine) bool { return !c.done })
	})
	failed, er.spawned, er.failed = er.failed, nil, nil
	return failed
}

// encodeResult encodes an effect's result for the log, or an error if it exceeds maxBytes. The
// primary decodes these bytes too, so that all replicas see the same value.
func encodeResult(a *pendingEffect, maxBytes int) []byte {
	res := a.result
	p := &pb.EffectResult{EffectIndex: uint64(a.number), Message: res.Message, Header: wire.MetadataToProto(res.Header),
		Trailer: wire.MetadataToProto(res.Trailer), SessionEnded: res.SessionEnded, NotExecuted: res.NotExecuted}
	if a.opened.Number != 0 {
		p.Session = sessionToProto("", a.opened)
	}
	if res.Err != nil {
		var reply Reply
		reply.setError(res.Err)
		reply.sanitize("")
		p.Message = nil
		p.Status, _ = proto.MarshalOptions{Deterministic: true}.Marshal(reply.st) // validated by sanitize
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(p)
	switch size := len(p.Message) + len(p.Status); {
	case err != nil:
		return encodeResult(&pendingEffect{number: a.number, result: turn.EffectResult{SessionEnded: res.SessionEnded,
			Err: status.Errorf(codes.Internal,
				"understudy: marshal side effect response metadata: %v", err)}}, maxBytes)
	case size > maxBytes:
		return encodeResult(&pendingEffect{number: a.number, result: turn.EffectResult{SessionEnded: res.SessionEnded,
			Err: status.Errorf(codes.ResourceExhausted,
				"understudy: side effect result has %d bytes (limit %d)", size, maxBytes)}}, size)
	}
	return b
}

// decodeResult is the inverse of encodeResult. The input was already verified against its digest.
func decodeResult(b []byte) (p *pb.EffectResult, res turn.EffectResult) {
	p = new(pb.EffectResult)
	if err := proto.Unmarshal(b, p); err != nil {
		res.Err = status.Errorf(codes.Internal, "understudy: malformed side effect result: %v", err)
		return p, res
	}
	res = turn.EffectResult{Message: p.GetMessage(), Header: wire.MetadataFromProto(p.GetHeader()),
		Trailer: wire.MetadataFromProto(p.GetTrailer()), SessionEnded: p.GetSessionEnded(),
		NotExecuted: p.GetNotExecuted()}
	if len(p.GetStatus()) > 0 {
		st := new(spb.Status)
		if res.Err = proto.Unmarshal(p.GetStatus(), st); res.Err == nil {
			res.Err = status.ErrorProto(st)
		}
	}
	return p, res
}

func sessionToProto(name string, s turn.Session) *pb.GroupSession {
	return &pb.GroupSession{Name: name, Group: s.Group, Session: s.Number, Token: s.Token, Nonce: s.Nonce[:],
		Calls: s.Calls}
}

func sessionFromProto(p *pb.GroupSession) turn.Session {
	s := turn.Session{Group: p.GetGroup(), Number: p.GetSession(), Token: p.GetToken(), Calls: p.GetCalls()}
	copy(s.Nonce[:], p.GetNonce())
	return s
}

var errUnexpectedEffect = status.Error(codes.Internal,
	"understudy: nondeterministic handler: the primary did not perform this side effect")
