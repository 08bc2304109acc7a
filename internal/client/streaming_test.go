package client

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// fakePrimary records the inputs of a streaming call.
type fakePrimary struct {
	st        *Stream
	attempts  int
	got       []orderstate.SeqNum // seqNums of the messages received on the current attempt
	relayed   int                 // inputs marked for relay, on all attempts
	failAfter int                 // the first attempt fails after this many inputs
}

// Invoke implements Attempt.
func (p *fakePrimary) Invoke(ctx context.Context, _ string, _ wire.Header) AttemptResult {
	p.attempts++
	p.got = nil
	p.st.SetCarrier(p)
	p.st.Flush()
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

// startStream begins a streaming call and sends two messages. abandon cancels the call.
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
		_ = <-ended // the cancellation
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

// An input added after the call ended, but before the caller noticed, would never complete and
// would eventually block every call on the connection.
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
			t.Errorf("Send = %v, want ErrEnded", err)
		}
		p.st.Close()
		cl.mu.Lock()
		defer cl.mu.Unlock()
		if now := cl.session.frames.next(); now != next {
			t.Errorf("%d frames were added, want 0", now-next)
		}
	})
}

// Like a reply, the acknowledgement of a streamed message takes effect only once the client has all
// earlier order entries. Otherwise it would stop resending messages that a primary crash could
// lose.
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
			progress := &wire.StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS, Accepted: 3,
				Tick: tick}
			accepted <- p.st.HandleOutput(&wire.Header{SourceEpoch: 10, FirstOrderNum: 1, OrderNum: 4, Stable: 1,
				LeaseRemainingUs: 1e6, StreamFields: progress}, nil, "a")
		}()
		synctest.Wait()
		cl.mu.Lock()
		if p.st.ordered != 0 {
			t.Errorf("ordered = %d before the order entries arrived, want 0", p.st.ordered)
		}
		err := cl.session.announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 10, EpochFirst: 1,
			First: 2, Count: 3}})
		cl.session.advance()
		cl.mu.Unlock()
		synctest.Wait()
		if err != nil || !<-accepted || p.st.ordered != 3 {
			t.Errorf("ordered = %d, %v after the order entries arrived; want 3", p.st.ordered, err)
		}
	})
}

// A stream suspected of crashing primaries runs alone. It may stay open indefinitely, so other
// calls resume once a primary survives its messages.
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
			t.Fatal("another call began during the stream's isolation")
		}
		progress := &wire.StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS, Accepted: 3, Tick: tick}
		if !p.st.HandleOutput(&wire.Header{SourceEpoch: 10, FirstOrderNum: 1, OrderNum: 4, Stable: 1,
			LeaseRemainingUs: 1e6,
			StreamFields:     progress}, nil, "a") {
			t.Fatal("progress report was not accepted")
		}
		synctest.Wait()
		if len(start) == 0 {
			t.Error("the other call is still blocked after the stream made progress")
		}
	})
}

// To retry a call suspected of crashing primaries alone, the client must block sends on other
// streams, because a busy stream always has messages in flight.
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
			t.Error("Send completed during another call's isolation")
		}
		progress := &wire.StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS, Accepted: 3, Tick: tick}
		if !p.st.HandleOutput(&wire.Header{SourceEpoch: 10, FirstOrderNum: 1, OrderNum: 5, Stable: 1,
			LeaseRemainingUs: 1e6,
			StreamFields:     progress}, nil, "a") {
			t.Fatal("progress report was not accepted")
		}
		select {
		case <-changed:
		default:
			t.Error("the poison call was not woken when the stream went idle")
		}
		cl.mu.Lock()
		if !c.isIsolated() {
			t.Error("isIsolated = false, want true")
		}
		c.endLocked(endRejected)
		cl.mu.Unlock()
		synctest.Wait()
		if len(sent) == 0 {
			t.Error("Send is still blocked after the poison call ended")
		}
	})
}

// gRPC may transparently retry a stream without the message that failed. So the client must start a
// new attempt, which resends all inputs.
func TestFailedSendEndsTheAttempt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		p := &fakePrimary{failAfter: 2}
		startStream(t, cl, p)
		time.Sleep(time.Second) // fake time
		synctest.Wait()
		if p.attempts != 2 || len(p.got) != 3 || p.got[0] != 1 || p.got[2] != 3 {
			t.Errorf("attempt %d carried seqNums %v, want attempt 2 with [1 2 3]", p.attempts, p.got)
		}
	})
}

