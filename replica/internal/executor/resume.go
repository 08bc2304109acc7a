package executor

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has streaming calls in snapshots. A handler's stack is state, and can't be sent: so the
// replica that joins calls the handler again, which finds what it has put into understudy.Local,
// and goes to where it waited (S15).

// maxLocal bounds what a call may keep in understudy.Local: with the largest messages that wait in
// both directions it must fit in one message between replicas.
const maxLocal = 512 << 10

// Stays names a method whose streaming calls can't go to another replica now, since its handler
// hasn't called understudy.Local, or keeps there what can't be sent, and all such calls. In a turn.
func (m *Machine) Stays() (method string, calls []orderstate.MessageID) {
	for _, st := range m.streams.all() {
		if st.out.hasEnded() {
			continue
		}
		if _, err := st.local(); err != nil {
			method, calls = st.Method.Name, append(calls, st.ID)
		}
	}
	return method, calls
}

// AtMark lets f be called in the next turn that is a mark: there no streaming call is open that
// can't go to another replica. forget takes that back.
func (m *Machine) AtMark(f func()) (forget func()) {
	ss := m.streams
	ss.mu.Lock()
	defer ss.mu.Unlock()
	ss.marks[&f] = struct{}{}
	return func() {
		ss.mu.Lock()
		defer ss.mu.Unlock()
		delete(ss.marks, &f)
	}
}

// marked calls those who wait for a mark, which has just been executed. In its turn.
func (ss *streams) marked() {
	ss.mu.Lock()
	waiting := slices.Collect(maps.Keys(ss.marks))
	clear(ss.marks)
	ss.mu.Unlock()
	for _, f := range waiting {
		(*f)()
	}
}

// states are all streaming calls, for a snapshot. In a turn.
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

func (st *Stream) state() (*pb.StreamState, error) {
	header, trailer := st.turn.Metadata()
	s := &pb.StreamState{
		Session: uint64(st.ID.Session), Stream: uint64(st.ID.SeqNum), OpenedAt: uint64(st.openedAt),
		Method: st.Method.Name, Closed: st.in.closed, Header: wire.MetadataToProto(header),
		Trailer: wire.MetadataToProto(trailer), Caller: wire.MetadataToProto(st.caller), Waits: st.waits(),
	}
	for _, c := range st.threads {
		s.WaitsSince = append(s.WaitsSince, c.since)
	}
	queue := st.in.queue
	if !st.Method.ClientStreams && !st.out.hasEnded() { // the handler that is entered again receives it again
		queue = st.request
	}
	for _, q := range queue {
		s.Queue, s.QueueNumbers = append(s.Queue, q.message), append(s.QueueNumbers, q.number)
	}
	err := st.out.state(s)
	if err == nil && !s.Ended {
		if s.Local, err = st.local(); err == nil {
			s.LocalType = string(st.again.local.ProtoReflect().Descriptor().FullName())
		}
	}
	return s, err
}

// local is what the handler keeps in understudy.Local.
func (st *Stream) local() (b []byte, err error) {
	if st.again.local == nil {
		err = errors.New("its handler hasn't called understudy.Local")
	} else if b, err = proto.Marshal(st.again.local); len(b) > maxLocal {
		err = fmt.Errorf("it keeps %d bytes in understudy.Local, at most %d may be", len(b), maxLocal)
	}
	if err != nil {
		err = fmt.Errorf("replica: %s can't be entered again: %w", st.Method.Name, err)
	}
	return b, err
}

// waits is what the handler's goroutines wait for, in the order in which they have begun.
func (st *Stream) waits() (waits []string) {
	st.threads = slices.DeleteFunc(st.threads, func(c *coroutine) bool { return c.over })
	for _, c := range st.threads {
		waits = append(waits, c.parked)
	}
	return waits
}

func (out *outbox) state(s *pb.StreamState) (err error) {
	out.mu.Lock()
	defer out.mu.Unlock()
	s.Inputs, s.InputsAt, s.Received = out.Inputs, uint64(out.InputsAt), out.Received
	s.Accepted, s.HeaderSent, s.Ended = out.taken, out.headed, out.ended
	for _, o := range out.outputs {
		s.Outputs = append(s.Outputs, &pb.Output{Part: o.Part, Message: o.Message, OrderNum: uint64(o.OrderNum),
			Foreign: o.Foreign, Inputs: o.Inputs, InputsAt: uint64(o.InputsAt), Received: o.Received})
		if o.End != nil {
			s.End, err = replyToProto(orderstate.MessageID{}, o.End)
		}
	}
	return err
}

