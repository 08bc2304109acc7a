package transport_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A backup's Welcome is not enough; calls wait for the primary's.
func TestOnlyThePrimaryOpensASession(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		hellos := map[string][]*pb.Hello{}
		c.hello = func(s *stream, h *pb.Hello) bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			name := s.replica.member.Name
			hellos[name] = append(hellos[name], h)
			return name == "a" && len(hellos["a"]) == 1 // a's first Welcome comes later
		}
		conn := c.dial()
		call := callEchoAsync(ctx, conn, "hello")
		synctest.Wait()
		if n := len(c.received()); n != 0 || c.mon.Stats().Session != 0 {
			t.Fatalf("session opened before the primary's Welcome; %d calls arrived", n)
		}
		c.mu.Lock()
		a := hellos["a"][0]
		b := hellos["b"][0]
		c.mu.Unlock()
		c.stream("a").send(&pb.AttachResponse{Welcome: c.named("a").welcome(a)})
		wantReply(t, "hello from a", <-call)
		if len(a.Nonce) != 16 || string(a.Nonce) != string(b.Nonce) || a.Session != 0 {
			t.Errorf("Hellos = %v, %v; want the same 16-byte nonce and no session", a, b)
		}
		c.stream("b").kill(nil)
		time.Sleep(time.Second)
		c.mu.Lock()
		defer c.mu.Unlock()
		if again := hellos["b"][1]; string(again.Nonce) != string(a.Nonce) || again.Session != 1 ||
			again.Group != groupID {
			t.Errorf("Hello after reconnecting = %v, want the same nonce, session and group", again)
		}
	})
}

// A Welcome from an old epoch or during a takeover opens no session. The client reconnects once the
// new primary is serving.
func TestWelcomeFromOldEpochOpensNoSession(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b", "c")
		c.crash("a") // b and c still know the session that a opened
		c.hello = func(s *stream, h *pb.Hello) bool {
			w := s.replica.welcome(h)
			if w.Primary.Epoch == 20 && w.EpochStart.FirstOrderNum == 1 {
				w.EpochStart = nil // b is not serving yet
			}
			s.send(&pb.AttachResponse{Welcome: w})
			return true
		}
		conn := c.dial()
		call := callEchoAsync(ctx, conn, "hello")
		time.Sleep(time.Second)
		c.set(func() {
			c.epoch = 20
			c.primary = "b"
		})
		c.broadcast(&pb.AttachResponse{NewEpoch: c.newEpoch()})
		time.Sleep(time.Second)
		if s := c.mon.Stats(); s.Session != 0 || s.Epoch != 20 {
			t.Fatalf("stats = %+v, want epoch 20 and no session", s)
		}
		// The log entry that opened the session was lost in the failover, so the session gets a new
		// number.
		c.set(func() {
			c.first = 7
			c.order = 6
			c.sessions = map[string]uint64{}
			c.serving = make(chan struct{})
		})
		b := c.stream("b")
		other := c.stream("c")
		c.mu.Lock()
		close(c.serving)
		c.mu.Unlock()
		b.send(&pb.AttachResponse{EpochStart: c.epochStart()})
		wantReply(t, "hello from b", <-call)
		time.Sleep(time.Second)
		if other == c.stream("c") {
			t.Error("the stream with the old session number was not replaced")
		}
		if s := c.mon.Stats(); s.Session != 7 {
			t.Errorf("stats = %+v, want session 7", s)
		}
		time.Sleep(time.Second)
		for _, name := range []string{"b", "c"} {
			if n := len(c.stream(name).sent()); n == 0 {
				t.Errorf("nothing sent to %s", name)
			}
		}
	})
}

func TestNewStreamResendsUnstableFramesAndOrder(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		conn := c.dial()
		for range 3 {
			if _, err := callEcho(ctx, conn, "hello"); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(time.Second)
		before := c.stream("b")
		if n := len(before.frames()); n != 3 {
			t.Fatalf("got %d frames, want 3", n)
		}
		before.kill(nil)
		time.Sleep(time.Second)
		if c.stream("b") == before {
			t.Fatal("the killed stream was not replaced")
		}
		checkEpochAck(t, c.stream("b"), []uint64{1, 2, 3}, []uint64{2, 3, 4}, 10)

		// Stable entries are not resent.
		c.broadcast(&pb.AttachResponse{Stable: 3, StableEpoch: 10})
		synctest.Wait()
		c.stream("b").kill(nil)
		time.Sleep(time.Second)
		checkEpochAck(t, c.stream("b"), []uint64{3}, []uint64{4}, 10)
	})
}

