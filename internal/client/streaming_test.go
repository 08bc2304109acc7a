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
type carried struct {
	st       *Stream
	attempts int
	got      []orderstate.SeqNum // on the present attempt
	passesOn int                 // so many of them, on all attempts, the primary is to pass on
	refuses  int                 // so many messages come, and then the stream has failed
}

// Invoke implements Attempt.
func (c *carried) Invoke(ctx context.Context, _ string, _ wire.Header) Arrival {
	c.attempts++
	c.got = nil
	c.st.Carry(c)
	<-ctx.Done()
	return Arrival{Err: context.Canceled, Failure: FailureExpired, Sent: true}
}

// Send implements Carrier.
func (c *carried) Send(h *wire.Header, _ []byte) error {
	if c.attempts == 1 && len(c.got) == c.refuses {
		return errors.New("the stream has failed")
	}
	c.got = append(c.got, h.SeqNum)
	if h.PassOn {
		c.passesOn++
	}
	return nil
}

// carries begins a streaming call, and sends two messages. leave lets the caller go.
func carries(t *testing.T, src *Source, c *carried) (leave func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var err error
	if c.st, err = src.Stream(ctx, &Request{Method: "/a.B/C"}); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- c.st.Run(c) }()
	leave = sync.OnceFunc(func() {
		cancel()
		<-ended
	})
	t.Cleanup(leave)
	synctest.Wait()
	for range 2 {
		if err := c.st.Send(ctx, []byte("x")); err != nil {
			t.Fatal(err)
		}
	}
	synctest.Wait()
	return leave
}

// Between the call's end and word of that to its caller nothing is added: nobody would end it, and
// in the end no call could begin on the connection.
func TestNothingIsAddedToACallThatHasEnded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src, _ := welcomed(t)
		c := &carried{refuses: 10}
		carries(t, src, c)
		src.mu.Lock()
		c.st.leaves(endAbandoned)
		next := src.session.frames.next()
		src.mu.Unlock()
		if err := c.st.Send(t.Context(), []byte("x")); !errors.Is(err, ErrEnded) {
			t.Errorf("a message is sent: %v", err)
		}
		c.st.Close()
		src.mu.Lock()
		defer src.mu.Unlock()
		if now := src.session.frames.next(); now != next {
			t.Errorf("%d frames were added", now-next)
		}
	})
}

// What a primary says of the order of inputs is a reply without content: it counts when the source
// holds the order up to there (S7). Else a primary that dies would take inputs with it that nobody
// sends again.
func TestPlacesOfInputsAreAcceptedAsReplies(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src, _ := welcomed(t)
		c := &carried{refuses: 10}
		carries(t, src, c)
		src.mu.Lock()
		tick := src.ticks.next(src.elapsed())
		src.mu.Unlock()
		heard := make(chan bool, 1)
		go func() {
			progress := &wire.Streamed{Part: pb.Part_PART_PROGRESS, Accepted: 3, Tick: tick}
			heard <- c.st.Hear(&wire.Header{SourceEpoch: 10, FirstOrderNum: 1, OrderNum: 4, Stable: 1,
				AuthorityUs: 1e6, Streamed: progress}, nil, "a")
		}()
		synctest.Wait()
		src.mu.Lock()
		if c.st.ordered != 0 {
			t.Errorf("inputs up to %d are taken for ordered, and their order isn't held", c.st.ordered)
		}
		err := src.session.announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 10, EpochFirst: 1,
			First: 2, Count: 3}})
		src.session.learned()
		src.mu.Unlock()
		if synctest.Wait(); err != nil || !<-heard || c.st.ordered != 3 {
			t.Errorf("once it is held inputs up to %d are taken for ordered, %v", c.st.ordered, err)
		}
	})
}

// A streaming call with which two primaries have died is alone until a primary has executed what it
// had sent, and lives. The call may go on for ever, so others don't wait for its end.
func TestOthersGoOnWhenAStreamHasKilledNobody(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src, _ := welcomed(t)
		c := &carried{refuses: 10}
		carries(t, src, c)
		src.mu.Lock()
		src.session.suspects = append(src.session.suspects, c.st.call)
		tick := src.ticks.next(src.elapsed())
		err := src.session.announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 10, EpochFirst: 1,
			First: 2, Count: 3}})
		src.session.learned()
		src.mu.Unlock()
		if err != nil {
			t.Fatal(err)
		}
		began := make(chan error, 1)
		go func() {
			_, err := src.begin(t.Context(), &Request{Method: "/a/b"}, false, new(prepared))
			began <- err
		}()
		synctest.Wait()
		if len(began) > 0 {
			t.Fatal("another call begins, and the stream isn't alone")
		}
		progress := &wire.Streamed{Part: pb.Part_PART_PROGRESS, Accepted: 3, Tick: tick}
		if !c.st.Hear(&wire.Header{SourceEpoch: 10, FirstOrderNum: 1, OrderNum: 4, Stable: 1, AuthorityUs: 1e6,
			Streamed: progress}, nil, "a") {
			t.Fatal("the progress isn't accepted")
		}
		synctest.Wait()
		if len(began) == 0 {
			t.Error("the other call waits for the stream's end")
		}
	})
}

