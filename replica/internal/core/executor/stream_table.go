package executor

import (
	"cmp"
	"context"
	"iter"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// streams holds a machine's streaming calls. Client messages and aborts reach them only through the
// log.
type streams struct {
	*streamRuntime // unused with tables

	mu        sync.Mutex // guards the fields below
	calls     map[orderstate.Session]sessionStreams
	overShare map[orderstate.MessageID]struct{} // see TakeOverShare
	byKey     map[string]*streamRuntime         // the keys with running handlers
	onBarrier map[*func()]struct{}              // callbacks for the next checkpoint barrier
	excluded  map[string]int                    // by method, the number of unfinished calls of ExcludeStreams
}

// sessionStreams holds the streams of one session, by the sequence number of the opening message.
type sessionStreams map[orderstate.SeqNum]*Stream

func newStreams(m *Machine) *streams {
	return &streams{streamRuntime: newStreamRuntime(m),
		calls:     map[orderstate.Session]sessionStreams{},
		overShare: map[orderstate.MessageID]struct{}{},
		byKey:     map[string]*streamRuntime{},
		excluded:  map[string]int{},
		onBarrier: map[*func()]struct{}{}}
}

// Stream returns the stream that message id opened, or nil.
func (m *Machine) Stream(id orderstate.MessageID) *Stream { return m.streams.get(id) }

func (ss *streams) get(id orderstate.MessageID) *Stream {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	return ss.calls[id.Session][id.SeqNum]
}

// put adds a stream, and charges it to its caller until discharge.
func (ss *streams) put(st *Stream) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if ss.calls[st.ID.Session] == nil {
		ss.calls[st.ID.Session] = sessionStreams{}
	}
	ss.calls[st.ID.Session][st.ID.SeqNum] = st

	account := ss.m.Ledger.Account(st.user())
	st.memory = account.OpenOrdered(func() bool { return ss.abortOverShare(st) })
	st.memory.Identify(admission.StreamID{Session: uint64(st.ID.Session), Call: uint64(st.ID.SeqNum)})
	request := st.Request()
	size := admission.Overhead + admission.MetadataSize(st.caller) + len(request) + st.Method.Expansion(request)
	st.memory.Keep(size)
	st.memory.Add(st.in.size)
	st.in.memory = st.memory
	st.out.setMemory(st.memory)
}

// user returns the user that pays for the stream.
func (st *Stream) user() admission.User {
	if names := st.caller[wire.ConnectionKey]; len(names) > 0 {
		return admission.User{Kind: admission.Connection, Name: names[0]}
	}
	return admission.UserOf(wire.Principal(st.caller), uint64(st.ID.Session))
}

// chargeState updates the charge for the StreamState of a handler that has blocked. Measuring takes
// time in proportion to the state, so it is skipped until the state may have grown by an eighth.
// Only the primary aborts, by an entry of the log, so the replicas need not agree on the charge.
func chargeState(c *coroutine) {
	const bytesPerRun = 256
	st, ok := c.owner.(*Stream)
	if !ok || st.resume.state == nil {
		return
	}

	// Estimate the growth: a constant for each run, plus the messages that RecvMsg has counted.
	r := &st.resume
	r.untilMeasured -= bytesPerRun
	if r.untilMeasured > 0 {
		return
	}

	encoded, _ := proto.Marshal(r.state) // it returns the part before an invalid field
	size := len(encoded) + wire.SizerOf(r.state.ProtoReflect().Descriptor()).Expansion(encoded)
	st.memory.Keep(size - r.size)
	r.size = size
	r.untilMeasured = max(size/8, admission.Overhead)
}

// discharge undoes the charges of put. The caller must hold streams.mu.
func (st *Stream) discharge() {
	st.memory.Close()
	st.out.setMemory(nil)
}

