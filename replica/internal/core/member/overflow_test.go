package member

import (
	"context"
	"math"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// newBackloggedPrimary returns a primary with unacknowledged entries, and their session's stream.
func newBackloggedPrimary(t testing.TB, entries int) (*State, *SessionStream) {
	t.Helper()
	m := newTestPrimary(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.mu.Lock()
	defer m.mu.Unlock()
	m.primary().lease.Confirm(math.MaxInt64 / 2)
	opening, _, _ := m.primary().state.Open(orderstate.Nonce{1}, 1, nil, m.primary().now())
	if _, err := m.primary().state.Acknowledge("backup", 1, opening.OrderNum); err != nil {
		t.Fatal(err)
	}
	m.primary().state.Attach("backup", opening.Session)
	cs := &SessionStream{m: m, session: opening.Session, bound: true, out: newSendQueue[pb.AttachResponse](nil,
		func(err error) { t.Errorf("stream closed: %v", err) })}
	m.clients.bySession[cs.session] = cs
	orderMore(m, cs.session, 1, entries)
	return m, cs
}

func orderMore(m *State, s orderstate.Session, first orderstate.SeqNum, n int) {
	for q := first; q < first+orderstate.SeqNum(n); q++ {
		m.primary().state.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: s, SeqNum: q},
			Digest: uint64(q)},
			m.primary().now())
	}
}

// replyHeader returns the header of the reply to entry k, for a client that holds no entries.
func replyHeader(t testing.TB, m *State, cs *SessionStream, k orderstate.OrderNum) *wire.Header {
	t.Helper()
	r := &Request{primary: m.primary()}
	r.account.Store(m.clients.ownAccount(0))
	r.MessageID = orderstate.MessageID{Session: cs.session, SeqNum: orderstate.SeqNum(k - 1)}
	h := &wire.Header{OrderNum: k}
	if err := r.Reply(context.Background(), 0, h, RPC{}); err != nil {
		t.Fatal(err)
	}
	return h
}

// newTestClient returns a client's order state in epoch 1.
func newTestClient(t testing.TB) *orderstate.Source {
	t.Helper()
	s := orderstate.NewSource()
	s.NewEpoch(1)
	if err := s.Start(1, 1, 1, nil); err != nil {
		t.Fatal(err)
	}
	return s
}

func receiveAll(t testing.TB, s *orderstate.Source, announced ...orderstate.Announcement) {
	t.Helper()
	for _, r := range announced {
		if err := s.Receive(r); err != nil {
			t.Fatal(err)
		}
	}
}

// drain delivers all queued runs to s, checks their sizes and seals, and returns their total bytes.
func drain(t testing.TB, cs *SessionStream, s *orderstate.Source) (bytes int) {
	t.Helper()
	for out := cs.Next(); out != nil; out = cs.Next() {
		if cs.out.next != nil && len(cs.out.wake) == 0 {
			t.Error("messages remain queued, but the sender was not woken")
		}
		runs, err := wire.RunsFromProto(out.GetSourceOrderInfo())
		if err != nil {
			t.Fatal(err)
		}
		for i, r := range runs {
			bytes += len(r.Sealed)
			if i > 0 && proto.Size(out) > wire.ChunkSize+1<<10 {
				t.Errorf("message has %d bytes in %d runs, want at most one chunk", proto.Size(out), len(runs))
			}
			if _, err := cs.m.seal.Open(r); err != nil {
				t.Error(err)
			}
		}
		receiveAll(t, s, runs...)
	}
	return bytes
}

