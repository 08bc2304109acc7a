package member

import (
	"context"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// addSessions gives a backup the given number of sessions, and returns their streams.
func addSessions(t testing.TB, m *State, sessions int) []*SessionStream {
	t.Helper()
	var states []orderstate.SessionState
	var all []*SessionStream
	for n := range orderstate.Session(sessions) {
		states = append(states, orderstate.SessionState{Session: n + 1, Nonce: orderstate.Nonce{byte(n), byte(n >> 8)}})
		cs := &SessionStream{m: m, bound: true, session: n + 1, out: newSendQueue[pb.AttachResponse](nil, nil)}
		m.clients.attached[cs] = struct{}{}
		m.clients.bySession[n+1] = cs
		all = append(all, cs)
	}
	h, err := orderstate.NewHistory(orderstate.OrderNum(sessions), 0, nil, states)
	if err == nil {
		m.backup().state, err = orderstate.NewBackup(h, 1, orderstate.OrderNum(sessions)+1)
	}
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// logTestFrame logs a request of the given size, as Receive would.
func (cs *SessionStream) logTestFrame(q orderstate.SeqNum, size int) bool {
	return cs.logFrame(orderstate.Message{MessageID: orderstate.MessageID{Session: cs.session, SeqNum: q},
		Digest: uint64(q), Size: size})
}

// A session's unordered frames are limited to its share of a backup's memory and to 8,192 requests.
// The backup drops and counts the excess, without affecting other sessions.
func TestUnorderedFramesAreBoundedForEachSession(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	streams := addSessions(t, m, 20)
	hostile := streams[0]
	bytes := streams[1]
	large := streams[2]
	check := func(what string, cs *SessionStream, messages, size, dropped int) {
		t.Helper()
		usage := m.backup().state.History().Usage(cs.session)
		if usage.Waiting != messages || usage.WaitingBytes != size || int(m.Stats.Dropped.Load()) != dropped {
			t.Errorf("%s: usage %+v, %d dropped; want %d requests, %d bytes, %d dropped",
				what, usage, m.Stats.Dropped.Load(),
				messages, size, dropped)
		}
	}
	for q := range orderstate.SeqNum(10_000) {
		hostile.logTestFrame(1+q*1000, 1)
	}
	check("small frames with gaps", hostile, maxOutstanding, maxOutstanding, 10_000-maxOutstanding)
	m.Stats.Dropped.Store(0)
	hostile.logTestFrame(1, 1)
	check("duplicate frame", hostile, maxOutstanding, maxOutstanding, 0)

	bytes.logTestFrame(1, memory/8)
	bytes.logTestFrame(2, memory/16)
	bytes.logTestFrame(3, 0)
	check("byte quota", bytes, 2, memory/8, 1)
	large.logTestFrame(1, wire.MaxMessage)
	large.logTestFrame(2, 1)
	check("one frame of the maximum size", large, 1, wire.MaxMessage, 2)

	// Memory remains for a new session even if many sessions exhaust their quotas.
	for _, cs := range streams[3:19] {
		cs.logTestFrame(100, wire.MaxMessage)
		for q := range orderstate.SeqNum(64) {
			cs.logTestFrame(q+1, 1<<20)
		}
	}
	last := streams[19]
	m.Stats.Dropped.Store(0)
	last.logTestFrame(1, 256<<10)
	check("last session", last, 1, 256<<10, 0)
	if taken := m.Memory.Used(); taken > memory || m.Memory.Waiting.Bytes() != taken {
		t.Errorf("used %d of %d bytes, %d for unordered frames; want only those, within the limit",
			taken, memory, m.Memory.Waiting.Bytes())
	}
}

// A backup keeps a request beyond the session's quota if the primary has already ordered it,
// because execution cannot continue without it.
func TestAnnouncedFrameIsKept(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	cs := addSessions(t, m, 2)[1]
	for q := range orderstate.SeqNum(maxOutstanding) {
		cs.logTestFrame(q+1, 0)
	}
	frame := orderstate.Message{MessageID: orderstate.MessageID{Session: 2, SeqNum: 1 << 20}, Digest: 7,
		Size: wire.MaxMessage}
	if cs.logFrame(frame) {
		t.Error("unordered frame over the quota was logged")
	}
	_, err := m.backup().state.Receive(orderstate.Run{
		Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 3, First: 3, Count: 1},
		Entries: []orderstate.OrderInfo{{OrderNum: 3, SeqNum: 1 << 20, Session: 2, Kind: orderstate.Request, First: 1,
			Digest: 7}},
	})
	if err != nil {
		t.Fatal(err)
	}
	other := frame
	other.Digest = 8
	if cs.logFrame(other) {
		t.Error("frame with the wrong digest was logged")
	}
	if !cs.logFrame(frame) || m.backup().state.Last() != 3 {
		t.Errorf("ordered frame was dropped: log ends at %d, want 3", m.backup().state.Last())
	}
}

// A client reconnects if its frames are not acknowledged, which would not help a backup that is at
// its quota.
func TestDroppedFramesAreAcknowledged(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	cs := &SessionStream{m: m, bound: true, session: 1, out: newSendQueue[pb.AttachResponse](nil, nil)}
	send := func(q uint64, size int) {
		t.Helper()
		f := &pb.Frame{Group: m.group, Session: 1, SeqNum: q, Outstanding: q, Method: "/m",
			Message: make([]byte, size)}
		if err := cs.Receive(&pb.AttachRequest{Frames: []*pb.Frame{f}}); err != nil {
			t.Fatal(err)
		}
	}
	send(1, 10)
	m.mu.Lock()
	cs.logTestFrame(100, m.clients.ownAccount(1).BacklogLimit()-800)
	m.mu.Unlock()
	send(2, 1000)
	send(3, 10)
	held := m.backup().state.History().MessageCount()
	dropped := m.Stats.Dropped.Load()
	if acked := cs.Next().GetFramesUpTo(); held != 3 || dropped != 1 || acked != 3 {
		t.Errorf("%d frames logged, %d dropped, acknowledged up to %d; want 3, 1, 3", held, dropped, acked)
	}
}

// Incomplete frames count against the memory limit and against their session's quota.
func TestPartialFramesAreBounded(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	streams := addSessions(t, m, 10)
	m.mu.Unlock()
	send := func(i int, f *pb.Frame) {
		t.Helper()
		if err := streams[i].Receive(&pb.AttachRequest{Frames: []*pb.Frame{f}}); err != nil {
			t.Fatal(err)
		}
	}
	begin := func(i int, q uint64, message []byte, more uint32) {
		t.Helper()
		send(i, &pb.Frame{Group: m.group, Session: uint64(streams[i].session), SeqNum: q, Outstanding: q, Method: "/m",
			Message: message, RemainingBytes: more})
	}
	check := func(when string, partial int, dropped uint64, held int) {
		t.Helper()
		if m.clients.partial != partial || m.Stats.Dropped.Load() != dropped ||
			m.backup().state.History().MessageCount() != held {
			t.Errorf("%s: %d partial bytes, %d frames dropped, %d held; want %d, %d, %d", when, m.clients.partial,
				m.Stats.Dropped.Load(), m.backup().state.History().MessageCount(), partial, dropped, held)
		}
	}
	const large = wire.MaxMessage
	some := make([]byte, large-1)
	for i := range 3 {
		begin(i, 1, some, 1)
	}
	check("three maximum-size frames", 3*(large-1), 0, 0)
	begin(3, 1, some, 1)
	check("fourth maximum-size frame", 3*(large-1), 1, 0)
	begin(4, 1, make([]byte, 2), 1)
	check("small frame", 3*(large-1)+2, 1, 0)
	begin(5, 1, make([]byte, 8<<10), 0)
	begin(5, 2, make([]byte, memory/8), 1)
	check("over the session's quota", 3*(large-1)+2, 2, 1)
	send(3, &pb.Frame{Message: make([]byte, 1)})
	begin(3, 2, nil, 0)
	send(4, &pb.Frame{Message: make([]byte, 1)})
	check("completed frames", 3*(large-1), 2, 3)
	if streams[3].assembler.Buffered() != 0 || streams[3].Next().GetFramesUpTo() != 2 ||
		streams[4].Next().GetFramesUpTo() != 1 {
		t.Error("want no buffer on stream 3, which dropped a frame, and acknowledgements on streams 3 and 4")
	}
	streams[2].Detach()
	send(0, &pb.Frame{Message: make([]byte, 1)})
	check("completed maximum-size frame", large-1, 2, 4)
	for _, cs := range streams {
		cs.Detach()
	}
	check("without streams", 0, 2, 4)
	// The receiving goroutine may still deliver a message after Detach.
	if streams[3].Receive(&pb.AttachRequest{Frames: []*pb.Frame{{Message: make([]byte, 2)}}}) == nil {
		t.Error("Receive on a closed stream succeeded")
	}
	check("on a stream that has ended", 0, 2, 4)
}

// The stream of a client or backup that is not reading is closed when its send queue is full. All
// client queues together stay within the memory limit.
func TestSendQueuesAreBounded(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	run := orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: 1, Count: 1},
		Sealed: make([]byte, 64<<10)}
	queued := &m.Memory.Queues
	m.mu.Lock()
	streams := addSessions(t, m, 100)
	m.clients.updateBudget()
	m.mu.Unlock()
	for n, cs := range streams {
		ctx, cancelStream := context.WithCancelCause(t.Context())
		cs.out = newSendQueue[pb.AttachResponse](&m.clients.ownAccount(cs.session).Queues, cancelStream)
		before := queued.Bytes()
		limit := cs.backlogLimit() / len(run.Sealed) * len(run.Sealed)
		for i := 0; ctx.Err() == nil && i <= memory/4/len(run.Sealed); i++ {
			cs.addRun(run)
		}
		if n == 0 && queued.Bytes() != limit {
			t.Errorf("client stream was closed after %d bytes, want %d", queued.Bytes(), limit)
		}
		if queued.Bytes()-before != cs.out.size || queued.Bytes() > memory {
			t.Errorf("total queued = %d, want %d + %d and at most the limit",
				queued.Bytes(), before, cs.out.size)
		}
		wantCode(t, context.Cause(ctx), codes.ResourceExhausted)
		if n%2 == 0 {
			cs.Detach()
			if queued.Bytes() != before {
				t.Errorf("closed stream still accounts for %d bytes, want 0", queued.Bytes()-before)
			}
		}
	}

	ctx, cancelStream := context.WithCancelCause(t.Context())
	bs := &BackupStream{peer: new(membership.Peer),
		out: newSendQueue[pb.ReplicateResponse](nil, cancelStream), maxQueued: MaxQueueBytes}
	bs.enqueue(MaxQueueBytes)
	if ctx.Err() != nil {
		t.Error("backup stream was closed at exactly its queue limit")
	}
	bs.enqueue(1)
	if ctx.Err() == nil {
		t.Error("backup stream stayed open above its queue limit")
	}
}

