package client

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// carried is a primary's end of a streaming call's attempts.
type fakePrimary struct {
	st        *Stream
	attempts  int
	got       []orderstate.SeqNum // on the present attempt
	relayed   int                 // so many of them, on all attempts, the primary is to pass on
	failAfter int                 // so many messages come, and then the stream has failed
}

// Invoke implements Attempt.
func (p *fakePrimary) Invoke(ctx context.Context, _ string, _ wire.Header) AttemptResult {
	p.attempts++
	p.got = nil
	p.st.SetCarrier(p)
	<-ctx.Done()
	return AttemptResult{Err: context.Canceled, Failure: FailureCanceled, Sent: true}
}

// Send implements Carrier.
func (p *fakePrimary) Send(h *wire.Header, _ []byte) error {
	if p.attempts == 1 && len(p.got) == p.failAfter {
		return errors.New("the stream has failed")
	}
	p.got = append(p.got, h.SeqNum)
	if h.Relay {
		p.relayed++
	}
	return nil
}

// carries begins a streaming call, and sends two messages. leave lets the caller go.
func startStream(t *testing.T, cl *Client, p *fakePrimary) (abandon func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var err error
	if p.st, err = cl.Stream(ctx, &Request{Method: "/a.B/C"}); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- p.st.Run(p) }()
	abandon = sync.OnceFunc(func() {
		cancel()
		<-ended
	})
	t.Cleanup(abandon)
	synctest.Wait()
	for range 2 {
		if err := p.st.Send(ctx, []byte("x")); err != nil {
			t.Fatal(err)
		}
	}
	synctest.Wait()
	return abandon
}

// Between the call's end and word of that to its caller nothing is added: nobody would end it, and
// in the end no call could begin on the connection.
func TestEndedStreamRejectsInputs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		p := &fakePrimary{failAfter: 10}
		startStream(t, cl, p)
		cl.mu.Lock()
		p.st.finish(endAbandoned)
		next := cl.session.frames.next()
		cl.mu.Unlock()
		if err := p.st.Send(t.Context(), []byte("x")); !errors.Is(err, ErrEnded) {
			t.Errorf("a message is sent: %v", err)
		}
		p.st.Close()
		cl.mu.Lock()
		defer cl.mu.Unlock()
		if now := cl.session.frames.next(); now != next {
			t.Errorf("%d frames were added", now-next)
		}
	})
}

// What a primary says of the order of inputs is a reply without content: it counts when the source
// holds the order up to there (S7). Else a primary that dies would take inputs with it that nobody
// sends again.
func TestInputAckWaitsForEarlierOrderEntries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		p := &fakePrimary{failAfter: 10}
		startStream(t, cl, p)
		cl.mu.Lock()
		tick := cl.ticks.next(cl.elapsed())
		cl.mu.Unlock()
		accepted := make(chan bool, 1)
		go func() {
			progress := &wire.StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS, Accepted: 3, Tick: tick}
			accepted <- p.st.HandleOutput(&wire.Header{SourceEpoch: 10, FirstOrderNum: 1, OrderNum: 4, Stable: 1,
				LeaseRemainingUs: 1e6, StreamFields: progress}, nil, "a")
		}()
		synctest.Wait()
		cl.mu.Lock()
		if p.st.ordered != 0 {
			t.Errorf("inputs up to %d are taken for ordered, and their order isn't held", p.st.ordered)
		}
		err := cl.session.announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 10, EpochFirst: 1,
			First: 2, Count: 3}})
		cl.session.advance()
		cl.mu.Unlock()
		if synctest.Wait(); err != nil || !<-accepted || p.st.ordered != 3 {
			t.Errorf("once it is held inputs up to %d are taken for ordered, %v", p.st.ordered, err)
		}
	})
}

// A streaming call with which two primaries have died is alone until a primary has executed what it
// had sent, and lives. The call may go on for ever, so others don't wait for its end.
func TestStreamProgressEndsPoisonIsolation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		p := &fakePrimary{failAfter: 10}
		startStream(t, cl, p)
		cl.mu.Lock()
		cl.session.poison = append(cl.session.poison, p.st.call)
		tick := cl.ticks.next(cl.elapsed())
		err := cl.session.announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 10, EpochFirst: 1,
			First: 2, Count: 3}})
		cl.session.advance()
		cl.mu.Unlock()
		if err != nil {
			t.Fatal(err)
		}
		start := make(chan error, 1)
		go func() {
			_, err := cl.begin(t.Context(), &Request{Method: "/a/b"}, false, new(prepared))
			start <- err
		}()
		synctest.Wait()
		if len(start) > 0 {
			t.Fatal("another call begins, and the stream isn't alone")
		}
		progress := &wire.StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS, Accepted: 3, Tick: tick}
		if !p.st.HandleOutput(&wire.Header{SourceEpoch: 10, FirstOrderNum: 1, OrderNum: 4, Stable: 1, LeaseRemainingUs: 1e6,
			StreamFields: progress}, nil, "a") {
			t.Fatal("the progress isn't accepted")
		}
		synctest.Wait()
		if len(start) == 0 {
			t.Error("the other call waits for the stream's end")
		}
	})
}