// An idle session makes many concurrent calls after many entries were ordered. The entries that do
// not fit in the reply headers are sent on the stream exactly once, in messages of bounded size.
func TestOverflowIsAnnouncedOnce(t *testing.T) {
	t.Parallel()
	const entries, callers = 20_000, 64
	m, cs := newBackloggedPrimary(t, entries)
	s := newTestClient(t)
	last := m.primary().state.Last()
	for i := range orderstate.OrderNum(callers) {
		h := replyHeader(t, m, cs, last-(i*37)%callers) // out of order
		if h.Size() > wire.MaxHeader {
			t.Errorf("header has %d bytes, want at most wire.MaxHeader", h.Size())
		}
		if i > 0 && len(h.SourceOrderInfo) > 0 && h.SourceOrderInfo[0].First <= cs.announced {
			t.Errorf("reply carries %v, but the stream already has the entries up to %d",
				h.SourceOrderInfo[0].Envelope, cs.announced)
		}
		receiveAll(t, s, h.SourceOrderInfo...)
	}
	if bytes := drain(t, cs, s); bytes > 20*entries {
		t.Errorf("stream carried %d bytes for %d entries, want at most 20 each", bytes, entries)
	}
	if s.HeldUpTo() != last {
		t.Errorf("client holds entries up to %d, want %d", s.HeldUpTo(), last)
	}
	m.mu.Lock()
	orderMore(m, cs.session, entries+1, 1000)
	m.mu.Unlock()
	last = m.primary().state.Last()
	receiveAll(t, s, replyHeader(t, m, cs, last).SourceOrderInfo...)
	if bytes := drain(t, cs, s); bytes > 20*1000 {
		t.Errorf("stream carried %d bytes for %d more entries, want at most 20 each", bytes, 1000)
	}
	if s.HeldUpTo() != last {
		t.Errorf("client holds entries up to %d, want %d", s.HeldUpTo(), last)
	}
}

// Concurrent replies can produce overlapping runs.
func TestOverlappingRunsAreAnnouncedOnce(t *testing.T) {
	t.Parallel()
	m, cs := newBackloggedPrimary(t, 1000)
	first := m.primary().state.Multicast(cs.session, 0, 600, nil)
	m.mu.Lock()
	for _, upTo := range []orderstate.OrderNum{600, 600, 400, 1000} {
		cs.announce(m.primary().state.Multicast(cs.session, 0, upTo, nil))
	}
	m.mu.Unlock()
	out := cs.Next().GetSourceOrderInfo()
	if len(out) != 2 || out[0].GetFirst() != uint64(first.First) || out[0].GetCount() != uint32(first.Count) ||
		out[1].GetFirst() != 601 || out[1].GetCount() != 400 {
		t.Errorf("stream carried %v, want one run up to 600 and one from 601 to 1000", out)
	}
}

// The entries sent on the previous stream may have been lost.
func TestNewStreamResendsOrder(t *testing.T) {
	t.Parallel()
	m, cs := newBackloggedPrimary(t, 1000)
	last := m.primary().state.Last()
	replyHeader(t, m, cs, last)
	cs = &SessionStream{m: m, session: cs.session, bound: true,
		out: newSendQueue[pb.AttachResponse](nil, cs.out.cancel)}
	m.mu.Lock()
	m.clients.bySession[cs.session] = cs
	m.mu.Unlock()
	s := newTestClient(t)
	receiveAll(t, s, replyHeader(t, m, cs, last).SourceOrderInfo...)
	drain(t, cs, s)
	if s.HeldUpTo() != last {
		t.Errorf("client holds entries up to %d, want %d", s.HeldUpTo(), last)
	}
}

func TestOrderRequestResendsLostEntries(t *testing.T) {
	t.Parallel()
	m, cs := newBackloggedPrimary(t, 1000)
	last := m.primary().state.Last()
	h := replyHeader(t, m, cs, last)
	for cs.Next() != nil { // discard the queued entries
	}
	s := newTestClient(t)
	receiveAll(t, s, h.SourceOrderInfo...)
	err := cs.Receive(&pb.AttachRequest{OrderRequest: &pb.OrderRequest{Epoch: 1, HeldUpTo: uint64(s.HeldUpTo())}})
	if err != nil {
		t.Fatal(err)
	}
	drain(t, cs, s)
	if s.HeldUpTo() != last {
		t.Errorf("client holds entries up to %d, want %d", s.HeldUpTo(), last)
	}
}

