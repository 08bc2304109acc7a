package executor

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// maxStreamState limits the size of a StreamState message. Together with the largest queued input
// and output, it must fit in one message between replicas.
const maxStreamState = 512 << 10

// NonResumableStreams returns the open streams whose StreamState is missing or cannot be encoded,
// or which are excluded, and the method of one of them. They prevent checkpoints. The caller must
// hold the state lock.
func (m *Machine) NonResumableStreams() (method string, calls []orderstate.MessageID) {
	for _, st := range m.streams.all() {
		if st.out.hasEnded() {
			continue
		}
		if _, err := st.marshalState(); err != nil || m.streams.isExcluded(st) {
			method = st.Method.Name
			calls = append(calls, st.ID)
		}
	}
	return method, calls
}

// ExcludeStreams makes all streams of the given methods count as non-resumable until end is called.
func (m *Machine) ExcludeStreams(methods []string) (end func()) {
	ss := m.streams
	count := func(n int) {
		ss.mu.Lock()
		defer ss.mu.Unlock()
		for _, name := range methods {
			if m.app.methods[name] != nil { // a peer's list must not grow the map without limit
				ss.excluded[name] += n
			}
		}
	}
	count(1)
	return func() { count(-1) }
}

func (ss *streams) isExcluded(st *Stream) bool {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	return ss.excluded[st.Method.Name] > 0
}

// OnBarrier arranges for f to run, with the turn held, at the next checkpoint barrier: a log entry
// at which all open streams are resumable.
func (m *Machine) OnBarrier(f func()) (cancel func()) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	ss.onBarrier[&f] = struct{}{}
	return func() {
		ss.mu.Lock()
		defer ss.mu.Unlock()
		delete(ss.onBarrier, &f)
	}
}

// notifyBarrier runs and removes the OnBarrier callbacks. The caller must hold the state lock.
func (ss *streams) notifyBarrier() {
	ss.mu.Lock()
	waiting := slices.Collect(maps.Keys(ss.onBarrier))
	clear(ss.onBarrier)
	ss.mu.Unlock()
	for _, f := range waiting {
		(*f)()
	}
}

// states encodes all streams for a checkpoint. The caller must hold the state lock.
func (ss *streams) states() ([]*pb.StreamState, error) {
	var states []*pb.StreamState
	for _, st := range ss.all() {
		s, err := st.state()
		if err != nil {
			return nil, err
		}
		states = append(states, s)
	}
	return states, nil
}

// state encodes the stream for a checkpoint. It fails if the handler could not be resumed.
func (st *Stream) state() (*pb.StreamState, error) {
	header, trailer := st.turn.Metadata()
	s := &pb.StreamState{
		Session: uint64(st.ID.Session), Stream: uint64(st.ID.SeqNum), OpenedAt: uint64(st.openedAt),
		Method: st.Method.Name, Closed: st.in.closed, Header: wire.MetadataToProto(header),
		Trailer: wire.MetadataToProto(trailer), Caller: wire.MetadataToProto(st.caller), Waits: st.waitReasons(),
		Undo: st.undo(), Resumes: st.resumes, Protocol: st.turn.Protocol,
	}

	for _, c := range st.coroutines {
		s.WaitsSince = append(s.WaitsSince, c.waitSeq)
		s.WaitDeadlines = append(s.WaitDeadlines, 0)
		if c.wait != nil {
			s.WaitDeadlines[len(s.WaitDeadlines)-1] = c.wait.deadline
		}
	}

	queue := st.in.queue
	if !st.Method.ClientStreams { // a resumed handler, and the interceptors of a resumed RPC, receive it again
		queue = st.request
	}
	for _, q := range queue {
		s.Queue = append(s.Queue, q.message)
		s.QueueNumbers = append(s.QueueNumbers, q.number)
	}

	// An ended stream needs only its outputs, because a restore starts no handler for it.
	err := st.out.state(s)
	if err == nil && !s.Ended {
		s.Key = []byte(st.runtime.key)
		if s.Local, err = st.marshalState(); err == nil {
			s.LocalType = string(st.resume.state.ProtoReflect().Descriptor().FullName())
		}
	}
	return s, err
}

