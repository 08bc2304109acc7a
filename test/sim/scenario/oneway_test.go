package scenario

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func addOneWay(ctx context.Context, conn grpc.ClientConnInterface, name string) error {
	return conn.Invoke(ctx, "/test.Counter/Note", wrapperspb.String(name), new(emptypb.Empty))
}

// wantExecutedOnce checks that the ledger has n distinct calls and no duplicates.
func wantExecutedOnce(t *testing.T, l *ledger, n int) {
	t.Helper()
	times := map[string]int{}
	for _, e := range l.all() {
		times[e.Name]++
	}
	for name, k := range times {
		if k != 1 {
			t.Errorf("%q was executed %d times, want 1", name, k)
		}
	}
	if len(times) != n {
		t.Errorf("%d distinct calls were executed, want %d", len(times), n)
	}
}

// The primary crashes while a client makes one-way calls. Each call is executed exactly once.
func TestOneWayCallsSurviveFailover(t *testing.T) {
	forEachLevel(t, 12, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		conn := c.Dial("client")
		ofPrimary := func(l simnet.Link) bool { return l.From == "replica0" || l.To == "replica0" }
		const n = 40
		for i := range n {
			if i == 5 {
				atMessage(c, ofPrimary, 1+3*k, func() { c.Crash(0) })
			}
			name := wrapperspb.String(fmt.Sprint("message ", i))
			if err := conn.Invoke(t.Context(), "/test.Counter/Note", name, new(emptypb.Empty)); err != nil {
				t.Errorf("one-way call %d failed: %v", i, err)
			}
			name.Value = "reused by the caller"
			time.Sleep(100 * time.Microsecond)
		}
		time.Sleep(10 * time.Millisecond)
		c.Reap(0)
		if err := transport.Flush(t.Context(), conn); err != nil {
			t.Error(err)
		}
		c.AwaitExecuted()
		for _, i := range allExcept(3, 0) {
			wantExecutedOnce(t, c.State(i).(*ledger), n)
		}
	})
}

// One-way calls wait for neither the network nor the handler. They are delivered even if the
// connection is closed right afterwards.
func TestOneWayCallsDontWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerLedger, understudytest.Logger(verbose))
		conn := c.Dial("client")
		if _, err := get(t.Context(), conn); err != nil { // opens the session
			t.Fatal(err)
		}
		for i := range 3 {
			c.Network().Slow(simnet.Link{From: "client", To: fmt.Sprint("replica", i)}, 20*time.Millisecond)
		}
		began := time.Now()
		for i := range 10 {
			if err := addOneWay(t.Context(), conn, fmt.Sprint("message ", i)); err != nil {
				t.Error(err)
			}
		}
		if took := time.Since(began); took > time.Millisecond {
			t.Errorf("ten one-way calls took %v, want at most 1ms", took)
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
		c.AwaitExecuted()
		wantExecutedOnce(t, c.State(0).(*ledger), 10)
	})
}

// rejectingLedger returns an error for the name "refuse".
type rejectingLedger struct{ *ledger }

func (l rejectingLedger) add(ctx context.Context, name string) (int64, error) {
	if name == "refuse" {
		return 0, status.Error(codes.FailedPrecondition, "no")
	}
	return l.ledger.add(ctx, name)
}

// A handler's error is not returned by a one-way call, but is counted in the client's Monitor.
// Errors that occur before the call is queued, such as a canceled context, are returned as usual.
func TestOneWayFailuresAreCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			m := rejectingLedger{&ledger{}}
			r.RegisterService(&counterDesc, m)
			return m
		}, understudytest.Logger(verbose))
		conn := c.Dial("client")
		for _, name := range []string{"refuse", "take", "refuse"} {
			if err := addOneWay(t.Context(), conn, name); err != nil {
				t.Error(err)
			}
		}
		time.Sleep(10 * time.Millisecond)
		if s := c.Monitor("client").Stats(); s.OneWayFailed != 2 {
			t.Errorf("OneWayFailed = %d, want 2", s.OneWayFailed)
		}
		ctx, cancel := context.WithCancelCause(t.Context())
		cancel(errors.New("canceled by the test"))
		if err := addOneWay(ctx, conn, "late"); status.Code(err) != codes.Canceled {
			t.Errorf("call with a canceled context returned %v, want Canceled", err)
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
		if err := addOneWay(t.Context(), conn, "closed"); status.Code(err) != codes.Canceled {
			t.Errorf("call on a closed connection returned %v, want Canceled", err)
		}
		c.AwaitExecuted()
		wantExecutedOnce(t, c.State(0).(rejectingLedger).ledger, 1)
	})
}

// oneWayForwarder is a ledger that forwards each call to another group as a one-way call.
type oneWayForwarder struct {
	*ledger
	other *grpc.ClientConn
}

func (f *oneWayForwarder) add(ctx context.Context, name string) (int64, error) {
	if err := addOneWay(ctx, f.other, name); err != nil {
		return 0, err
	}
	return f.ledger.add(ctx, name)
}

// The outbox delivers a handler's one-way call exactly once, also across a failover.
func TestHandlersSendOneWayMessagesOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		back := newReflected(t, 3, registerLedger, understudytest.Logger(verbose))
		started := -1
		callee, conn := withCallee(func() *grpc.ClientConn {
			started++
			return back.Dial(fmt.Sprint("front", started))
		})
		front := newReflected(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			n := &oneWayForwarder{&ledger{}, conn()}
			r.RegisterService(&counterDesc, n)
			return n
		}, understudytest.Logger(verbose), callee)
		l := startLoad(t, front, 2, 200*time.Microsecond)
		time.Sleep(10 * time.Millisecond)
		front.Kill(0)
		back.Network().Kill("front0")
		time.Sleep(10 * time.Millisecond)
		l.finish()
		time.Sleep(time.Second) // the outbox is delivered after the calls have returned
		front.AwaitExecuted()
		back.AwaitExecuted()
		l.check(allExcept(3, 0))
		wantExecutedOnce(t, back.State(0).(*ledger), len(front.State(1).(*oneWayForwarder).all()))
	})
}