// Clients reject runs with more than wire.MaxRun entries.
func TestRunsDoNotExceedMaxRun(t *testing.T) {
	t.Parallel()
	m, cs := newBackloggedPrimary(t, 2*wire.MaxRun+10)
	s := newTestClient(t)
	last := m.primary().state.Last()
	receiveAll(t, s, replyHeader(t, m, cs, last).SourceOrderInfo...)
	drain(t, cs, s)
	if s.HeldUpTo() != last {
		t.Errorf("client holds entries up to %d, want %d", s.HeldUpTo(), last)
	}
}

// A reply can look up its stream just before the stream ends. Queueing on it would leak quota.
func TestNothingIsQueuedOnEndedStreams(t *testing.T) {
	t.Parallel()
	m, cs := newBackloggedPrimary(t, 1000)
	cs.out.account = &m.Memory.Queues
	cs.Detach()
	m.mu.Lock()
	defer m.mu.Unlock()
	pr := m.primary()
	cs.overflow(pr.state.Multicast(cs.session, 0, pr.state.Last(), nil))
	if n := m.Memory.Queues.Bytes(); n != 0 {
		t.Errorf("%d bytes are queued, want 0", n)
	}
}

// holdOutputs returns the headers of one output for each of the first entries after the session's
// opening, each on a streaming call of its own. The session has the given number of such calls.
func holdOutputs(t *testing.T, cs *SessionStream, streams, outputs int) (headers []*wire.Header) {
	t.Helper()
	cs.ticks.record(1, cs.m.Clock())
	info := &sessionInfo{streamRPCs: make([]*streamRPC, streams)}
	for i := range outputs {
		s := &StreamingCall{Call: orderstate.MessageID{Session: cs.session, SeqNum: orderstate.SeqNum(i + 1)},
			m: cs.m, pr: cs.m.primary(), info: info}
		h := &wire.Header{OrderNum: orderstate.OrderNum(i + 2), StreamFields: new(wire.StreamFields)}
		if err := s.Hold(t.Context(), h, false); err != nil {
			t.Fatal(err)
		}
		headers = append(headers, h)
	}
	return headers
}

// FIG. 8: such outputs need no message on the session stream, however many streams are idle.
func TestOutputsThatRepeatLittleCarryAllTheirEntries(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ streams, outputs int }{{1, 1}, {maxHeaderCalls, maxHeaderCalls}, {1000, 1}} {
		_, cs := newBackloggedPrimary(t, c.outputs)
		for _, h := range holdOutputs(t, cs, c.streams, c.outputs) {
			s := newTestClient(t)
			receiveAll(t, s, h.SourceOrderInfo...)
			if s.HeldUpTo() != h.OrderNum {
				t.Errorf("%+v: the output of entry %d carries the entries up to %d", c, h.OrderNum, s.HeldUpTo())
			}
		}
		if out := cs.Next(); out != nil {
			t.Errorf("%+v: the session stream carries %v", c, out)
		}
	}
}

func TestEntriesThatOutputsOmitReachTheClient(t *testing.T) {
	t.Parallel()
	const streams = 64
	for _, isLost := range []bool{false, true} {
		m, cs := newBackloggedPrimary(t, streams)
		s := newTestClient(t)
		headers := holdOutputs(t, cs, streams, streams)
		for _, h := range headers {
			receiveAll(t, s, h.SourceOrderInfo...)
		}
		last := orderstate.Reply{Epoch: 1, OrderNum: headers[streams-1].OrderNum}
		if d := s.Accept(last); d != orderstate.Wait {
			t.Errorf("decision without the session stream = %v, want wait", d)
		}
		if isLost {
			cs = newBoundStream(m, cs.session)
			request := &pb.OrderRequest{Epoch: 1, HeldUpTo: uint64(s.HeldUpTo())}
			if err := cs.Receive(&pb.AttachRequest{OrderRequest: request}); err != nil {
				t.Fatal(err)
			}
		}
		drain(t, cs, s)
		if d := s.Accept(last); d != orderstate.Accept {
			t.Errorf("stream lost: %t: decision = %v, want accept", isLost, d)
		}
	}
}