// A call that is to be alone waits for the messages that are under way on streams, and no further
// ones leave: a busy stream always has some.
func TestBusyStreamsLetACallBeAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src, _ := welcomed(t)
		k, err := src.begin(t.Context(), &Request{Method: "/a/b"}, false, new(prepared))
		if err != nil {
			t.Fatal(err)
		}
		c := &carried{refuses: 10}
		carries(t, src, c)
		src.mu.Lock()
		src.session.suspects = append(src.session.suspects, k)
		tick := src.ticks.next(src.elapsed())
		err = src.session.announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 10, EpochFirst: 1,
			First: 2, Count: 4}})
		src.session.learned()
		changed := src.changed
		src.mu.Unlock()
		if err != nil {
			t.Fatal(err)
		}
		sent := make(chan error, 1)
		go func() { sent <- c.st.Send(t.Context(), []byte("x")) }()
		synctest.Wait()
		if len(sent) > 0 {
			t.Error("a message leaves, and a call is to be alone")
		}
		progress := &wire.Streamed{Part: pb.Part_PART_PROGRESS, Accepted: 3, Tick: tick}
		if !c.st.Hear(&wire.Header{SourceEpoch: 10, FirstOrderNum: 1, OrderNum: 5, Stable: 1, AuthorityUs: 1e6,
			Streamed: progress}, nil, "a") {
			t.Fatal("the progress isn't accepted")
		}
		select {
		case <-changed:
		default:
			t.Error("the call isn't told that it may be alone")
		}
		src.mu.Lock()
		if !k.isAlone() {
			t.Error("the call isn't alone")
		}
		k.leave(endRefused)
		src.mu.Unlock()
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
		src, _ := welcomed(t)
		c := &carried{refuses: 2}
		carries(t, src, c)
		time.Sleep(time.Second) // fake
		synctest.Wait()
		if c.attempts != 2 || len(c.got) != 3 || c.got[0] != 1 || c.got[2] != 3 {
			t.Errorf("attempt %d has brought %v", c.attempts, c.got)
		}
	})
}

// A new primary may have taken the opening of a call that goes on for answered, since it has lost
// its order: then the epoch's start says what is lost (I5), and it may come after the refusal.
func TestLostOpeningIsToldByTheEpoch(t *testing.T) {
	t.Parallel()
	src, _ := welcomed(t)
	k := flying(t.Context(), src.session)
	k.stream = new(Stream)
	refused := func() verdict {
		k.reply = reply{header: &wire.Header{SourceEpoch: 20, Refusal: pb.Refusal_REFUSAL_ANSWERED}}
		return k.judge(new(Arrival))
	}
	src.session.source.NewEpoch(20)
	if v := refused(); v != verdictRetry {
		t.Errorf("before it knows where the epoch starts, the verdict is %d", v)
	}
	src.session.told = 20
	if v := refused(); v != verdictUnknown {
		t.Errorf("when it does, the verdict is %d", v)
	}
}

// A streaming call's messages are passed on as calls are (R17): nobody else gets them from the
// source, until it can't know any more what has become of them.
func TestWhatAStreamHasSentGoesToAllWhenItsCallerGoes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src, a := welcomed(t)
		b := another(t, src, a)
		src.mu.Lock()
		a.peer.passes, src.session.frames.pace = true, pace{shown: src.elapsed()}
		src.mu.Unlock()
		c := &carried{refuses: 10}
		leave := carries(t, src, c)
		if early := framesTo(b); c.passesOn != 3 || len(early) > 0 {
			t.Errorf("%d of 3 messages are to be passed on; b is sent %v", c.passesOn, early)
		}
		leave()
		if got := framesTo(b); !slices.Equal(got, []uint64{1, 2, 3}) {
			t.Errorf("once its caller has gone, b is sent %v", got)
		}
	})
}