func TestSentOrderEntriesNoLongerCountAgainstQueueLimit(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	cs := &SessionStream{m: m, bound: true, out: newSendQueue[pb.AttachResponse](nil, func(err error) {
		t.Errorf("stream closed: %v", err)
	})}
	run := orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: 1, Count: 1},
		Sealed: make([]byte, 1<<20)}
	for range 3 * MaxQueueBytes >> 20 {
		cs.addRun(run)
		if out := cs.Next(); len(out.GetSourceOrderInfo()) != 1 {
			t.Fatalf("sent %d runs, want 1", len(out.GetSourceOrderInfo()))
		}
	}
	if cs.Next() != nil {
		t.Error("Next returned a message from an empty queue")
	}
}

// A client can still send to a backup after its session has ended. That must not leak memory.
func TestOpenStreamsOfClosedSessionAreIgnored(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.clients.setOpenStreams(99, &pb.OpenStreams{UpTo: 1, Open: []uint64{1}}); err != nil ||
		len(m.clients.openStreams) > 0 {
		t.Errorf("stored %d reports with error %v, want 0 and nil", len(m.clients.openStreams), err)
	}
}

func TestUserGainsNoFramesFromManySessions(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	streams := addSessions(t, m, 100)
	for i, cs := range streams {
		cs.host = admission.User{Kind: admission.Host, Name: []string{"noisy", "quiet"}[i/99]}
		m.clients.chargeSession(cs.session, cs)
	}
	for q := range orderstate.SeqNum(4) {
		for _, cs := range streams[:99] {
			cs.logTestFrame(q+1, memory/256)
		}
	}
	if held := m.Memory.Waiting.Bytes(); held < memory/2 || held > memory/5*3 {
		t.Errorf("the sessions of one host hold %d of %d bytes, want its share", held, memory)
	}
	if !streams[99].logTestFrame(1, memory/64) || !streams[99].logTestFrame(2, memory/128) {
		t.Error("a frame of another host was dropped")
	}
}