// checkEpochAck checks that the frames and the runs (identified by their last orderNum) arrived
// before the acknowledgement of the epoch, as a takeover requires.
func checkEpochAck(t *testing.T, s *stream, frames, runs []uint64, epoch uint64) {
	t.Helper()
	var gotFrames, gotRuns []uint64
	for _, msg := range s.sent() {
		for _, f := range msg.Frames {
			gotFrames = append(gotFrames, f.SeqNum)
		}
		for _, r := range msg.DestOrderInfo {
			gotRuns = append(gotRuns, r.First+uint64(r.Count)-1)
			if len(r.Sealed) == 0 {
				t.Errorf("%s: received order entries without their MAC", s.replica.member.Name)
			}
		}
		if msg.AcknowledgedEpoch == epoch {
			if !equal(gotFrames, frames) || !equal(gotRuns, runs) {
				t.Errorf("%s: got frames %v and runs %v before the ack, want %v and %v", s.replica.member.Name,
					gotFrames, gotRuns, frames, runs)
			}
			return
		}
	}
	t.Errorf("%s: epoch %d was not acknowledged", s.replica.member.Name, epoch)
}

func equal(a, b []uint64) bool {
	if len(a) != len(b) {
		return false
	}
	for i := range a {
		if a[i] != b[i] {
			return false
		}
	}
	return true
}

// hangAtA is a script in which replica a never replies.
func hangAtA(q *request) *answer {
	if q.replica.member.Name == "a" {
		<-q.ctx.Done()
		return &answer{err: status.Error(codes.Unavailable, "")}
	}
	return nil
}

// Every replica receives all retained frames and order entries before the client acknowledges a new
// epoch. Later calls do not delay the acknowledgement.
func TestEpochsAreAcknowledgedAfterAllFrames(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b", "c")
		conn := c.dial()
		c.set(func() {
			c.answer = func(q *request) *answer {
				a := defaultAnswer(q)
				if q.header.SeqNum == 3 {
					a.header.SourceOrderInfo = nil // this entry arrives on the stream instead
				}
				return a
			}
		})
		for range 2 {
			wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
			time.Sleep(100 * time.Millisecond)
		}
		held := callEchoAsync(ctx, conn, "held")
		time.Sleep(100 * time.Millisecond)
		c.broadcast(&pb.AttachResponse{SourceOrderInfo: []*pb.Run{c.run(4, 4)}})
		wantReply(t, "held from a", <-held)
		if n := len(c.stream("a").frames()); n != 0 {
			t.Errorf("got %d frames at the primary, want 0", n)
		}
		c.set(func() { c.answer = hangAtA })
		large := strings.Repeat("x", 200<<10) // only one fits in a stream message
		first := callEchoAsync(ctx, conn, large)
		second := callEchoAsync(ctx, conn, large)
		time.Sleep(100 * time.Microsecond) // the frames are still waiting for their batch
		c.elect("b", 5)
		synctest.Wait()
		checkEpochAck(t, c.stream("b"), []uint64{1, 2, 3, 4, 5}, []uint64{2, 3, 2, 3, 4}, 20)
		checkEpochAck(t, c.stream("c"), []uint64{1, 2, 3, 4, 5}, []uint64{2, 3, 2, 3, 4}, 20)
		checkEpochAck(t, c.stream("a"), []uint64{1, 2, 3, 4, 5}, []uint64{2, 3, 2, 3, 4}, 20)
		c.startServing()
		wantReply(t, large+" from b", <-first)
		wantReply(t, large+" from b", <-second)
		wantReply(t, "later from b", <-callEchoAsync(ctx, conn, "later"))
		time.Sleep(100 * time.Millisecond)
		if n := len(c.stream("b").frames()); n != 5 {
			t.Errorf("got %d frames at the new primary, want the 5 from before its epoch", n)
		}
		if n := len(c.stream("c").frames()); n != 6 {
			t.Errorf("got %d frames at backup c, want 6", n)
		}
	})
}

