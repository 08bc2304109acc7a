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

// Outcomes is where what turns learn from outside has its places (N1). Its errors are statuses, and
// say that this life of the replica is over, or that ctx is.
type EffectLog interface {
	// AwaitEffect returns turns with the next entry of the order behind them; or as they are, once this
	// replica leads, has nothing more that is ordered, and all of that is stable: then it is to
	// find out itself (N2).
	AwaitEffect(ctx context.Context, turns []Entry, replaying bool) ([]Entry, error)
	// OrderEffect gives an outcome the next place. It follows an Await that has brought nothing.
	OrderEffect(result []byte) (Entry, error)
	// AbandonEffect says that an outcome isn't waited for any more, so that this replica's turn goes on as
	// no other's does. Then nothing that it says may leave.
	AbandonEffect()
	// EffectQuota is how many bytes the outcomes of one turn may have together: they are kept until it is
	// over.
	EffectQuota() int
	// Group is the group's id.
	Group() uint64
	// Reign is the replica's, after such an Await.
	EpochContext() (ctx context.Context, epoch uint64)
}

// outside is what turns do outside their group. It belongs to who has the turn.
type effectRunner struct {
	app         *App
	digests     *Digests
	scheduler   *scheduler
	log         EffectLog           // nil: only what was ordered can be had
	replay      *replayState        // the turn is of one; nil: it is the primary's own
	last        orderstate.OrderNum // of the newest outcome that a turn has taken
	resultBytes int                 // bytes of the present turn's outcomes
	waited      time.Duration       // for outcomes, since it was asked last

	pending    []*pendingEffect                 // that the present turn waits for, in the order in which they were begun
	done       chan *pendingEffect              // brings those whose outcomes this replica is to order
	spawned    []*coroutine                     // that a unary handler has begun
	sessions   map[string]turn.Session          // the group's, at others
	announcers map[string]func(turn.EffectInfo) // in these, as far as this replica has executed a call there
	timers     timers
	busy       map[string]bool // of these, those with a call

	failed      error // of one of own's that has panicked; nil: none has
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

// act is something that a turn does outside, until the turn has taken what has come out.
type pendingEffect struct {
	*turn.Effect
	info    turn.EffectInfo
	number  int        // among the turn's
	waiter  *coroutine // waits for it; nil: a unary handler itself
	started bool       // by this replica
	done    bool
	result  turn.EffectResult
	opened  turn.Session
	err     error
}

// replay is some entries that are executed, one after the other. It belongs to who has the turn.
type replayState struct {
	turns    *[]Entry
	n        int // are executed, or being so
	current  int // whose turn it is: the last of these that isn't an outcome
	reported int // of them, over was
	onDone   func([]Entry)
}

// tells says that the turns before upTo are over.
func (r *replayState) reportDone(upTo int) {
	if done := (*r.turns)[r.reported:upTo]; len(done) > 0 {
		r.reported = upTo
		r.onDone(done)
	}
}

// learns lets the present turn take the next outcome that no turn has taken yet; nil if it isn't
// known. Entries that end several calls are ordered together, before what their handlers learn.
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

var errIncarnationEnded = status.Error(codes.Canceled, "understudy: this replica isn't a member of the group any more")

// Act implements turn.Outside. A session at another group is opened by an act of its own, so that
// whoever leads next knows it before anything is called (N3). It has one call at a time.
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
				"understudy: %s calls %s %d times at once, and may do no more", t.Method(), a.Target, n)
		}
	}
	er.busy[key], er.announcers[key] = true, a.Announce
	defer delete(er.busy, key)
	for range maxSessionAttempts {
		session, ok := er.sessions[key]
		if !ok {
			open := *a
			open.Do = nil
			if res, session, err = er.perform(ctx, t, &open, turn.EffectInfo{SessionName: key}); err != nil || res.Err != nil {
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

// Forgets says that a power cut may undo turns that were stable, on all replicas. What they have
// called is done. So each epoch has sessions of its own at other groups: else a call would have the
// number of one that is forgotten, and be answered as that was.
func (a *App) UseSessionsPerEpoch() { a.sessionsPerEpoch = true }

// inEpoch names the session of an epoch at a group, and leaves those of older ones.
func (er *effectRunner) epochSessionName(group string, epoch orderstate.Epoch) string {
	name := fmt.Sprintf("%s%%%d", group, epoch) // no group's name has a %
	for key := range er.sessions {
		if strings.HasPrefix(key, group+"%") && !strings.HasPrefix(key, name) {
			delete(er.sessions, key)
			delete(er.announcers, key)
		}
	}
	return name
}

// speaks lets other groups hear this replica in all sessions.
func (er *effectRunner) announce() {
	d := turn.EffectInfo{}
	for d.SessionName, d.Session = range er.sessions {
		if d.EpochCtx, d.Epoch = er.log.EpochContext(); d.Epoch == 0 {
			return // it has handed over since
		}
		if announce := er.announcers[d.SessionName]; announce != nil {
			announce(d)
		}
	}
}

const (
	maxConcurrentCalls = 16 // calls of one group, in a turn
	maxSessionAttempts = 3  // are tried for one call, should the other group forget one after the other
)

// act does one thing, or learns what has come of it; that may be a session. Meanwhile others may go
// on that the same handler has begun.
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
			"understudy: a turn may do %d things outside its group; %s does more", turn.MaxEffects, t.Method())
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

// drive lets go on what one handler has begun, and takes outcomes, until a condition holds. Nobody
// else runs before the handler's turn is over.
func (er *effectRunner) runUntil(ctx context.Context, owner coroutineOwner, cond func() bool) {
	for !cond() {
		if c := er.scheduler.nextOf(owner); c != nil {
			er.scheduler.run(c)
		} else if len(er.pending) > 0 {
			label := *owner.method() + ", which waits for " + er.pending[0].Name
			er.app.turns.setExecuting(&label)
			began := er.app.clock()
			er.deliverResult(ctx)
			er.waited += er.app.clock() - began
		} else {
			er.app.log.Error("what a handler has begun with understudy.Go waits for itself", "method", *owner.method())
			return
		}
	}
}

// settles ends the acts of a streaming handler's goroutines, before another one's run.
func (er *effectRunner) finishPending() {
	if len(er.pending) > 0 {
		er.runUntil(context.Background(), er.pending[0].waiter.owner, func() bool { return len(er.pending) == 0 })
	}
}

// learns takes the next outcome: of the order, or one that this replica orders.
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
		case errors.Is(err, errUnexpectedEffect): // the quarantine withholds replies until it is resolved
			er.digests.output.defect = "a side effect that the primary did not perform"
		case ctx.Err() == nil && er.log != nil: // else the turn is over, and one of its goroutines isn't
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
		return // the result belongs to a skipped task
	}
	if i < 0 { // the digests will say so, too
		er.complete(er.pending[0], errUnexpectedEffect)
		return
	}
	er.pending[i].result, er.pending[i].opened = res, sessionFromProto(p.GetSession())
	er.complete(er.pending[i], nil)
}

