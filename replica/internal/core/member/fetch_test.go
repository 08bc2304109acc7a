package member

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Empty messages and duplicate frames must not postpone a fetch. Otherwise any client could block
// all entries that are ordered after its own.
func TestOnlyNewFramesCountAsProgress(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	now := time.Hour
	m.Clock = func() time.Duration { return now }
	cs := &SessionStream{m: m, bound: true, session: 1, out: newSendQueue[pb.AttachResponse](nil, nil)}
	m.clients.attached[cs] = struct{}{}
	frame := func(q uint64, more uint32) *pb.AttachRequest {
		f := &pb.Frame{Group: m.group, Session: 1, SeqNum: q, Outstanding: q, Method: "/m", Message: []byte("x"),
			RemainingBytes: more}
		if q == 0 { // continuation chunk
			f = &pb.Frame{Message: []byte("y")}
		}
		return &pb.AttachRequest{Frames: []*pb.Frame{f}}
	}
	for _, tt := range []struct {
		req      *pb.AttachRequest
		progress bool
	}{
		{&pb.AttachRequest{}, false},
		{&pb.AttachRequest{OrderRequest: &pb.OrderRequest{Epoch: 1}}, false},
		{frame(5, 1), true},
		{frame(0, 0), true},
		{frame(5, 0), false}, // duplicate
		{frame(4, 0), false}, // older
		{frame(4, 1), false},
		{frame(0, 0), false},
		{frame(6, 0), true},
	} {
		now += time.Second
		if err := cs.Receive(tt.req); err != nil {
			t.Fatal(err)
		}
		if progress := cs.lastFrameAt == now; progress != tt.progress {
			t.Errorf("after %v: got progress = %v, want the opposite", tt.req, progress)
		}
	}
}

// A backup fetches a request that is arriving from its client only after maxFetchDelay.
func TestInFlightMessagesAreNotFetched(t *testing.T) {
	const missing = time.Hour
	newStream := func(change func(*SessionStream)) *SessionStream {
		a := &SessionStream{frames: 6, lastFrameAt: missing}
		change(a)
		return a
	}
	inFlight := newStream(func(a *SessionStream) { a.lastFrameAt = missing + 2*FetchDelay })
	for name, tt := range map[string]struct {
		a     *SessionStream // the session's stream, or nil
		since time.Duration
		late  bool
	}{
		"just ordered, without a stream": {nil, FetchDelay - 1, false},
		"without a stream":               {nil, FetchDelay, true},
		"in flight":                      {inFlight, 3*FetchDelay - 1, false},
		"idle stream":                    {inFlight, 3 * FetchDelay, true},
		"in flight for too long": {newStream(func(a *SessionStream) {
			a.lastFrameAt = missing + maxFetchDelay
		}), maxFetchDelay, true},
		"just before maxFetchDelay": {newStream(func(a *SessionStream) {
			a.lastFrameAt = missing + maxFetchDelay
		}), maxFetchDelay - 1, false},
		"skipped by the stream": {newStream(func(a *SessionStream) {
			a.lastFrameAt = missing + FetchDelay
			a.frames = 7
		}), FetchDelay, true},
		"frame dropped": {newStream(func(a *SessionStream) {
			a.lastFrameAt = missing + FetchDelay
			a.dropped = true
		}), FetchDelay, true},
		"dropped, and ordered just now": {newStream(func(a *SessionStream) {
			a.lastFrameAt = missing + FetchDelay
			a.dropped = true
		}), FetchDelay - 1, false},
	} {
		bk := &backup{m: New(t.Context(), nil, Config{})}
		if tt.a != nil {
			bk.m.clients.bySession[1] = tt.a
		}
		late := bk.shouldFetch(orderstate.MessageID{Session: 1, SeqNum: 7}, missing, missing+tt.since)
		if late != tt.late {
			t.Errorf("%s: shouldFetch = %v, want the opposite", name, late)
		}
	}
}

// Repeated fetches detach a session for exponentially growing periods. Occasional fetches do not.
func TestSessionsThatAreAlwaysLateAreDetached(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	streams := addSessions(t, m, 2)
	hostile := streams[0]
	honest := streams[1]
	now := time.Hour
	m.Clock = func() time.Duration { return now }
	m.backup().reportSessions()
	for _, cs := range streams {
		cs.acknowledged = 1
		m.backup().maybeAttach(cs)
	}
	m.upstream.drainSessionChanges(new(pb.ReplicateRequest))
	q := orderstate.SeqNum(0)
	recordFetch := func(cs *SessionStream) {
		q++
		m.backup().recordFetches([]orderstate.MessageID{{Session: cs.session, SeqNum: q}}, nil)
	}
	order := func(cs *SessionStream, n int) {
		for range n {
			q++
			last := m.backup().state.Last()
			m.backup().state.AddMessage(orderstate.Message{MessageID: orderstate.MessageID{Session: cs.session,
				SeqNum: q},
				Digest: uint64(q)})
			received, err := m.backup().state.Receive(orderstate.Run{
				Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 3, First: last + 1, Count: 1},
				Entries: []orderstate.OrderInfo{{OrderNum: last + 1, SeqNum: q, Session: cs.session, First: 1,
					Digest: uint64(q)}},
			})
			if err != nil {
				t.Fatal(err)
			}
			m.notify(changes{Changes: received})
		}
	}
	wantReport := func(when string, attached, detached int) {
		t.Helper()
		m.backup().expirePenalties(false)
		req := new(pb.ReplicateRequest)
		m.upstream.drainSessionChanges(req)
		if len(req.Attach) != attached || len(req.Detach) != detached {
			t.Errorf("%s: got %v, want %d attaches and %d detaches", when, req, attached, detached)
		}
	}
	for range 10 {
		recordFetch(honest)
		order(honest, 20)
	}
	wantReport("occasional fetches", 0, 0)
	recordFetch(hostile)
	recordFetch(hostile)
	m.backup().recordFetches([]orderstate.MessageID{{Session: hostile.session, SeqNum: q}},
		map[orderstate.MessageID]bool{{Session: hostile.session, SeqNum: q}: true})
	wantReport("two fetches and a retry", 0, 0)
	for penalty := minPenalty; penalty < 2*maxPenalty; penalty *= 2 {
		for range 3 {
			recordFetch(hostile)
			order(hostile, 2) // too few to offset the fetch
		}
		wantReport("repeated fetches", 0, 1)
		m.backup().maybeAttach(hostile)
		now += min(penalty, maxPenalty) - 1
		wantReport("during the penalty", 0, 0)
		now++
		wantReport("after the penalty", 1, 0)
	}
}