// If a failover loses a stream's first message, the new primary rejects the stream as already
// answered. The client must keep retrying until the EpochStart message arrives and reports the data
// loss.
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
		t.Errorf("verdict before EpochStart = %d, want verdictRetry", v)
	}
	cl.session.knownEpoch = 20
	if v := refused(); v != verdictUnknown {
		t.Errorf("verdict after EpochStart = %d, want verdictUnknown", v)
	}
}

// The primary forwards a low-rate stream's messages to the backups. If the call is canceled, the
// client retains the unacknowledged ones for a takeover, until the primary has settled them.
func TestAbandonedStreamRetainsRelayedInputs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, a := newOpenClient(t)
		b := addBackup(t, cl, a)
		cl.mu.Lock()
		a.relays, cl.session.frames.probedAt = true, cl.elapsed()
		cl.mu.Unlock()
		p := &fakePrimary{failAfter: 10}
		abandon := startStream(t, cl, p)
		if early := framesTo(b); p.relayed != 3 || len(early) > 0 {
			t.Errorf("%d inputs relayed, frames to b = %v; want 3 and none", p.relayed, early)
		}
		abandon()
		if err := a.Receive(&pb.AttachResponse{Settled: &pb.CompletedCalls{UpTo: 1}}); err != nil {
			t.Fatal(err)
		}
		b.End(StreamEnd{})
		sendWelcome(t, b)
		if got := framesTo(b); !slices.Equal(got, []uint64{2, 3}) {
			t.Errorf("frames on a new stream to b = %v, want [2 3]", got)
		}
	})
}

func TestOrderedCreditsAreDiscarded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		p := &fakePrimary{failAfter: 10}
		startStream(t, cl, p)
		cl.mu.Lock()
		defer cl.mu.Unlock()
		for range 5 {
			p.st.addControl(pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT)
		}
		p.st.applyProgress(&wire.Header{OrderNum: 8, StreamFields: &wire.StreamFields{Accepted: 7, Received: 1}})
		if n := len(p.st.inputs); n != 3 {
			t.Errorf("the stream holds %d inputs, want two unread messages and one unordered credit", n)
		}
	})
}

// A Send that is blocked by a full retry buffer keeps asking the primary which requests all
// replicas hold, so that the client can free them.
func TestBlockedSendRepeatsOrderRequest(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, l := newOpenClient(t)
		st, err := cl.Stream(t.Context(), &Request{Method: "/a/b"})
		if err != nil {
			t.Fatal(err)
		}
		cl.mu.Lock()
		cl.session.frames.maxBytes = 1
		cl.mu.Unlock()
		go func() { _ = st.Send(t.Context(), nil) }()
		for i := range 2 {
			synctest.Wait()
			cl.mu.Lock()
			if !l.sender.orderRequest.GetStable() {
				t.Errorf("no order request after %d intervals", i)
			}
			l.sender.orderRequest = nil
			cl.mu.Unlock()
			time.Sleep(orderRequestInterval)
		}
	})
}

// stalledCarrier blocks in Send until it receives the result.
type stalledCarrier chan error

// Send implements Carrier.
func (c stalledCarrier) Send(*wire.Header, []byte) error { return <-c }

// While a sender is stalled on a failed attempt, the next attempt may acknowledge some or all
// inputs. The result of the stalled send must not affect that attempt.
func TestSenderMayStallAcrossAReconnect(t *testing.T) {
	t.Parallel()
	for _, result := range []error{nil, io.EOF, errors.New("the stream has failed")} {
		for acknowledged := range uint64(4) {
			synctest.Test(t, func(t *testing.T) {
				cl, _ := newOpenClient(t)
				p := &fakePrimary{failAfter: 10}
				startStream(t, cl, p)
				stalled := make(stalledCarrier)
				next := new(fakePrimary)
				p.st.SetCarrier(stalled)
				go p.st.Flush()
				synctest.Wait()
				p.st.SetCarrier(next)
				p.st.Flush()
				cl.mu.Lock()
				p.st.applyProgress(&wire.Header{OrderNum: 4,
					StreamFields: &wire.StreamFields{Accepted: acknowledged, Received: acknowledged}})
				cl.mu.Unlock()
				stalled <- result
				synctest.Wait()
				want := []orderstate.SeqNum{1, 2, 3, 4}[acknowledged:]
				if err := p.st.Send(t.Context(), nil); err != nil || !slices.Equal(next.got, want) {
					t.Errorf("stalled send returned %v: Send = %v, and the new attempt carried %v; want nil and %v",
						result, err, next.got, want)
				}
			})
		}
	}
}
