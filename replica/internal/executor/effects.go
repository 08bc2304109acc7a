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
type Outcomes interface {
	// AwaitEffect returns turns with the next entry of the order behind them; or as they are, once this
	// replica leads, has nothing more that is ordered, and all of that is stable: then it is to
	// find out itself (N2).
	AwaitEffect(ctx context.Context, turns []Entry, replays bool) ([]Entry, error)
	// OrderEffect gives an outcome the next place. It follows an Await that has brought nothing.
	OrderEffect(outcome []byte) (Entry, error)
	// AbandonEffect says that an outcome isn't waited for any more, so that this replica's turn goes on as
	// no other's does. Then nothing that it says may leave.
	AbandonEffect()
	// EffectQuota is how many bytes the outcomes of one turn may have together: they are kept until it is
	// over.
	EffectQuota() int
	// Group is the group's id.
	Group() uint64
	// Reign is the replica's, after such an Await.
	Reign() (ctx context.Context, epoch uint64)
}

// outside is what turns do outside their group. It belongs to who has the turn.
type outside struct {
	app      *App
	digests  *Digests
	threads  *coroutines
	outcomes Outcomes            // nil: only what was ordered can be had
	replay   *replayState        // the turn is of one; nil: it is the primary's own
	last     orderstate.OrderNum // of the newest outcome that a turn has taken
	learnt   int                 // bytes of the present turn's outcomes
	waited   time.Duration       // for outcomes, since it was asked last

	acts   []*act                      // that the present turn waits for, in the order in which they were begun
	done   chan *act                   // brings those whose outcomes this replica is to order
	own    []*coroutine                // that a unary handler has begun
	at     map[string]turn.Session     // the group's, at others
	speak  map[string]func(turn.Doing) // in these, as far as this replica has executed a call there
	timers timers
	busy   map[string]bool // of these, those with a call

	failed      error // of one of own's that has panicked; nil: none has
	checksums   ChecksumLog
	interrupted bool // the incarnation ended while a turn waited for an effect result
}

func newOutside(app *App, d *Digests, timers *budget.Account) *outside {
	out := &outside{app: app, digests: d, done: make(chan *act), at: map[string]turn.Session{},
		speak: map[string]func(turn.Doing){}, busy: map[string]bool{}}
	out.timers.app, out.timers.memory = app, timers
	out.timers.begin(nil)
	return out
}

// act is something that a turn does outside, until the turn has taken what has come out.
type act struct {
	*turn.Act
	doing  turn.Doing
	number int        // among the turn's
	by     *coroutine // waits for it; nil: a unary handler itself
	begun  bool       // by this replica
	over   bool
	o      turn.Outcome
	opened turn.Session
	err    error
}

// replay is some entries that are executed, one after the other. It belongs to who has the turn.
type replayState struct {
	turns   *[]Entry
	n       int // are executed, or being so
	present int // whose turn it is: the last of these that isn't an outcome
	told    int // of them, over was
	over    func([]Entry)
}

// tells says that the turns before upTo are over.
func (r *replayState) tells(upTo int) {
	if done := (*r.turns)[r.told:upTo]; len(done) > 0 {
		r.told = upTo
		r.over(done)
	}
}

// learns lets the present turn take the next outcome that no turn has taken yet; nil if it isn't
// known. Entries that end several calls are ordered together, before what their handlers learn.
func (r *replayState) learns() (e *Entry, ok bool) {
	for i := r.n; i < len(*r.turns); i++ {
		switch e := &(*r.turns)[i]; {
		case e.Kind == orderstate.Request, e.Kind == orderstate.Open:
			return nil, false
		case e.Kind == orderstate.Outcome && !e.taken:
			e.taken = true
			present := &(*r.turns)[r.present]
			present.learnt = append(present.learnt, *e)
			return e, true
		}
	}
	return nil, true
}

var errUnwound = status.Error(codes.Canceled, "understudy: this replica isn't a member of the group any more")

