package executor

import (
	"cmp"
	"context"
	"iter"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// streams are the streaming calls of a machine. What changes them has its place in the order: the
// messages of their callers (inputs), and what ends them.
type streams struct {
	*stage
	owned []orderstate.OrderInfo // entries of the group's own that settle has to do; of who has the turn

	mu    sync.Mutex // guards what follows
	calls map[orderstate.Session]*callsOf
	n     int
	kept  *budget.Account      // for all
	marks map[*func()]struct{} // are called at a mark
}

// callsOf are a session's.
type callsOf struct {
	open map[orderstate.SeqNum]*Stream // by their openings
	kept budget.Account
}

// Load is how many streaming calls there are, and how many bytes are kept for them.
type Load struct{ Calls, Bytes int }

func newStreams(app *App, d *Digests, out *outside, kept *budget.Account) *streams {
	return &streams{stage: newStage(app, d, out), kept: kept, calls: map[orderstate.Session]*callsOf{},
		marks: map[*func()]struct{}{}}
}

// Stream returns a streaming call by the name of its opening; nil if it isn't known, or no more.
func (m *Machine) Stream(id orderstate.MessageID) *Stream { return m.streams.get(id) }

func (ss *streams) get(id orderstate.MessageID) *Stream {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if of := ss.calls[id.Session]; of != nil {
		return of.open[id.SeqNum]
	}
	return nil
}

func (ss *streams) put(st *Stream) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	of := ss.calls[st.ID.Session]
	if of == nil {
		of = &callsOf{open: map[orderstate.SeqNum]*Stream{}, kept: budget.Within(ss.kept)}
		ss.calls[st.ID.Session] = of
	}
	of.open[st.ID.SeqNum] = st
	ss.n++
	st.in.kept = &of.kept
	of.kept.Add(st.in.size)
	st.out.counts(&of.kept)
}

// Deliver executes a message of a streaming call that was just ordered: the call's handler gets it,
// and goes on until it waits for more. In a turn.
func (m *Machine) Deliver(method *Method, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, body *Body) {
	defer m.log(method, o, answeredUpTo, body.said(o.OrderNum), m.app.clock())
	m.streams.place.Take(o, m.secret)
	m.streams.deliver(method, o, body.Payload)
	m.streams.settles()
}

// Settle lets the handlers of streaming calls go on after Own, of which the last entry was a mark,
// or not. It runs user code, in a goroutine that this may end. In a turn.
func (m *Machine) Settle(mark bool) {
	settled := make(chan struct{})
	go func() {
		defer close(settled)
		m.settle(mark)
	}()
	<-settled
}

func (m *Machine) settle(mark bool) {
	began := m.app.clock()
	defer func() { m.turnTime.Add(m.outside.worked(m.app.clock() - began)) }()
	defer func() { m.streams.owned = m.streams.owned[:0] }()
	for _, o := range m.streams.owned { // one after the other, as they are replayed
		m.executeControl(o)
		m.endTurn(o.OrderNum, m.app.turns.method.Load())
	}
	m.executed.Store(uint64(max(m.Executed(), m.outside.last)))
	if mark {
		m.streams.marked()
	}
}

// follow lets those go on in a unary call's turn that wait for what it has changed.
func (ss *streams) follow(t *turn.Turn) {
	if len(ss.waiting) > 0 {
		ss.place.Follow(t.Place)
		ss.settles()
	}
}

// deliver gives a message to its call. What can't be of a source that keeps the protocol ends the
// call, at the same place on every replica. An opening has its method. It returns the call, nil if
// there is none: the front door refuses such messages.
func (ss *streams) deliver(method *Method, o orderstate.OrderInfo, payload []byte) *Stream {
	in, message, err := wire.ParseInput(payload)
	switch {
	case err != nil:
		return nil
	case in.Part != pb.Part_PART_OPEN:
		st := ss.get(orderstate.MessageID{Session: o.Session, SeqNum: in.Stream})
		if st != nil {
			st.takes(&in, o, message)
		}
		return st
	case method == nil:
		return nil
	}
	return ss.open(method, in.Caller, o, message)
}

// open begins a call. A method without a client's stream has its only message with the opening.
func (ss *streams) open(method *Method, caller metadata.MD, o orderstate.OrderInfo, message []byte) *Stream {
	st := newStream(ss.stage, method, caller, o)
	st.out.Progress = Progress{Inputs: 1, InputsAt: o.OrderNum, Received: 1}
	if !method.ClientStreams {
		st.out.Received = 0
		st.in.put(1, message)
		st.in.closed = true
		st.request = slices.Clone(st.in.queue)
	}
	ss.put(st)
	handler{st}.begins()
	return st
}