func (out *outbox) restore(s *pb.StreamState) error {
	for _, o := range s.GetOutputs() {
		out.Progress = Progress{o.GetInputs(), orderstate.OrderNum(o.GetInputsAt()), o.GetReceived(), 0}
		said := Output{Part: o.GetPart(), OrderNum: orderstate.OrderNum(o.GetOrderNum()), Foreign: o.GetForeign(),
			Message: o.GetMessage()}
		if said.Part == pb.Part_PART_END {
			var err error
			if said.End, err = replyFromProto(s.GetEnd()); err != nil {
				return err
			}
		}
		out.say(said)
	}
	out.Progress = Progress{s.GetInputs(), orderstate.OrderNum(s.GetInputsAt()), s.GetReceived(), 0}
	out.headed, out.ended = s.GetHeaderSent(), s.GetEnded()
	return nil
}

// restore makes the streaming calls those of a snapshot, and enters their handlers again, in the
// order in which they were opened. In a turn.
func (ss *streams) restore(states []*pb.StreamState) error {
	for _, s := range states {
		st, err := ss.restored(s)
		if err != nil {
			return err
		}
		ss.put(st)
		if s.GetEnded() {
			st.breaks(errOver)
			continue
		}
		st.again.enters, st.again.passes = true, len(s.GetWaits()) > 0 && s.GetWaits()[0] != "a condition"
		handler{st}.begins()
	}
	ss.settle() // once all have begun: what one waits for may be up to what others do there
	for _, s := range states {
		st := ss.get(streamID(s))
		if s.GetEnded() {
			continue
		}
		st.turn.Restore(wire.MetadataFromProto(s.GetHeader()), wire.MetadataFromProto(s.GetTrailer()))
		if st.again.another != "" {
			return fmt.Errorf("replica: %s was entered again, and calls understudy.Local with a %s, where it had a "+
				"%s: is this another version of the service?", s.GetMethod(), st.again.another, st.again.of)
		}
		if waits := st.waits(); st.again.strays || st.out.hasEnded() || !slices.Equal(waits, s.GetWaits()) {
			return fmt.Errorf("replica: %s was entered again, and waits for %q, where it waited for %q: whatever its "+
				"handler puts into understudy.Local must be true each time it waits, and bring it there", s.GetMethod(),
				waits, s.GetWaits())
		}
		if len(s.GetWaitsSince()) != len(st.threads) {
			return fmt.Errorf("replica: streaming call %v of a snapshot is malformed", st.ID)
		}
		for i, c := range st.threads {
			c.since = s.GetWaitsSince()[i]
		}
	}
	inTurn := func(a, b *coroutine) int { return cmp.Compare(a.since, b.since) }
	slices.SortFunc(ss.waiting, inTurn)
	ss.awaited = 0
	for _, st := range ss.all() {
		st.again.enters = false
		slices.SortFunc(st.writers, inTurn)
		for _, c := range st.threads {
			ss.awaited = max(ss.awaited, c.since)
		}
	}
	return nil
}

func streamID(s *pb.StreamState) orderstate.MessageID {
	return orderstate.MessageID{Session: orderstate.Session(s.GetSession()), SeqNum: orderstate.SeqNum(s.GetStream())}
}

// restored is a streaming call as a snapshot has it, without its handler.
func (ss *streams) restored(s *pb.StreamState) (*Stream, error) {
	method := ss.app.methods[s.GetMethod()]
	if method == nil || !method.IsStreaming() {
		return nil, fmt.Errorf("replica: a snapshot has a streaming call of %s, which isn't such a method here: is "+
			"this another version of the service?", s.GetMethod())
	}
	id := streamID(s)
	if ss.get(id) != nil || id.SeqNum == 0 || len(s.GetQueue()) != len(s.GetQueueNumbers()) {
		return nil, fmt.Errorf("replica: streaming call %v of a snapshot is malformed", id)
	}
	o := orderstate.OrderInfo{Session: id.Session, SeqNum: id.SeqNum, OrderNum: orderstate.OrderNum(s.GetOpenedAt())}
	st := newStream(ss.stage, method, wire.MetadataFromProto(s.GetCaller()), o)
	for i, message := range s.GetQueue() {
		st.in.put(s.GetQueueNumbers()[i], message)
	}
	if !method.ClientStreams {
		st.request = slices.Clone(st.in.queue)
	}
	st.in.closed = s.GetClosed()
	if st.again.restored = s.GetLocal(); st.again.restored == nil { // an empty message
		st.again.restored = []byte{}
	}
	st.again.of = s.GetLocalType()
	st.out.taken = s.GetAccepted()
	return st, st.out.restore(s)
}