// Act implements turn.Outside. A session at another group is opened by an act of its own, so that
// whoever leads next knows it before anything is called (N3). It has one call at a time.
func (out *outside) Act(ctx context.Context, t *turn.Turn, a *turn.Act) (o turn.Outcome, err error) {
	if a.On == "" {
		o, _, err = out.act(ctx, t, a, turn.Doing{})
		return o, err
	}
	name := a.On
	if out.app.forgets {
		name = out.inEpoch(a.On, t.Epoch())
	}
	on := name
	for n := 1; out.busy[on]; n++ {
		if on = fmt.Sprintf("%s#%d", name, n); n == mostAtOnce {
			return o, status.Errorf(codes.ResourceExhausted,
				"understudy: %s calls %s %d times at once, and may do no more", t.Method(), a.On, n)
		}
	}
	out.busy[on], out.speak[on] = true, a.Speak
	defer delete(out.busy, on)
	for range mostSessions {
		at, ok := out.at[on]
		if !ok {
			opens := *a
			opens.Do = nil
			if o, at, err = out.act(ctx, t, &opens, turn.Doing{On: on}); err != nil || o.Err != nil {
				return o, err
			}
		}
		at.Calls++
		out.at[on] = at
		o, _, err = out.act(ctx, t, a, turn.Doing{On: on, At: at})
		if o.Ended {
			delete(out.at, on)
		}
		if err != nil || !o.Unheard {
			break
		}
	}
	return o, err
}

// Forgets says that a power cut may undo turns that were stable, on all replicas. What they have
// called is done. So each epoch has sessions of its own at other groups: else a call would have the
// number of one that is forgotten, and be answered as that was.
func (a *App) Forgets() { a.forgets = true }

// inEpoch names the session of an epoch at a group, and leaves those of older ones.
func (out *outside) inEpoch(group string, epoch orderstate.Epoch) string {
	name := fmt.Sprintf("%s%%%d", group, epoch) // no group's name has a %
	for on := range out.at {
		if strings.HasPrefix(on, group+"%") && !strings.HasPrefix(on, name) {
			delete(out.at, on)
			delete(out.speak, on)
		}
	}
	return name
}

// speaks lets other groups hear this replica in all sessions.
func (out *outside) speaks() {
	d := turn.Doing{}
	for d.On, d.At = range out.at {
		if d.Reign, d.Epoch = out.outcomes.Reign(); d.Epoch == 0 {
			return // it has handed over since
		}
		if speak := out.speak[d.On]; speak != nil {
			speak(d)
		}
	}
}

const (
	mostAtOnce   = 16 // calls of one group, in a turn
	mostSessions = 3  // are tried for one call, should the other group forget one after the other
)

// act does one thing, or learns what has come of it; that may be a session. Meanwhile others may go
// on that the same handler has begun.
func (out *outside) act(
	ctx context.Context, t *turn.Turn, a *turn.Act, d turn.Doing,
) (o turn.Outcome, opened turn.Session, err error) {
	group := uint64(0)
	if out.outcomes != nil {
		group = out.outcomes.Group()
	}
	p := &act{Act: a, doing: d}
	if p.doing.ID, p.number = t.Next(group); p.number > turn.MostActs {
		return o, opened, status.Errorf(codes.ResourceExhausted,
			"understudy: a turn may do %d things outside its group; %s does more", turn.MostActs, t.Method())
	}
	if p.number == 1 {
		out.learnt = 0
	}
	out.digests.asks(a.Asks)
	begins := func() { out.acts = append(out.acts, p) }
	if p.by = out.threads.running.Load(); p.by == nil {
		begins()
		out.drive(ctx, unary{t}, func() bool { return p.over })
		method := t.Method()
		out.app.turns.running(&method)
	} else if !out.threads.park(p.by, a.What, begins) {
		return o, opened, errNoTurn
	}
	return p.o, p.opened, p.err
}

// drive lets go on what one handler has begun, and takes outcomes, until a condition holds. Nobody
// else runs before the handler's turn is over.
func (out *outside) drive(ctx context.Context, of caller, until func() bool) {
	for !until() {
		if c := out.threads.sibling(of); c != nil {
			out.threads.runs(c)
		} else if len(out.acts) > 0 {
			waits := *of.method() + ", which waits for " + out.acts[0].What
			out.app.turns.running(&waits)
			began := out.app.clock()
			out.learns(ctx)
			out.waited += out.app.clock() - began
		} else {
			out.app.log.Error("what a handler has begun with understudy.Go waits for itself", "method", *of.method())
			return
		}
	}
}

// settles ends the acts of a streaming handler's goroutines, before another one's run.
func (out *outside) settles() {
	if len(out.acts) > 0 {
		out.drive(context.Background(), out.acts[0].by.of, func() bool { return len(out.acts) == 0 })
	}
}