// abortOverShare makes the primary abort a running stream, and reports whether it will. It is
// called when the stream's user exceeds its share of memory. An abort is a log entry, so a backup
// cannot decide on one.
func (ss *streams) abortOverShare(st *Stream) bool {
	if !ss.m.isLeading() || !st.isRunning() {
		return false
	}
	ss.mu.Lock()
	defer ss.mu.Unlock()
	ss.overShare[st.ID] = struct{}{}
	return true
}

// TakeOverShare returns the streams that the primary must abort because their callers hold too much
// memory, each once and in no particular order.
func (m *Machine) TakeOverShare() (calls []orderstate.MessageID) {
	m.streams.mu.Lock()
	defer m.streams.mu.Unlock()
	calls = slices.Collect(maps.Keys(m.streams.overShare))
	clear(m.streams.overShare)
	return calls
}

// route queues the turn's message on its stream, or opens a stream, and sets t.stream. It runs in
// log order, so the next entry finds the stream's key even if this turn has not run yet.
func (ss *streams) route(t *Turn) {
	var st *Stream
	switch in := t.input; {
	case t.entry.Kind == orderstate.Abort, t.entry.Kind == orderstate.Resume:
		st = ss.get(t.entry.Message())
	case in == nil: // the entry is not a valid stream message
	case in.opens():
		st = newStream(ss.runtimeFor(t.streamKey()), t.method, in.Caller, t.entry, t.protocol)
		ss.open(st, in.message)
	default:
		st = ss.get(orderstate.MessageID{Session: t.entry.Session, SeqNum: in.Stream})
		if st != nil {
			st.handleInput(&in.Input, t.entry, in.message)
		}
	}

	if st.isRunning() {
		t.stream = st
	}
}

// open adds a stream and schedules its handler. For a server-streaming method, message is the
// request.
func (ss *streams) open(st *Stream, message []byte) {
	// The opening is input 1. It counts as received at once, unless it holds the request, which the
	// handler must first take from the inbox.
	st.out.Progress = Progress{Inputs: 1, InputsAt: st.openedAt, Received: 1}
	if !st.Method.ClientStreams {
		st.out.Received = 0
		st.in.put(1, message)
		st.in.closed = true
		st.request = slices.Clone(st.in.queue)
	}

	ss.put(st)
	handler{st}.start()
}

// applyControl aborts the streams that an Abort or Expire entry affects. It runs no user code.
func (ss *streams) applyControl(o orderstate.OrderInfo, secret []byte) {
	ss.position.Reset(o, secret)
	switch o.Kind {
	case orderstate.Abort:
		if st := ss.get(o.Message()); st != nil {
			st.abort(abortError(o))
		}
	case orderstate.Expire:
		for _, st := range ss.removeSession(o.Session) {
			st.abort(abortError(o))
		}
	}
}

// removeSession removes the streams of a session, and returns them in opening order.
func (ss *streams) removeSession(s orderstate.Session) []*Stream {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	calls := ss.calls[s]
	delete(ss.calls, s)
	for _, st := range calls {
		st.discharge()
	}
	return sortedByOpening(maps.Values(calls))
}

func sortedByOpening(calls iter.Seq[*Stream]) []*Stream {
	return slices.SortedFunc(calls, func(a, b *Stream) int { return cmp.Compare(a.openedAt, b.openedAt) })
}

// all returns the streams in opening order.
func (ss *streams) all() []*Stream {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	return sortedByOpening(func(yield func(*Stream) bool) {
		for _, calls := range ss.calls {
			for _, st := range calls {
				if !yield(st) {
					return
				}
			}
		}
	})
}

// PruneStreams handles a client's sorted list of open streams, which covers those opened up to
// upTo. It removes unlisted streams that have ended, and returns unlisted streams that are still
// running. The caller should abort those.
func (m *Machine) PruneStreams(
	s orderstate.Session, upTo orderstate.SeqNum, open []uint64,
) (running []orderstate.SeqNum) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()

	calls := ss.calls[s]
	for q, st := range calls {
		_, isOpen := slices.BinarySearch(open, uint64(q))
		switch {
		case q > upTo || isOpen: // the stream is newer than the list, or the client still uses it
		case st.out.hasEnded():
			delete(calls, q)
			st.discharge()
		default:
			st.abandoned = true
			running = append(running, q)
		}
	}

	if len(calls) == 0 {
		delete(ss.calls, s)
	}
	slices.Sort(running)
	return running
}

