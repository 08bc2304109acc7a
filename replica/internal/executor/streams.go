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
	*streamRuntime
	controls []orderstate.OrderInfo // entries of the group's own that settle has to do; of who has the turn

	mu        sync.Mutex // guards what follows
	calls     map[orderstate.Session]*sessionStreams
	n         int
	account   *budget.Account      // for all
	onBarrier map[*func()]struct{} // are called at a mark
}

// callsOf are a session's.
type sessionStreams struct {
	open    map[orderstate.SeqNum]*Stream // by their openings
	account budget.Account
}

// Load is how many streaming calls there are, and how many bytes are kept for them.
type Load struct{ Calls, Bytes int }

func newStreams(app *App, d *Digests, effects *effectRunner, account *budget.Account) *streams {
	return &streams{streamRuntime: newStreamRuntime(app, d, effects), account: account, calls: map[orderstate.Session]*sessionStreams{},
		onBarrier: map[*func()]struct{}{}}
}

// Stream returns a streaming call by the name of its opening; nil if it isn't known, or no more.
func (m *Machine) Stream(id orderstate.MessageID) *Stream { return m.streams.get(id) }

func (ss *streams) get(id orderstate.MessageID) *Stream {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if calls := ss.calls[id.Session]; calls != nil {
		return calls.open[id.SeqNum]
	}
	return nil
}

func (ss *streams) put(st *Stream) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	calls := ss.calls[st.ID.Session]
	if calls == nil {
		calls = &sessionStreams{open: map[orderstate.SeqNum]*Stream{}, account: budget.SubAccount(ss.account)}
		ss.calls[st.ID.Session] = calls
	}
	calls.open[st.ID.SeqNum] = st
	ss.n++
	st.in.account = &calls.account
	calls.account.Add(st.in.size)
	st.out.setAccount(&calls.account)
}

// Deliver executes a message of a streaming call that was just ordered: the call's handler gets it,
// and goes on until it waits for more. In a turn.
func (m *Machine) Deliver(method *Method, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, body *Body) {
	defer m.finishRequest(method, o, answeredUpTo, body.streamReply(o.OrderNum), m.app.clock())
	m.streams.position.Reset(o, m.secret)
	m.streams.deliver(method, o, body.Payload)
	m.streams.runHandlers()
}

// Settle lets the handlers of streaming calls go on after Own, of which the last entry was a mark,
// or not. It runs user code, in a goroutine that this may end. In a turn.
func (m *Machine) FinishControl(barrier bool) {
	settled := make(chan struct{})
	go func() {
		defer close(settled)
		m.finishControl(barrier)
	}()
	<-settled
}

func (m *Machine) finishControl(barrier bool) {
	began := m.app.clock()
	defer func() { m.turnTime.Add(m.effects.excludeWait(m.app.clock() - began)) }()
	defer func() { m.streams.controls = m.streams.controls[:0] }()
	for _, o := range m.streams.controls { // one after the other, as they are replayed
		m.executeControl(o)
		m.endTurn(o.OrderNum, m.app.turns.method.Load())
	}
	m.executed.Store(uint64(max(m.Executed(), m.effects.last)))
	if barrier {
		m.streams.notifyBarrier()
	}
}

// follow lets those go on in a unary call's turn that wait for what it has changed.
func (ss *streams) runWaiters(t *turn.Turn) {
	if len(ss.waiting) > 0 {
		ss.position.CopyFrom(t.Position)
		ss.runHandlers()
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
	case in.Type != pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN:
		st := ss.get(orderstate.MessageID{Session: o.Session, SeqNum: in.Stream})
		if st != nil {
			st.handleInput(&in, o, message)
		}
		return st
	case method == nil:
		return nil
	}
	return ss.open(method, in.Caller, o, message)
}

// open begins a call. A method without a client's stream has its only message with the opening.
func (ss *streams) open(method *Method, caller metadata.MD, o orderstate.OrderInfo, message []byte) *Stream {
	st := newStream(ss.streamRuntime, method, caller, o)
	st.out.Progress = Progress{Inputs: 1, InputsAt: o.OrderNum, Received: 1}
	if !method.ClientStreams {
		st.out.Received = 0
		st.in.put(1, message)
		st.in.closed = true
		st.request = slices.Clone(st.in.queue)
	}
	ss.put(st)
	handler{st}.start()
	return st
}