// Data loss fails the calls in flight and the next call. Later calls use a new session.
func TestDataLossFailsEveryCallInFlight(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		conn := c.dial()
		for range 3 { // orderNums 2 to 4, accepted
			if _, err := callEcho(ctx, conn, "hello"); err != nil {
				t.Fatal(err)
			}
		}
		c.set(func() { c.answer = hangAtA })
		inFlight := callEchoAsync(ctx, conn, "flying")
		synctest.Wait()
		c.elect("b", 4)
		c.startServing() // b's reply overtakes the EpochStart, and must be held until that arrives
		wantStatus(t, (<-inFlight).err, codes.DataLoss, "order number 4 of epoch 10")
		_, err := callEcho(ctx, conn, "next")
		wantStatus(t, err, codes.DataLoss, "order number 4 of epoch 10")
		wantReply(t, "after from b", <-callEchoAsync(ctx, conn, "after"))
		all := c.received()
		if h := all[len(all)-1].header; h.Session == 1 || h.SeqNum != 1 {
			t.Errorf("header after the loss = %v, want seqNum 1 in a new session", h)
		}
		if s := c.mon.Stats(); s.Lost != 1 {
			t.Errorf("stats = %+v, want 1 lost session", s)
		}
	})
}

// When a session expires, a call on its first attempt moves to a new session. A call with an
// earlier attempt fails, because it may have been executed.
func TestUnsentCallsMoveToANewSession(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		var expired uint64
		c.answer = func(q *request) *answer {
			c.mu.Lock()
			defer c.mu.Unlock()
			if q.header.Session == expired {
				if q.header.SeqNum == 2 && len(c.calls) < 3 {
					return &answer{err: status.Error(codes.Unavailable, "lost")}
				}
				return &answer{header: &pb.Header{SourceEpoch: 10,
					RejectReason: pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION},
					err: status.Error(codes.FailedPrecondition, "unknown")}
			}
			return nil
		}
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		expire := func(number uint64) {
			c.mu.Lock()
			defer c.mu.Unlock()
			expired = number
			c.sessions = map[string]uint64{}
			clear(c.ordered)
		}
		expire(1)
		_, err := callEcho(ctx, conn, "twice")
		wantStatus(t, err, codes.Unknown, "session 1")
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		open := c.mon.Stats().Session
		expire(open)
		wantReply(t, "moved from a", <-callEchoAsync(ctx, conn, "moved"))
		if s := c.mon.Stats(); s.Session == open {
			t.Errorf("stats = %+v, want a new session", s)
		}
	})
}

// With the known primary gone, the client learns of the expiry when all other replicas reject it.
func TestIdleClientDetectsExpiredSession(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b", "c")
		c.hello = func(s *stream, h *pb.Hello) bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			if h.Session == 1 && c.epoch > 10 {
				s.kill(&refusal{status.Error(codes.NotFound, "session 1 is unknown"),
					pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION})
				return true
			}
			return false
		}
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		c.mu.Lock()
		c.primary = "b"
		c.epoch = 20
		c.first = 3
		c.sessions = map[string]uint64{}
		c.mu.Unlock()
		for _, s := range c.streams() {
			s.kill(nil)
		}
		c.crash("a")
		c.list("b", "c")
		time.Sleep(time.Second)
		wantReply(t, "hello from b", <-callEchoAsync(ctx, conn, "hello"))
	})
}

// A status without the replica's trailer could come from a proxy, so it ends only the stream.
func TestBareStatusDoesNotEndSession(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		open := c.mon.Stats().Session
		for _, s := range c.streams() {
			s.kill(status.Error(codes.NotFound, "session 1 is unknown"))
		}
		time.Sleep(time.Second)
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		if s := c.mon.Stats(); s.Session != open {
			t.Errorf("session changed from %d to %d", open, s.Session)
		}
	})
}