// removeIfAbandoned removes a stream that has just ended if no client will fetch its outputs. A
// stream is abandoned once its client no longer lists it as open.
func (ss *streams) removeIfAbandoned(st *Stream) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if st.abandoned {
		delete(ss.calls[st.ID.Session], st.ID.SeqNum)
		st.discharge()
	}
}

// StreamingSessions returns a new set of the sessions that have streams, including ended ones that
// PruneStreams has not removed.
func (m *Machine) StreamingSessions() map[orderstate.Session]struct{} {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	sessions := make(map[orderstate.Session]struct{}, len(ss.calls))
	for s := range ss.calls {
		sessions[s] = struct{}{}
	}
	return sessions
}

// RunningStreams returns the streams of a session whose handlers have not returned.
func (m *Machine) RunningStreams(s orderstate.Session) (running []orderstate.SeqNum) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	for q, st := range ss.calls[s] {
		if !st.out.hasEnded() {
			running = append(running, q)
		}
	}
	slices.Sort(running)
	return running
}

// DrainStreams aborts all streaming handlers and waits for them to return, so that they cannot
// modify the state in the next incarnation. It acquires the turn if there are any streams.
func (m *Machine) DrainStreams() {
	if len(m.streams.all()) == 0 || m.LockState(context.Background()) != nil {
		return
	}
	defer m.UnlockState()
	m.streams.drain()
}

// drain is like DrainStreams, but the caller must hold the state lock. disabled is true only in
// mutation tests.
func (ss *streams) drain() {
	if disabled(ruleDrain) {
		return
	}
	for _, rt := range ss.runtimes() {
		rt.drain()
	}
}

// drain aborts the handlers of rt, and runs them outside the log so that they return.
func (rt *streamRuntime) drain() {
	rt.draining = true
	defer func() { rt.draining = false }()
	for _, st := range sortedByOpening(maps.Keys(rt.handlers)) {
		st.abort(errIncarnationEnded)
	}
	rt.runAll()
	rt.current.leaveExecutions()
}

// reset removes all streams. Their handlers must have returned.
func (ss *streams) reset() {
	all := ss.all()
	ss.mu.Lock()
	defer ss.mu.Unlock()
	for _, st := range all {
		st.discharge()
	}
	clear(ss.calls)
	clear(ss.byKey)
	ss.unresumed = nil
}

// ErrOverShare ends a stream or a session whose memory other users need.
var ErrOverShare = status.Error(codes.ResourceExhausted, "understudy: the caller holds more than its share "+
	"of memory; open fewer streams and connections, read their messages, or raise replica.WithMemoryLimit")

// abortError returns the status of a stream that control entry o aborts.
//
// The Digest field of an Abort entry holds its orderstate.Cause.
func abortError(o orderstate.OrderInfo) error {
	switch {
	case o.Kind == orderstate.Expire:
		return status.Error(codes.Canceled, "understudy: client session has ended")
	case o.Digest == uint64(orderstate.OverShare):
		return ErrOverShare
	case o.Digest == uint64(orderstate.SlotMoves):
		return errSlotMoved
	case o.Digest == uint64(orderstate.ResumeFailed), o.Digest == uint64(orderstate.HandlerLost):
		return errUnresumed
	case o.Digest == uint64(orderstate.ReplicaJoins):
		return status.Error(codes.Aborted, "understudy: stream aborted so that a replica can join: "+
			"its handler's understudy.StreamState is missing, too large or wrong; retry the call")
	}
	return status.Error(codes.Canceled, "understudy: client canceled the call or disconnected")
}