// learns takes the next outcome: of the order, or one that this replica orders.
func (out *outside) learns(ctx context.Context) {
	var e *Entry
	var err error
	if slices.ContainsFunc(out.acts, func(p *act) bool { return !p.begun }) {
		if e, err = out.ordered(ctx); e == nil && err == nil {
			for _, p := range out.acts {
				out.begins(ctx, p)
			}
		}
	}
	if e == nil && err == nil {
		e, err = out.orders(ctx)
	}
	if err != nil {
		switch {
		case errors.Is(err, errDiffers): // the quarantine withholds replies until it is resolved
			out.digests.output.defect = "a side effect that the primary did not perform"
		case ctx.Err() == nil && out.outcomes != nil: // else the turn is over, and one of its goroutines isn't
			out.outcomes.AbandonEffect()
			out.interrupted = true
		}
		for len(out.acts) > 0 {
			out.ends(out.acts[0], err)
		}
		return
	}
	out.last = e.OrderNum
	out.learnt += len(e.Logged.Body.(*Body).Payload)
	p, o := decode(e.Logged.Body.(*Body).Payload)
	i := slices.IndexFunc(out.acts, func(a *act) bool { return uint64(a.number) == p.GetAct() })
	if i < 0 && p.GetAct() <= turn.SkippedEffects && out.acts[0].number > turn.SkippedEffects {
		return // the result belongs to a skipped task
	}
	if i < 0 { // the digests will say so, too
		out.ends(out.acts[0], errDiffers)
		return
	}
	out.acts[i].o, out.acts[i].opened = o, sessionFromProto(p.GetSession())
	out.ends(out.acts[i], nil)
}

// ends lets who has waited for an act go on.
func (out *outside) ends(p *act, err error) {
	p.over, p.err = true, err
	out.acts = slices.DeleteFunc(out.acts, func(a *act) bool { return a == p })
	if p.by != nil {
		out.threads.resumes(p.by)
	}
}

// ordered returns the next outcome of the order; nil if this replica is to find it out.
func (out *outside) ordered(ctx context.Context) (*Entry, error) {
	r := out.replay
	if r == nil {
		_, err := out.outcomes.AwaitEffect(ctx, nil, false)
		return nil, err
	}
	for {
		e, ok := r.learns()
		if !ok || e == nil && (out.outcomes == nil || out.endedWithoutEffect(r)) {
			return nil, errDiffers
		}
		if e != nil {
			return e, nil
		}
		r.tells(r.present) // what came before needn't wait for this turn
		known := len(*r.turns)
		more, err := out.outcomes.AwaitEffect(ctx, *r.turns, true)
		if *r.turns = more; err != nil || len(more) == known {
			return nil, err
		}
	}
}

// begins begins an act on this replica, in a goroutine of its own.
func (out *outside) begins(ctx context.Context, p *act) {
	if p.begun {
		return
	}
	p.begun = true
	if p.by != nil {
		ctx = context.Background() // the present one ends with what the handler itself does
	}
	p.doing.Again = out.replay != nil
	p.doing.Reign, p.doing.Epoch = out.outcomes.Reign()
	doing, stop := context.WithCancel(p.doing.Reign)
	unhook := context.AfterFunc(ctx, stop)
	full := out.learnt >= out.outcomes.EffectQuota() && !p.doing.Again // else it may have been done
	go func() {
		defer stop()
		defer unhook()
		its := &act{number: p.number}
		err := out.app.Apart(doing, p.What, func() error {
			if full {
				its.o.Err = status.Error(codes.ResourceExhausted,
					"understudy: the turn has learnt as much from outside the group as may be kept: nothing more is "+
						"done there")
			} else if p.Do != nil {
				its.o = p.Do(doing, p.doing)
			} else {
				its.opened, its.o.Err = p.Open(doing, p.doing)
			}
			return nil
		})
		brought := its
		if err != nil { // it may be written still
			brought = &act{number: p.number, o: turn.Outcome{Err: status.Errorf(codes.Internal,
				"understudy: the function given to %s has panicked, or ended its goroutine", p.What)}}
		}
		select {
		case out.done <- brought:
		case <-doing.Done():
		}
	}()
}

// orders orders the next outcome that this replica has found out.
func (out *outside) orders(ctx context.Context) (*Entry, error) {
	reign := out.acts[0].doing.Reign
	select {
	case p := <-out.done:
		i := slices.IndexFunc(out.acts, func(a *act) bool { return a.number == p.number })
		if i < 0 || reign.Err() != nil {
			return nil, errUnwound
		}
		limit := min(out.acts[i].Most, max(out.outcomes.EffectQuota()-out.learnt, 64<<10))
		e, err := out.outcomes.OrderEffect(encode(p, limit))
		if err != nil {
			return nil, err
		}
		if r := out.replay; r != nil {
			*r.turns = append(*r.turns, e)
			r.learns()
		}
		return &e, nil
	case <-reign.Done():
	case <-ctx.Done():
	}
	return nil, errUnwound
}

