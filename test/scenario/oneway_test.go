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

func note(ctx context.Context, conn grpc.ClientConnInterface, name string) error {
	return conn.Invoke(ctx, "/test.Counter/Note", wrapperspb.String(name), new(emptypb.Empty))
}

// once checks that a replica has executed each of so many messages, and each once.
func once(t *testing.T, l *ledger, n int) {
	t.Helper()
	times := map[string]int{}
	for _, e := range l.all() {
		times[e.Name]++
	}
	for name, k := range times {
		if k != 1 {
			t.Errorf("%q was executed %d times", name, k)
		}
	}
	if len(times) != n {
		t.Errorf("%d messages of %d were executed", len(times), n)
	}
}

// TestOneWayCallsOutliveThePrimary: the primary dies at some message while a client sends one-way
// messages. It goes on, and each of them is executed once.
func TestOneWayCallsOutliveThePrimary(t *testing.T) {
	alternatives(t, 12, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		conn := c.Dial("client")
		dies := func(l simnet.Link) bool { return l.From == "replica0" || l.To == "replica0" }
		const n = 40
		for i := range n {
			if i == 5 {
				messages(c, dies, 1+3*k, func() { c.Crash(0) })
			}
			name := wrapperspb.String(fmt.Sprint("message ", i))
			if err := conn.Invoke(t.Context(), "/test.Counter/Note", name, new(emptypb.Empty)); err != nil {
				t.Errorf("%d: %v", i, err)
			}
			name.Value = "the caller's again"
			time.Sleep(100 * time.Microsecond)
		}
		time.Sleep(10 * time.Millisecond)
		c.Bury(0)
		if err := transport.Flush(t.Context(), conn); err != nil {
			t.Error(err)
		}
		c.AwaitExecuted()
		for _, i := range others(3, 0) {
			once(t, c.State(i).(*ledger), n)
		}
	})
}

// TestOneWayCallsDontWait: neither for the network, nor for their handler; and what was sent
// arrives though the connection is closed at once.
func TestOneWayCallsDontWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Logger(verbose))
		conn := c.Dial("client")
		if _, err := get(t.Context(), conn); err != nil { // it has its session then
			t.Fatal(err)
		}
		for i := range 3 {
			c.Network().Slow(simnet.Link{From: "client", To: fmt.Sprint("replica", i)}, 20*time.Millisecond)
		}
		began := time.Now()
		for i := range 10 {
			if err := note(t.Context(), conn, fmt.Sprint("message ", i)); err != nil {
				t.Error(err)
			}
		}
		if took := time.Since(began); took > time.Millisecond {
			t.Errorf("ten messages have taken %v", took)
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
		c.AwaitExecuted()
		once(t, c.State(0).(*ledger), 10)
	})
}

// moodyLedger refuses what is called so.
type moodyLedger struct{ *ledger }

func (m moodyLedger) add(ctx context.Context, name string) (int64, error) {
	if name == "refuse" {
		return 0, status.Error(codes.FailedPrecondition, "no")
	}
	return m.ledger.add(ctx, name)
}

// TestOneWayFailuresAreCounted: nobody is told of them but the client's Monitor, and its log.
// Before a message is sent its caller is told, as of any call: that it has no time left, too.
func TestOneWayFailuresAreCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			m := moodyLedger{&ledger{}}
			r.RegisterService(&counterDesc, m)
			return m
		}, understudytest.Logger(verbose))
		conn := c.Dial("client")
		for _, name := range []string{"refuse", "take", "refuse"} {
			if err := note(t.Context(), conn, name); err != nil {
				t.Error(err)
			}
		}
		time.Sleep(10 * time.Millisecond)
		if s := c.Monitor("client").Stats(); s.OneWayFailed != 2 {
			t.Errorf("%d have failed", s.OneWayFailed)
		}
		ctx, cancel := context.WithCancelCause(t.Context())
		cancel(errors.New("it is late"))
		if err := note(ctx, conn, "late"); status.Code(err) != codes.Canceled {
			t.Errorf("without time: %v", err)
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
		if err := note(t.Context(), conn, "closed"); status.Code(err) != codes.Canceled {
			t.Errorf("on a closed connection: %v", err)
		}
		c.AwaitExecuted()
		once(t, c.State(0).(moodyLedger).ledger, 1)
	})
}

// noter is a ledger whose calls send one-way messages to another group.
type noter struct {
	*ledger
	other *grpc.ClientConn
}

func (n *noter) add(ctx context.Context, name string) (int64, error) {
	if err := note(ctx, n.other, name); err != nil {
		return 0, err
	}
	return n.ledger.add(ctx, name)
}

// TestHandlersSendOneWayMessagesOnce: in a turn a one-way call is a call like others, which the
// group makes once.
func TestHandlersSendOneWayMessagesOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		back := understudytest.New(t, 3, registerLedger, understudytest.Logger(verbose))
		started := 0
		front := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			n := &noter{&ledger{}, back.Dial(fmt.Sprintf("front%d", started))}
			started++
			r.RegisterService(&counterDesc, n)
			return n
		}, understudytest.Logger(verbose))
		l := startLoad(t, front, 2, 200*time.Microsecond)
		time.Sleep(10 * time.Millisecond)
		front.Kill(0)
		back.Network().Kill("front0")
		time.Sleep(10 * time.Millisecond)
		l.finish()
		front.AwaitExecuted()
		back.AwaitExecuted()
		l.check(others(3, 0))
		once(t, back.State(0).(*ledger), len(front.State(1).(*noter).all()))
	})
}
