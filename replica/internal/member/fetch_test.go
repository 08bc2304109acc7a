package member

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// What comes without a frame, or with one that has come before, doesn't put off that the source's
// messages are fetched: else any client could, and hold up what is ordered after them.
func TestOnlyNewFramesAreHeard(t *testing.T) {
	t.Parallel()
	m := backup(t)
	now := time.Hour
	m.Clock = func() time.Duration { return now }
	a := &Attachment{m: m, bound: true, session: 1, out: newOutbox[pb.AttachResponse](nil, nil)}
	m.sources.attached[a] = struct{}{}
	frame := func(q uint64, more uint32) *pb.AttachRequest {
		f := &pb.Frame{Group: m.group, Session: 1, SeqNum: q, Outstanding: q, Method: "/m", Message: []byte("x"),
			More: more}
		if q == 0 { // the rest
			f = &pb.Frame{Message: []byte("y")}
		}
		return &pb.AttachRequest{Frames: []*pb.Frame{f}}
	}
	for _, tt := range []struct {
		req   *pb.AttachRequest
		heard bool
	}{
		{&pb.AttachRequest{}, false},
		{&pb.AttachRequest{WaitingFor: &pb.WaitingFor{Epoch: 1}}, false},
		{frame(5, 1), true},
		{frame(0, 0), true},
		{frame(5, 0), false}, // again
		{frame(4, 0), false}, // from before
		{frame(4, 1), false},
		{frame(0, 0), false},
		{frame(6, 0), true},
	} {
		now += time.Second
		if err := a.Take(tt.req); err != nil {
			t.Fatal(err)
		}
		if heard := a.heard == now; heard != tt.heard {
			t.Errorf("after %v: heard is %v", tt.req, heard)
		}
	}
}

// A message that its source's stream is bringing isn't fetched, unless that takes too long.
func TestMessagesOnTheirWayArentFetched(t *testing.T) {
	const lacked = time.Hour
	on := func(change func(*Attachment)) *Attachment {
		a := &Attachment{frames: 6, heard: lacked}
		change(a)
		return a
	}
	coming := on(func(a *Attachment) { a.heard = lacked + 2*FetchAfter })
	for name, tt := range map[string]struct {
		a     *Attachment // of the message's session; nil: none
		since time.Duration
		late  bool
	}{
		"just ordered, without a stream": {nil, FetchAfter - 1, false},
		"without a stream":               {nil, FetchAfter, true},
		"on its way":                     {coming, 3*FetchAfter - 1, false},
		"the stream is silent":           {coming, 3 * FetchAfter, true},
		"too long on its way": {on(func(a *Attachment) {
			a.heard = lacked + fetchAnyway
		}), fetchAnyway, true},
		"nearly so": {on(func(a *Attachment) {
			a.heard = lacked + fetchAnyway
		}), fetchAnyway - 1, false},
		"the stream has brought later": {on(func(a *Attachment) {
			a.heard, a.frames = lacked+FetchAfter, 7
		}), FetchAfter, true},
		"it was dropped, or one before": {on(func(a *Attachment) {
			a.heard, a.dropped = lacked+FetchAfter, true
		}), FetchAfter, true},
		"dropped, and ordered just now": {on(func(a *Attachment) {
			a.heard, a.dropped = lacked+FetchAfter, true
		}), FetchAfter - 1, false},
	} {
		f := &following{m: New(t.Context(), nil, Config{})}
		if tt.a != nil {
			f.m.sources.bySession[1] = tt.a
		}
		late := f.late(orderstate.MessageID{Session: 1, SeqNum: 7}, lacked, lacked+tt.since)
		if late != tt.late {
			t.Errorf("%s: late is %v", name, late)
		}
	}
}

// A session whose messages have to be fetched again and again is as good as detached, for longer
// and longer; one that is late now and then isn't.
func TestSessionsThatAreAlwaysLateAreDetached(t *testing.T) {
	t.Parallel()
	m := backup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	streams := knows(t, m, 2)
	hostile, honest := streams[0], streams[1]
	now := time.Hour
	m.Clock = func() time.Duration { return now }
	m.following().tellAll()
	for _, a := range streams {
		a.acknowledged = 1
		m.following().canHear(a)
	}
	m.upstream.tell(new(pb.FollowRequest))
	q := orderstate.SeqNum(0)
	misses := func(a *Attachment) {
		q++
		m.following().missed([]orderstate.MessageID{{Session: a.session, SeqNum: q}}, nil)
	}
	orders := func(a *Attachment, n int) {
		for range n {
			q++
			last := m.following().backup.Last()
			m.following().backup.Message(orderstate.Message{MessageID: orderstate.MessageID{Session: a.session,
				SeqNum: q},
				Digest: uint64(q)})
			received, err := m.following().backup.Receive(orderstate.Run{
				Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 3, First: last + 1, Count: 1},
				Entries: []orderstate.OrderInfo{{OrderNum: last + 1, SeqNum: q, Session: a.session, First: 1,
					Digest: uint64(q)}},
			})
			if err != nil {
				t.Fatal(err)
			}
			m.after(moved{Moved: received})
		}
	}
	told := func(when string, attached, detached int) {
		t.Helper()
		m.following().forgive()
		req := new(pb.FollowRequest)
		m.upstream.tell(req)
		if len(req.Attach) != attached || len(req.Detach) != detached {
			t.Errorf("%s: told %v", when, req)
		}
	}
	for range 10 {
		misses(honest)
		orders(honest, 20)
	}
	told("late now and then", 0, 0)
	misses(hostile)
	misses(hostile)
	m.following().missed([]orderstate.MessageID{{Session: hostile.session, SeqNum: q}},
		map[orderstate.MessageID]bool{{Session: hostile.session, SeqNum: q}: true})
	told("fetched twice, and once more of it", 0, 0)
	for penalty := suspectFirst; penalty < 2*suspectMost; penalty *= 2 {
		for range 3 {
			misses(hostile)
			orders(hostile, 2) // between them
		}
		told("again and again", 0, 1)
		m.following().canHear(hostile)
		now += min(penalty, suspectMost) - 1
		told("for a while", 0, 0)
		now++
		told("then it may try again", 1, 0)
	}
}