// worked is how long turns have taken of some time: without what they have waited for.
func (out *outside) worked(took time.Duration) int64 {
	took, out.waited = took-out.waited, 0
	return int64(took)
}

// unary is a unary handler, as the caller of what it has begun.
type unary struct{ t *turn.Turn }

func (u unary) method() *string { m := u.t.Method(); return &m }
func (unary) isBroken() bool    { return false }

// At implements turn.Outside.
func (out *outside) At(t *turn.Turn, at int64, method string, message []byte) error {
	err := out.timers.add(t.Session(), t.OrderNum(), at, method, message)
	if err != nil { // a handler that ignores the error must still differ from one that set the timer
		out.digests.asks(1)
		out.digests.output.unordered++
	}
	return err
}

// Runs implements turn.Outside.
func (out *outside) Runs() bool { return out.threads.running.Load() != nil }

// Begin implements turn.Outside.
func (out *outside) Begin(t *turn.Turn, f func()) (wait func()) {
	c := out.threads.starts(unary{t}, func() { out.app.protect(t, &out.failed, f) }, func(bool) {})
	out.own = append(out.own, c)
	over := func() bool { return c.over }
	return func() {
		if by := out.threads.running.Load(); by != nil {
			out.threads.await(by, over, true)
			return
		}
		out.drive(context.Background(), unary{t}, over)
	}
}

// joins waits for what a unary handler has begun: the turn isn't over before. It returns the error
// of one that has panicked.
func (out *outside) joins(t *turn.Turn) (failed error) {
	if len(out.own) == 0 {
		return nil
	}
	out.drive(context.Background(), unary{t}, func() bool {
		return !slices.ContainsFunc(out.own, func(c *coroutine) bool { return !c.over })
	})
	failed, out.own, out.failed = out.failed, nil, nil
	return failed
}

// encode makes the bytes that every replica decodes, the one that has found out, too. In the place
// of too many there is an error.
func encode(a *act, most int) []byte {
	o := a.o
	p := &pb.Outcome{Act: uint64(a.number), Message: o.Message, Header: wire.MetadataToProto(o.Header),
		Trailer: wire.MetadataToProto(o.Trailer), Ended: o.Ended, Unheard: o.Unheard}
	if a.opened.Number != 0 {
		p.Session = sessionToProto("", a.opened)
	}
	if o.Err != nil {
		var said Reply
		said.fails(o.Err)
		said.tidies("")
		p.Message = nil
		p.Status, _ = proto.MarshalOptions{Deterministic: true}.Marshal(said.st) // it is tidy
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(p)
	switch size := len(p.Message) + len(p.Status); {
	case err != nil:
		return encode(&act{number: a.number, o: turn.Outcome{Ended: o.Ended, Err: status.Errorf(codes.Internal,
			"understudy: metadata from outside is malformed: %v", err)}}, most)
	case size > most:
		return encode(&act{number: a.number, o: turn.Outcome{Ended: o.Ended, Err: status.Errorf(codes.ResourceExhausted,
			"understudy: %d bytes have come from outside the group; at most %d are kept", size, most)}}, size)
	}
	return b
}

// decode is of bytes whose digest is right: a replica of the group has encoded them.
func decode(b []byte) (p *pb.Outcome, o turn.Outcome) {
	p = new(pb.Outcome)
	if err := proto.Unmarshal(b, p); err != nil {
		o.Err = status.Errorf(codes.Internal, "understudy: an outcome is malformed: %v", err)
		return p, o
	}
	o = turn.Outcome{Message: p.GetMessage(), Header: wire.MetadataFromProto(p.GetHeader()),
		Trailer: wire.MetadataFromProto(p.GetTrailer()), Ended: p.GetEnded(), Unheard: p.GetUnheard()}
	if len(p.GetStatus()) > 0 {
		st := new(spb.Status)
		if o.Err = proto.Unmarshal(p.GetStatus(), st); o.Err == nil {
			o.Err = status.ErrorProto(st)
		}
	}
	return p, o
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

var errDiffers = status.Error(codes.Internal, "understudy: a handler calls outside its group where it didn't on the "+
	"primary: it isn't deterministic")