// A call that is to be alone waits for the messages that are under way on streams, and no further
// ones leave: a busy stream always has some.
func TestPoisonIsolationPausesBusyStreams(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		c, err := cl.begin(t.Context(), &Request{Method: "/a/b"}, false, new(prepared))
		if err != nil {
			t.Fatal(err)
		}
		p := &fakePrimary{failAfter: 10}
		startStream(t, cl, p)
		cl.mu.Lock()
		cl.session.poison = append(cl.session.poison, c)
		tick := cl.ticks.next(cl.elapsed())
		err = cl.session.announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 10, EpochFirst: 1,
			First: 2, Count: 4}})
		cl.session.advance()
		changed := cl.changed
		cl.mu.Unlock()
		if err != nil {
			t.Fatal(err)
		}
		sent := make(chan error, 1)
		go func() { sent <- p.st.Send(t.Context(), []byte("x")) }()
		synctest.Wait()
		if len(sent) > 0 {
			t.Error("a message leaves, and a call is to be alone")
		}
		progress := &wire.StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS, Accepted: 3, Tick: tick}
		if !p.st.HandleOutput(&wire.Header{SourceEpoch: 10, FirstOrderNum: 1, OrderNum: 5, Stable: 1, LeaseRemainingUs: 1e6,
			StreamFields: progress}, nil, "a") {
			t.Fatal("the progress isn't accepted")
		}
		select {
		case <-changed:
		default:
			t.Error("the call isn't told that it may be alone")
		}
		cl.mu.Lock()
		if !c.isIsolated() {
			t.Error("the call isn't alone")
		}
		c.endLocked(endRejected)
		cl.mu.Unlock()
		synctest.Wait()
		if len(sent) == 0 {
			t.Error("the message doesn't leave when the call has ended")
		}
	})
}

// gRPC may revive a stream on which a message couldn't be sent, without that message: so an attempt
// that has failed to send is over, and the next one brings all.
func TestFailedSendEndsTheAttempt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		p := &fakePrimary{failAfter: 2}
		startStream(t, cl, p)
		time.Sleep(time.Second) // fake
		synctest.Wait()
		if p.attempts != 2 || len(p.got) != 3 || p.got[0] != 1 || p.got[2] != 3 {
			t.Errorf("attempt %d has brought %v", p.attempts, p.got)
		}
	})
}

// A new primary may have taken the opening of a call that goes on for answered, since it has lost
// its order: then the epoch's start says what is lost (I5), and it may come after the refusal.
func TestLostStreamOpeningIsRetriedUntilEpochStartIsKnown(t *testing.T) {
	t.Parallel()
	cl, _ := newOpenClient(t)
	c := newInFlightCall(t.Context(), cl.session)
	c.stream = new(Stream)
	refused := func() verdict {
		c.reply = reply{header: &wire.Header{SourceEpoch: 20, RejectReason: pb.RejectReason_REJECT_REASON_ANSWERED}}
		return c.classify(new(AttemptResult))
	}
	cl.session.order.NewEpoch(20)
	if v := refused(); v != verdictRetry {
		t.Errorf("before it knows where the epoch starts, the verdict is %d", v)
	}
	cl.session.knownEpoch = 20
	if v := refused(); v != verdictUnknown {
		t.Errorf("when it does, the verdict is %d", v)
	}
}

// A streaming call's messages are passed on as calls are (R17): nobody else gets them from the
// source, until it can't know any more what has become of them.
func TestAbandonedStreamFansOutRelayedInputs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, a := newOpenClient(t)
		b := addBackup(t, cl, a)
		cl.mu.Lock()
		a.peer.relays, cl.session.frames.rate = true, rateEstimator{lastFanOut: cl.elapsed()}
		cl.mu.Unlock()
		p := &fakePrimary{failAfter: 10}
		abandon := startStream(t, cl, p)
		if early := framesTo(b); p.relayed != 3 || len(early) > 0 {
			t.Errorf("%d of 3 messages are to be passed on; b is sent %v", p.relayed, early)
		}
		abandon()
		if got := framesTo(b); !slices.Equal(got, []uint64{1, 2, 3}) {
			t.Errorf("once its caller has gone, b is sent %v", got)
		}
	})
}