// The mismatch can appear in the group's record, in a Welcome, or as a replica's rejection.
func TestProtocolMismatchIsReported(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		show  func(c *cluster)
		words []string
	}{
		"record": {func(c *cluster) {
			view := c.now
			view.Revision++
			view.Group.ClientProtocol = 3
			c.publish(view)
		}, []string{"the group's client protocol is 3", "this client supports 2"}},
		"welcome": {func(c *cluster) {
			c.hello = func(s *stream, h *pb.Hello) bool {
				w := s.replica.welcome(h)
				w.ClientProtocol = 3
				s.send(&pb.AttachResponse{Welcome: w})
				return true
			}
		}, []string{"nothing was sent", "every replica rejects this client", "the group's client protocol is 3"}},
		"refusal": {func(c *cluster) {
			c.hello = func(s *stream, h *pb.Hello) bool {
				if h.ClientProtocol != wire.ClientProtocol() {
					t.Errorf("Hello has protocol %d, want wire.ClientProtocol()", h.ClientProtocol)
				}
				s.kill(&refusal{status.Error(codes.FailedPrecondition, "unsupported protocol 1"),
					pb.RejectReason_REJECT_REASON_PROTOCOL})
				return true
			}
		}, []string{"nothing was sent", "every replica rejects this client", "unsupported protocol 1"}},
	} {
		runInFakeTime(t, func(t *testing.T, ctx context.Context) {
			c := newCluster(t, "a", "b")
			tt.show(c)
			start := time.Now()
			_, err := callEcho(ctx, c.dial(), "hello")
			wantStatus(t, err, codes.FailedPrecondition, tt.words...)
			if took := time.Since(start); took > time.Second {
				t.Errorf("%s: call took %v, want at most 1s", name, took)
			}
		})
	}
}

// The client accepts no reply from the upgraded epoch. Waiting and later calls both fail.
func TestUpgradeToUnsupportedProtocolFailsCalls(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		c.set(func() { c.nextProtocol = 3 })
		c.elect("b", 3)
		c.startServing()
		waits := callEchoAsync(ctx, conn, "again")
		time.Sleep(time.Second)
		if len(waits) > 0 {
			t.Fatalf("call in the upgraded epoch returned %v, want it to wait", <-waits)
		}
		view := c.now
		view.Revision++
		view.Group.ClientProtocol = 3
		c.publish(view)
		for _, err := range []error{(<-waits).err, (<-callEchoAsync(ctx, conn, "later")).err} {
			wantStatus(t, err, codes.FailedPrecondition, "the group's client protocol is 3", "this client supports 2")
		}
	})
}