// own does what an entry of the group's own does to streaming calls, without user code.
func (ss *streams) own(o orderstate.OrderInfo, secret []byte) {
	if o.Kind != orderstate.Expire && o.Kind != orderstate.Break {
		return
	}
	ss.place.Take(o, secret)
	if o.Kind == orderstate.Break {
		// Aborts that are ordered together precede all their results, including a skipped
		// cleanup's.
		if ss.skippedAt != 0 && ss.skippedAt == o.Time {
			ss.place.SkipEffects()
		}
		if st := ss.get(o.Message()); st != nil {
			st.breaks(errBroken(o))
		}
		return
	}
	ss.mu.Lock()
	of := ss.calls[o.Session]
	delete(ss.calls, o.Session)
	if of == nil {
		of = new(callsOf)
	}
	ss.n -= len(of.open)
	ss.mu.Unlock()
	for _, st := range inOrder(maps.Values(of.open)) {
		st.breaks(errBroken(o))
		st.out.counts(nil)
	}
}

// inOrder sorts calls by their openings' places.
func inOrder(calls iter.Seq[*Stream]) []*Stream {
	return slices.SortedFunc(calls, func(a, b *Stream) int { return cmp.Compare(a.openedAt, b.openedAt) })
}

// all are the calls, in the order in which they were opened.
func (ss *streams) all() []*Stream {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	return inOrder(func(yield func(*Stream) bool) {
		for _, of := range ss.calls {
			for _, st := range of.open {
				if !yield(st) {
					return
				}
			}
		}
	})
}

// Keep forgets the streaming calls of a session, of those opened up to a seqNum, that have ended
// here, and that the source doesn't have any more: open, which is sorted, has those. It returns the
// others that it doesn't have: they are to be broken.
func (m *Machine) Keep(s orderstate.Session, upTo orderstate.SeqNum, open []uint64) (run []orderstate.SeqNum) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	of := ss.calls[s]
	if of == nil {
		return nil
	}
	for q, st := range of.open {
		_, isOpen := slices.BinarySearch(open, uint64(q))
		switch {
		case q > upTo || isOpen:
		case st.out.hasEnded():
			delete(of.open, q)
			ss.n--
			st.out.counts(nil)
		default:
			run = append(run, q)
		}
	}
	if len(of.open) == 0 {
		delete(ss.calls, s)
	}
	slices.Sort(run)
	return run
}

// Running are the streaming calls of a session that haven't ended here.
func (m *Machine) Running(s orderstate.Session) (run []orderstate.SeqNum) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if of := ss.calls[s]; of != nil {
		for q, st := range of.open {
			if !st.out.hasEnded() {
				run = append(run, q)
			}
		}
	}
	slices.Sort(run)
	return run
}

// Streams is what a session has of streaming calls here, and what all have.
func (m *Machine) Streams(s orderstate.Session) (own, all Load) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if of := ss.calls[s]; of != nil {
		own = Load{len(of.open), of.kept.Bytes()}
	}
	return own, Load{ss.n, ss.kept.Bytes()}
}

// Unwind ends the handlers of streaming calls, whose state is of no use any more, and returns when
// they have ended: the next life has the same state (S16). If there are any, it takes a turn.
func (m *Machine) Unwind() {
	if len(m.streams.all()) == 0 || m.app.turns.take(context.Background()) != nil {
		return
	}
	defer m.app.turns.end()
	m.streams.unwind()
}

// unwind is Unwind for who has a turn.
func (ss *streams) unwind() {
	if without(ruleUnwinds) {
		return
	}
	ss.unwinds = true
	defer func() { ss.unwinds = false }()
	for _, st := range ss.all() {
		st.breaks(errUnwound)
	}
	ss.settle()
	ss.guard.Leave()
}

// empties forgets all calls, whose handlers have ended.
func (ss *streams) empties() {
	for _, st := range ss.all() {
		st.out.counts(nil)
	}
	ss.mu.Lock()
	defer ss.mu.Unlock()
	clear(ss.calls)
	ss.n = 0
}

// errBroken is what a call's handler is told that is ended from outside.
func errBroken(o orderstate.OrderInfo) error {
	switch {
	case o.Kind == orderstate.Expire:
		return status.Error(codes.Canceled, "understudy: the caller's session has ended")
	case o.Digest == uint64(orderstate.ReplicaJoins):
		return status.Error(codes.Aborted, "understudy: a replica joins the group, and the handler can't be entered "+
			"again there, since it hasn't called understudy.Local, or keeps too much there: make the call again")
	}
	return status.Error(codes.Canceled, "understudy: the caller has gone")
}