// ends lets who has waited for an act go on.
func (er *effectRunner) complete(p *pendingEffect, err error) {
	p.done, p.err = true, err
	er.pending = slices.DeleteFunc(er.pending, func(a *pendingEffect) bool { return a == p })
	if p.waiter != nil {
		er.scheduler.wake(p.waiter)
	}
}

// ordered returns the next outcome of the order; nil if this replica is to find it out.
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
		r.reportDone(r.current) // what came before needn't wait for this turn
		known := len(*r.turns)
		more, err := er.log.AwaitEffect(ctx, *r.turns, true)
		if *r.turns = more; err != nil || len(more) == known {
			return nil, err
		}
	}
}

// begins begins an act on this replica, in a goroutine of its own.
func (er *effectRunner) start(ctx context.Context, p *pendingEffect) {
	if p.started {
		return
	}
	p.started = true
	if p.waiter != nil {
		ctx = context.Background() // the present one ends with what the handler itself does
	}
	p.info.Retry = er.replay != nil
	p.info.EpochCtx, p.info.Epoch = er.log.EpochContext()
	effectCtx, stop := context.WithCancel(p.info.EpochCtx)
	unhook := context.AfterFunc(ctx, stop)
	full := er.resultBytes >= er.log.EffectQuota() && !p.info.Retry // else it may have been done
	go func() {
		defer stop()
		defer unhook()
		attempt := &pendingEffect{number: p.number}
		err := er.app.RunIsolated(effectCtx, p.Name, func() error {
			if full {
				attempt.result.Err = status.Error(codes.ResourceExhausted,
					"understudy: the turn has learnt as much from outside the group as may be kept: nothing more is "+
						"done there")
			} else if p.Do != nil {
				attempt.result = p.Do(effectCtx, p.info)
			} else {
				attempt.opened, attempt.result.Err = p.Open(effectCtx, p.info)
			}
			return nil
		})
		finished := attempt
		if err != nil { // it may be written still
			finished = &pendingEffect{number: p.number, result: turn.EffectResult{Err: status.Errorf(codes.Internal,
				"understudy: the function given to %s has panicked, or ended its goroutine", p.Name)}}
		}
		select {
		case er.done <- finished:
		case <-effectCtx.Done():
		}
	}()
}