// The message is counted, and the client reconnects with its state unchanged.
func TestMalformedMessagesEndTheirStream(t *testing.T) {
	t.Parallel()
	many := make([]string, 5000)
	for i := range many {
		many[i] = "r#1"
	}
	for name, msg := range map[string]*pb.AttachResponse{
		"second welcome": {Welcome: &pb.Welcome{ClientProtocol: wire.ClientProtocol(), Session: 1, Token: tokenOf(1),
			Group: groupID, Replica: "b", Incarnation: 2}},
		"no epoch":         {NewEpoch: &pb.NewEpoch{Primary: "b", Incarnation: 2}},
		"no primary":       {NewEpoch: &pb.NewEpoch{Epoch: 20}},
		"primary's name":   {NewEpoch: &pb.NewEpoch{Epoch: 20, Primary: "b/\n", Incarnation: 2}},
		"start at 0":       {EpochStart: &pb.EpochStart{Epoch: 10}},
		"another start":    {EpochStart: &pb.EpochStart{Epoch: 10, FirstOrderNum: 5}},
		"starts":           {EpochStart: &pb.EpochStart{Epoch: 10, FirstOrderNum: 1, Earlier: make([]*pb.Start, 5000)}},
		"start of epoch 0": {EpochStart: &pb.EpochStart{Epoch: 10, FirstOrderNum: 1, Earlier: []*pb.Start{{}}}},
		"required set":     {RequiredSet: &pb.RequiredSet{Epoch: 10, Number: 2, Replicas: many}},
		"required id":      {RequiredSet: &pb.RequiredSet{Epoch: 10, Number: 2, Replicas: []string{""}}},
		"run":              {SourceOrderInfo: []*pb.Run{{Epoch: 10, EpochFirst: 1, First: 1 << 63, Count: 1 << 20}}},
		"run's start":      {SourceOrderInfo: []*pb.Run{{Epoch: 10, EpochFirst: 3, First: 3, Count: 1}}},
		"frames":           {FramesUpTo: 7},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runInFakeTime(t, func(t *testing.T, ctx context.Context) {
				c := newCluster(t, "a", "b")
				conn := c.dial()
				wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
				before := c.stream("b")
				before.send(msg)
				time.Sleep(time.Second)
				if c.stream("b") == before {
					t.Error("the stream was not closed")
				}
				if s := c.mon.Stats(); s.Malformed != 1 || s.Primary != "a" || s.Epoch != 10 {
					t.Errorf("stats = %+v, want 1 malformed message, and primary a in epoch 10", s)
				}
				wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
			})
		})
	}
	for name, change := range map[string]func(*pb.Welcome){
		"session":     func(w *pb.Welcome) { w.Session = 0 },
		"token":       func(w *pb.Welcome) { w.Token = 0 },
		"group":       func(w *pb.Welcome) { w.Group = 0 },
		"incarnation": func(w *pb.Welcome) { w.Incarnation = 0 },
		"level":       func(w *pb.Welcome) { w.Level = 9 },
		"primary":     func(w *pb.Welcome) { w.Primary = &pb.NewEpoch{Epoch: 1} },
		"start":       func(w *pb.Welcome) { w.EpochStart = &pb.EpochStart{} },
		"required":    func(w *pb.Welcome) { w.RequiredSet = &pb.RequiredSet{Replicas: many} },
	} {
		t.Run("welcome with bad "+name, func(t *testing.T) {
			t.Parallel()
			runInFakeTime(t, func(t *testing.T, ctx context.Context) {
				c := newCluster(t, "a")
				tries := 0
				c.hello = func(s *stream, h *pb.Hello) bool {
					w := s.replica.welcome(h)
					tries++
					if tries == 1 {
						change(w)
					}
					s.send(&pb.AttachResponse{Welcome: w})
					return true
				}
				wantReply(t, "hello from a", <-callEchoAsync(ctx, c.dial(), "hello"))
				if s := c.mon.Stats(); s.Malformed != 1 {
					t.Errorf("stats = %+v, want 1 malformed message", s)
				}
			})
		})
	}
	t.Run("welcome to another session", func(t *testing.T) {
		t.Parallel()
		runInFakeTime(t, func(t *testing.T, ctx context.Context) {
			c := newCluster(t, "a", "b")
			var isReconnecting bool
			var wrong *stream
			c.hello = func(s *stream, h *pb.Hello) bool {
				w := s.replica.welcome(h)
				if s.replica.member.Name == "b" && h.Session != 0 {
					c.set(func() {
						if isReconnecting && wrong == nil {
							w.Session = 99
							wrong = s
						}
					})
				}
				s.send(&pb.AttachResponse{Welcome: w})
				return true
			}
			conn := c.dial()
			wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))

			// Spare b's first stream. Its hello names the session too if a has answered first.
			first := c.stream("b")
			c.set(func() { isReconnecting = true })
			first.kill(nil)
			time.Sleep(time.Second)
			c.mu.Lock()
			of := wrong
			c.mu.Unlock()
			if len(of.sent()) != 0 || c.stream("b") == of {
				t.Errorf("the stream of the wrong session was kept or used: %d messages", len(of.sent()))
			}
		})
	})
	t.Run("no welcome", func(t *testing.T) {
		t.Parallel()
		runInFakeTime(t, func(t *testing.T, ctx context.Context) {
			c := newCluster(t, "a")
			tries := 0
			c.hello = func(s *stream, h *pb.Hello) bool {
				tries++
				if tries > 1 {
					return false
				}
				s.send(&pb.AttachResponse{FramesUpTo: 1})
				return true
			}
			wantReply(t, "hello from a", <-callEchoAsync(ctx, c.dial(), "hello"))
			if s := c.mon.Stats(); s.Malformed != 1 {
				t.Errorf("stats = %+v, want 1 malformed message", s)
			}
		})
	})
}

// Below Stable, a batch is sent after 3 ms or once it has 128 frames.
func TestFramesAreBatched(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		time.Sleep(time.Second)
		messages := func() int { return len(c.stream("b").sent()) }
		before := messages()
		for range 10 {
			if _, err := callEcho(ctx, conn, "hello"); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()
		if n := messages() - before; n != 0 {
			t.Errorf("got %d messages before 3 ms, want 0", n)
		}
		time.Sleep(3 * time.Millisecond)
		synctest.Wait()
		if n := messages() - before; n != 1 {
			t.Errorf("got %d messages after 3 ms, want 1", n)
		}
		before = messages()
		for range 128 {
			if _, err := callEcho(ctx, conn, "hello"); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()
		if n := messages() - before; n != 1 {
			t.Errorf("got %d messages for 128 frames, want 1", n)
		}
	})
}