// marshalState encodes the message that the handler passed to understudy.StreamState.
func (st *Stream) marshalState() (b []byte, err error) {
	if st.runtime.app.replayLog != nil {
		err = errors.New("log replay cannot transfer an open stream")
	} else if st.resume.state == nil {
		err = errors.New("handler has not called understudy.StreamState")
	} else if b, err = proto.Marshal(st.resume.state); len(b) > maxStreamState {
		err = fmt.Errorf("understudy.StreamState has %d bytes (limit %d)", len(b), maxStreamState)
	}
	if err != nil {
		err = fmt.Errorf("replica: cannot resume %s: %w", st.Method.Name, err)
	}
	return b, err
}

// waitReasons returns the reason why each of the handler's coroutines is blocked, in start order.
func (st *Stream) waitReasons() (waits []string) {
	st.coroutines = slices.DeleteFunc(st.coroutines, func(c *coroutine) bool { return c.done })
	for _, c := range st.coroutines {
		waits = append(waits, c.waitReason)
	}
	return waits
}

// state adds the progress and the unacknowledged outputs to s.
func (out *sendQueue) state(s *pb.StreamState) (err error) {
	out.mu.Lock()
	defer out.mu.Unlock()

	s.Inputs = out.Inputs
	s.InputsAt = uint64(out.InputsAt)
	s.Received = out.Received
	s.Accepted = out.acked
	s.HeaderSent = out.headerSent
	s.Ended = out.ended
	s.LacksOutputs = out.lacksOutputs

	for _, o := range out.outputs {
		s.Outputs = append(s.Outputs, &pb.Output{Type: o.Type, Message: o.Message, OrderNum: uint64(o.OrderNum),
			OtherSession: o.OtherSession, Inputs: o.Inputs, InputsAt: uint64(o.InputsAt), Received: o.Received})
		if o.End != nil {
			s.End, err = replies.ToProto(orderstate.MessageID{}, o.End)
		}
	}
	return err
}

// restore is the inverse of state. The caller must have set out.acked, from which the outputs get
// their numbers.
func (out *sendQueue) restore(s *pb.StreamState) error {
	for _, o := range s.GetOutputs() {
		// put copies out.Progress to the output, so set it to the value that the output had.
		out.Progress = Progress{o.GetInputs(), orderstate.OrderNum(o.GetInputsAt()), o.GetReceived(), 0}
		output := Output{Type: o.GetType(), OrderNum: orderstate.OrderNum(o.GetOrderNum()),
			OtherSession: o.GetOtherSession(),
			Message:      o.GetMessage()}
		if output.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_END {
			var err error
			if output.End, err = replies.FromProto(s.GetEnd()); err != nil {
				return err
			}
		}
		out.put(output)
	}

	out.Progress = Progress{s.GetInputs(), orderstate.OrderNum(s.GetInputsAt()), s.GetReceived(), 0}
	out.headerSent = s.GetHeaderSent()
	out.ended = s.GetEnded()
	out.lacksOutputs = s.GetLacksOutputs()
	return nil
}