// orders orders the next outcome that this replica has found out.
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

// worked is how long turns have taken of some time: without what they have waited for.
func (er *effectRunner) excludeWait(took time.Duration) int64 {
	took, er.waited = took-er.waited, 0
	return int64(took)
}

// unary is a unary handler, as the caller of what it has begun.
type unaryOwner struct{ t *turn.Turn }

func (u unaryOwner) method() *string { m := u.t.Method(); return &m }
func (unaryOwner) isAborted() bool   { return false }

// At implements turn.Outside.
func (er *effectRunner) Schedule(t *turn.Turn, at int64, method string, message []byte) error {
	err := er.timers.add(t.Session(), t.OrderNum(), at, method, message)
	if err != nil { // a handler that ignores the error must still differ from one that set the timer
		er.digests.addEffect(1)
		er.digests.output.unordered++
	}
	return err
}

// Runs implements turn.Outside.
func (er *effectRunner) InCoroutine() bool { return er.scheduler.running.Load() != nil }

// Begin implements turn.Outside.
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

// joins waits for what a unary handler has begun: the turn isn't over before. It returns the error
// of one that has panicked.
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

// encode makes the bytes that every replica decodes, the one that has found out, too. In the place
// of too many there is an error.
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
		p.Status, _ = proto.MarshalOptions{Deterministic: true}.Marshal(reply.st) // it is tidy
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(p)
	switch size := len(p.Message) + len(p.Status); {
	case err != nil:
		return encodeResult(&pendingEffect{number: a.number, result: turn.EffectResult{SessionEnded: res.SessionEnded, Err: status.Errorf(codes.Internal,
			"understudy: metadata from outside is malformed: %v", err)}}, maxBytes)
	case size > maxBytes:
		return encodeResult(&pendingEffect{number: a.number, result: turn.EffectResult{SessionEnded: res.SessionEnded, Err: status.Errorf(codes.ResourceExhausted,
			"understudy: %d bytes have come from outside the group; at most %d are kept", size, maxBytes)}}, size)
	}
	return b
}

// decode is of bytes whose digest is right: a replica of the group has encoded them.
func decodeResult(b []byte) (p *pb.EffectResult, res turn.EffectResult) {
	p = new(pb.EffectResult)
	if err := proto.Unmarshal(b, p); err != nil {
		res.Err = status.Errorf(codes.Internal, "understudy: an outcome is malformed: %v", err)
		return p, res
	}
	res = turn.EffectResult{Message: p.GetMessage(), Header: wire.MetadataFromProto(p.GetHeader()),
		Trailer: wire.MetadataFromProto(p.GetTrailer()), SessionEnded: p.GetSessionEnded(), NotExecuted: p.GetNotExecuted()}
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

var errUnexpectedEffect = status.Error(codes.Internal, "understudy: a handler calls outside its group where it didn't on the "+
	"primary: it isn't deterministic")