// own does what an entry of the group's own does to streaming calls, without user code.
func (ss *streams) applyControl(o orderstate.OrderInfo, secret []byte) {
	if o.Kind != orderstate.Expire && o.Kind != orderstate.Abort {
		return
	}
	ss.position.Reset(o, secret)
	if o.Kind == orderstate.Abort {
		// Aborts that are ordered together precede all their results, including a skipped
		// cleanup's.
		if ss.skippedAt != 0 && ss.skippedAt == o.Time {
			ss.position.SkipEffects()
		}
		if st := ss.get(o.Message()); st != nil {
			st.abort(abortError(o))
		}
		return
	}
	ss.mu.Lock()
	calls := ss.calls[o.Session]
	delete(ss.calls, o.Session)
	if calls == nil {
		calls = new(sessionStreams)
	}
	ss.n -= len(calls.open)
	ss.mu.Unlock()
	for _, st := range sortedByOpening(maps.Values(calls.open)) {
		st.abort(abortError(o))
		st.out.setAccount(nil)
	}
}

// inOrder sorts calls by their openings' places.
func sortedByOpening(calls iter.Seq[*Stream]) []*Stream {
	return slices.SortedFunc(calls, func(a, b *Stream) int { return cmp.Compare(a.openedAt, b.openedAt) })
}

// all are the calls, in the order in which they were opened.
func (ss *streams) all() []*Stream {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	return sortedByOpening(func(yield func(*Stream) bool) {
		for _, calls := range ss.calls {
			for _, st := range calls.open {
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
func (m *Machine) PruneStreams(s orderstate.Session, upTo orderstate.SeqNum, open []uint64) (running []orderstate.SeqNum) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	calls := ss.calls[s]
	if calls == nil {
		return nil
	}
	for q, st := range calls.open {
		_, isOpen := slices.BinarySearch(open, uint64(q))
		switch {
		case q > upTo || isOpen:
		case st.out.hasEnded():
			delete(calls.open, q)
			ss.n--
			st.out.setAccount(nil)
		default:
			running = append(running, q)
		}
	}
	if len(calls.open) == 0 {
		delete(ss.calls, s)
	}
	slices.Sort(running)
	return running
}

// Running are the streaming calls of a session that haven't ended here.
func (m *Machine) RunningStreams(s orderstate.Session) (running []orderstate.SeqNum) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if calls := ss.calls[s]; calls != nil {
		for q, st := range calls.open {
			if !st.out.hasEnded() {
				running = append(running, q)
			}
		}
	}
	slices.Sort(running)
	return running
}

// Streams is what a session has of streaming calls here, and what all have.
func (m *Machine) StreamLoad(s orderstate.Session) (own, all Load) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if calls := ss.calls[s]; calls != nil {
		own = Load{len(calls.open), calls.account.Bytes()}
	}
	return own, Load{ss.n, ss.account.Bytes()}
}

// Unwind ends the handlers of streaming calls, whose state is of no use any more, and returns when
// they have ended: the next life has the same state (S16). If there are any, it takes a turn.
func (m *Machine) DrainStreams() {
	if len(m.streams.all()) == 0 || m.app.turns.acquire(context.Background()) != nil {
		return
	}
	defer m.app.turns.release()
	m.streams.drain()
}

// unwind is Unwind for who has a turn.
func (ss *streams) drain() {
	if disabled(ruleDrain) {
		return
	}
	ss.draining = true
	defer func() { ss.draining = false }()
	for _, st := range ss.all() {
		st.abort(errIncarnationEnded)
	}
	ss.runAll()
	ss.guard.Leave()
}

// empties forgets all calls, whose handlers have ended.
func (ss *streams) reset() {
	for _, st := range ss.all() {
		st.out.setAccount(nil)
	}
	ss.mu.Lock()
	defer ss.mu.Unlock()
	clear(ss.calls)
	ss.n = 0
}

// errBroken is what a call's handler is told that is ended from outside.
func abortError(o orderstate.OrderInfo) error {
	switch {
	case o.Kind == orderstate.Expire:
		return status.Error(codes.Canceled, "understudy: the caller's session has ended")
	case o.Digest == uint64(orderstate.ReplicaJoins):
		return status.Error(codes.Aborted, "understudy: a replica joins the group, and the handler can't be entered "+
			"again there, since it hasn't called understudy.Local, or keeps too much there: make the call again")
	}
	return status.Error(codes.Canceled, "understudy: the caller has gone")
}