// restore recreates the streams of a checkpoint. Stacks cannot be transferred, so it restarts the
// handlers in opening order, and checks that each uses its StreamState to block at the same point
// as before. It returns a ResumeError if some do not. The streams in without get no handler. The
// caller must hold the state lock.
func (ss *streams) restore(states []*pb.StreamState, without map[orderstate.MessageID]ResumeFailure) error {
	restarted, err := ss.recreate(states, without)
	if err != nil {
		return err
	}

	// Run the handlers until they block. All must be scheduled first, because a handler's condition
	// may depend on other handlers.
	for _, rt := range ss.runtimes() {
		rt.runAll()
	}
	for _, r := range restarted {
		r.endRewind()
	}

	// Compare each handler with the checkpoint. Collect all failures, so that the caller does not
	// need another restore for each.
	var failures []ResumeFailure
	for _, r := range restarted {
		// The handler may have set its header and trailer a second time, or skipped that code.
		header := wire.MetadataFromProto(r.saved.GetHeader())
		trailer := wire.MetadataFromProto(r.saved.GetTrailer())
		r.stream.turn.RestoreMetadata(header, trailer)

		if err := r.stream.checkResumed(r.saved); err != nil {
			failures = append(failures, r.failure(err))
			continue
		}
		if err := r.stream.restoreWaits(r.saved); err != nil {
			return err
		}
	}

	if len(failures) > 0 {
		// A faulty handler can make a correct one fail by changing the state. With tables it
		// cannot, because Stream.commit drops the writes of a handler that resumes.
		if !ss.app.HasTables() {
			failures = firstCauses(failures)
		}
		return &ResumeError{failures}
	}

	for _, rt := range ss.runtimes() {
		rt.finishRestore()
	}
	return nil
}

// restartedStream is a stream whose handler a restore runs again. It points to the stream because
// streams.get would miss an abandoned one, which is removed as soon as its handler returns.
type restartedStream struct {
	stream    *Stream
	saved     *pb.StreamState
	endRewind func() // lets the handler see the current rows; see Stream.rewind
}

// recreate adds the streams of a checkpoint, and schedules their handlers without running them. It
// returns the streams that have a handler: those that had not ended, and are not in without.
func (ss *streams) recreate(
	states []*pb.StreamState, without map[orderstate.MessageID]ResumeFailure,
) (restarted []restartedStream, _ error) {
	for _, s := range states {
		st, err := ss.streamFromProto(s)
		if err != nil {
			return nil, err
		}
		if failure, ok := without[st.ID]; ok {
			st.markUnresumed(failure)
		}
		ss.put(st)

		if s.GetEnded() { // it remains only so that its client can fetch the last outputs
			st.abort(errStreamEnded)
			continue
		}
		if st.unresumed != nil {
			continue
		}

		endRewind, err := st.rewind(s.GetUndo())
		if err != nil {
			return nil, fmt.Errorf("replica: malformed stream %v in checkpoint", st.ID)
		}
		restarted = append(restarted, restartedStream{stream: st, saved: s, endRewind: endRewind})
		st.resume.active = true
		handler{st}.start()
	}
	return restarted, nil
}

// failure describes a handler that has not returned to its point in the checkpoint.
func (r restartedStream) failure(cause error) ResumeFailure {
	st := r.stream
	return ResumeFailure{
		ID:           st.ID,
		Method:       st.Method.Name,
		openedAt:     st.openedAt,
		key:          st.runtime.key,
		cause:        cause,
		hasState:     st.resume.state != nil && st.resume.mismatchedType == "",
		hadCondition: slices.Contains(r.saved.GetWaits(), waitsForCondition),
	}
}

// restoreWaits gives each blocked coroutine its saved rank and deadline. It would otherwise wake in
// another order, or time out in another turn, than on the other replicas.
func (st *Stream) restoreWaits(s *pb.StreamState) error {
	if len(s.GetWaitsSince()) != len(st.coroutines) || len(s.GetWaitDeadlines()) != len(st.coroutines) {
		return fmt.Errorf("replica: malformed stream %v in checkpoint", st.ID)
	}

	for i, c := range st.coroutines {
		c.waitSeq = s.GetWaitsSince()[i]
		if c.wait != nil {
			c.wait.deadline = cmp.Or(s.GetWaitDeadlines()[i], noDeadline)
		}
	}
	return nil
}

// checkResumed returns an error unless the restarted handler is blocked where s has saved it.
func (st *Stream) checkResumed(s *pb.StreamState) error {
	switch waits := st.waitReasons(); {
	case st.runtime.app.methods[st.Method.Name] != st.Method: // streamFromProto has substituted it
		return errors.New("this release does not have the method")
	case st.resume.mismatchedType != "":
		return fmt.Errorf("understudy.StreamState has type %s, but the checkpoint has %s",
			st.resume.mismatchedType, st.resume.restoredType)
	case st.resume.deviated:
		return errors.New("the handler writes, sets a timer or starts a side effect while it resumes")
	case st.out.hasEnded() || !slices.Equal(waits, s.GetWaits()):
		return fmt.Errorf("the handler waits for %q, but waited for %q at the checkpoint", waits, s.GetWaits())
	}
	return nil
}

// finishRestore puts the blocked coroutines in the order of the checkpoint.
func (rt *streamRuntime) finishRestore() {
	byWaitSeq := func(a, b *coroutine) int { return cmp.Compare(a.waitSeq, b.waitSeq) }
	slices.SortFunc(rt.waiting, byWaitSeq)
	rt.lastWaitSeq = 0
	for st := range rt.handlers {
		st.resume.active = false
		slices.SortFunc(st.writers, byWaitSeq)
		for _, c := range st.coroutines {
			rt.lastWaitSeq = max(rt.lastWaitSeq, c.waitSeq)
		}
	}
}

func streamID(s *pb.StreamState) orderstate.MessageID {
	return orderstate.MessageID{Session: orderstate.Session(s.GetSession()), SeqNum: orderstate.SeqNum(s.GetStream())}
}

// streamFromProto recreates a streaming call from a checkpoint, with its queued inputs and outputs.
// The caller then starts the handler again, which uses its saved understudy.StreamState to return
// to where it was blocked.
func (ss *streams) streamFromProto(s *pb.StreamState) (*Stream, error) {
	method := ss.app.methods[s.GetMethod()]
	if method == nil || !method.IsStreaming() {
		// This release lacks the method. Substitute a handler that fails, so that only this stream
		// is lost and not the whole checkpoint; see checkResumed.
		method = &Method{Name: s.GetMethod(), serve: func(any, grpc.ServerStream) error { return errUnresumed }}
	}

	// The checkpoint comes from a disk or a peer, so validate it. Sequence numbers start at 1.
	id := streamID(s)
	isDuplicate := ss.get(id) != nil
	hasNumberPerInput := len(s.GetQueue()) == len(s.GetQueueNumbers())
	if isDuplicate || id.SeqNum == 0 || !hasNumberPerInput {
		return nil, fmt.Errorf("replica: malformed stream %v in checkpoint", id)
	}
	o := orderstate.OrderInfo{Session: id.Session, SeqNum: id.SeqNum, OrderNum: orderstate.OrderNum(s.GetOpenedAt())}

	// A runtime schedules the handlers of one key. An ended stream, and any in a service without
	// tables, gets the default runtime. That has no key, so such a stream must not have saved one.
	rt := ss.streamRuntime
	if !s.GetEnded() {
		rt = ss.runtimeFor(string(s.GetKey()))
	}
	if rt.key != string(s.GetKey()) {
		return nil, fmt.Errorf("replica: malformed stream %v in checkpoint", id)
	}
	st := newStream(rt, method, wire.MetadataFromProto(s.GetCaller()), o, s.GetProtocol())

	// Restore the inputs that the handler has yet to receive. For a server-streaming call that is
	// the request, which the next checkpoint needs too.
	for i, message := range s.GetQueue() {
		st.in.put(s.GetQueueNumbers()[i], message)
	}
	if !method.ClientStreams {
		st.request = slices.Clone(st.in.queue)
	}
	st.in.closed = s.GetClosed()

	// Keep the saved StreamState for the handler. An empty one decodes as nil, which would tell the
	// handler that its call is new.
	st.resume.restored = s.GetLocal()
	if st.resume.restored == nil {
		st.resume.restored = []byte{}
	}
	st.resume.restoredType = s.GetLocalType()

	// Waits[0] is where the handler's main coroutine was blocked. If that was Recv or Send, it had
	// passed any understudy.Wait on the way there, and must pass it again.
	st.resume.pastCondition = len(s.GetWaits()) > 0 && s.GetWaits()[0] != waitsForCondition

	st.out.acked = s.GetAccepted()
	st.resumes = s.GetResumes()
	return st, st.out.restore(s)
}
