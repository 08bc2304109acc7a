package executor

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	options "github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

var (
	testRows = understudy.NewTable[*wrapperspb.StringValue]("rows")
	keyDesc  = testservice.Describe("a.B", testservice.Unary("C", keyHandler.call),
		testservice.Unary("Get", keyHandler.call).ReadOnly()) // an option makes Describe register the descriptor
)

// keyHandler is a service whose request is its key. Each call also writes its row.
type keyHandler func(ctx context.Context, key string) error

func (h keyHandler) call(ctx context.Context, key *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	testRows.Put(ctx, understudy.Path(key.Value), key)
	return key, h(ctx, key.Value)
}

// parkOnKey performs a side effect if the key is "park".
func parkOnKey(ctx context.Context, key string) (err error) {
	if key == "park" {
		_, err = understudy.SideEffect(ctx, "effect", nil)
	}
	return err
}

// newKeyedMachine is like newMachine with tables.
func newKeyedMachine(t *testing.T, h keyHandler) *Machine {
	catalog, err := tables.Declare(testRows)
	if err != nil {
		t.Fatal(err)
	}
	app := NewApp(tables.New(catalog), logs.New(nil), clock.Monotonic())
	keyed := NewMethod(method, h, keyDesc.Methods[0].Handler, ChainInterceptors(nil))
	if keyed.Options, err = (options.Declarations{method: {Key: []string{"value"}}}).Resolve(method, nil); err != nil {
		t.Fatal(err)
	}
	app.Register(keyed)
	m := New(app, budget.Unbounded())
	m.runControl(orderstate.OrderInfo{OrderNum: 1, Session: 1, Kind: orderstate.Open})
	t.Cleanup(m.Close)
	return m
}

// dispatchAll replays entries as a backup does, and waits until all goroutines are blocked.
func dispatchAll(m *Machine, entries ...Entry) {
	synctest.Wait()
	m.Respawn = func() {
		go func() {
			for len(entries) > 0 && m.Replay(context.Background(), &entries, func([]Entry) {}) {
			}
		}()
	}
	m.Respawn()
	time.Sleep(time.Second)
	synctest.Wait()
}

func TestFastStepsRunOnDispatchingGoroutine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		self := replay.GoroutineID()
		m := newKeyedMachine(t, func(context.Context, string) error {
			if replay.GoroutineID() != self {
				t.Error("a fast handler got a goroutine of its own")
			}
			return nil
		})
		entries := []Entry{request(t, 1, "a"), request(t, 2, "b")}
		if !m.Replay(t.Context(), &entries, func([]Entry) {}) || m.Executed() != 3 {
			t.Errorf("Executed = %d, want 3", m.Executed())
		}
	})
}

func TestReadDependsOnStepsAboveExecuted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		free := make(chan struct{})
		defer close(free)
		m := newKeyedMachine(t, func(_ context.Context, key string) error {
			if key == "slow" {
				<-free
			}
			return nil
		})
		dispatchAll(m, request(t, 1, "slow"), request(t, 2, "fast"))
		var reply replies.Reply
		m.Read(t.Context(), &Invocation{Method: NewMethod("/a.B/Get", nil, nil, ChainInterceptors(nil)),
			Handler: func(ctx context.Context, _ any) (any, error) {
				row, _ := testRows.Get(ctx, "fast")
				return row, nil
			}}, 0, &reply)
		if text(t, &reply) != "fast" || reply.OrderNum != 3 || m.Executed() != 1 {
			t.Errorf("read %q at %d with Executed %d, want fast, 3, 1", text(t, &reply), reply.OrderNum, m.Executed())
		}
	})
}

// A checkpoint does not say which entry wrote a row, and that entry may not be stable.
func TestKeyedReadDependsOnRestoredState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newKeyedMachine(t, parkOnKey)
		restored := newKeyedMachine(t, parkOnKey)
		dependency := func(m *Machine, key string) orderstate.OrderNum {
			var reply replies.Reply
			m.Read(t.Context(), &Invocation{Method: m.app.Method(method),
				Message: request(t, 0, key).Logged.Body.(*wire.Body).Payload,
				Handler: func(context.Context, any) (any, error) { return wrapperspb.String(""), nil }}, 0, &reply)
			return reply.OrderNum
		}
		dispatchAll(m, request(t, 1, "a"), request(t, 2, "b"))
		if written, unwritten := dependency(m, "a"), dependency(m, "c"); written != 2 || unwritten != 1 {
			t.Errorf("reads depend on entries %d and %d, want 2 and 1", written, unwritten)
		}
		if _, err := (&replayer{restored}).RestoreFrom(&replayer{m}); err != nil {
			t.Fatal(err)
		}
		if k := dependency(restored, "a"); k != 3 {
			t.Errorf("after Restore a read depends on entry %d, want 3", k)
		}
	})
}

func TestRetryWaitsForParkedTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newKeyedMachine(t, parkOnKey)
		dispatchAll(m, request(t, 1, "park"))
		reply := make(chan *replies.Reply)
		go func() { reply <- m.AwaitReply(t.Context(), orderstate.MessageID{Session: 1, SeqNum: 1}, m.Executed()) }()
		dispatchAll(m, result(3, 2, 1, ""))
		if r := <-reply; text(t, r) != "park" || r.OrderNum != 3 {
			t.Errorf("AwaitReply = %+v, want the handler's reply at entry 3", r)
		}
	})
}

func TestLateReplyOfAbandonedCallIsNotRetained(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newKeyedMachine(t, parkOnKey)
		next := request(t, 2, "b")
		next.Logged.AnsweredUpTo = 1
		dispatchAll(m, request(t, 1, "park"), next)
		dispatchAll(m, result(4, 2, 1, ""))
		if want := loggedReply(m, 2).Size(); m.Executed() != 4 || m.Ledger.Memory.Used() != want {
			t.Errorf("Executed = %d with %d bytes in use, want 4 and %d", m.Executed(), m.Ledger.Memory.Used(), want)
		}
	})
}

func TestRestoreChecksSideEffectsOfParkedTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newKeyedMachine(t, parkOnKey)
		dispatchAll(m, request(t, 1, "park"))
		other := newKeyedMachine(t, func(context.Context, string) error { return nil })
		_, err := (&replayer{other}).RestoreFrom(&replayer{m})
		if err == nil || !strings.Contains(err.Error(), method) {
			t.Errorf("Restore with another handler: %v, want an error that names the method", err)
		}
	})
}

// A call that crashes after a side effect can be in a checkpoint by the time it is skipped.
func TestSkippingParkedTurnFreesItsKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newKeyedMachine(t, parkOnKey)
		restarted := newKeyedMachine(t, parkOnKey)
		dispatchAll(m, request(t, 1, "park"))
		restarted.SetGuard(skipGuard{CallExecution: 2})
		if _, err := (&replayer{restarted}).RestoreFrom(&replayer{m}); err != nil {
			t.Fatal(err)
		}
		dispatchAll(restarted, result(3, 2, 1, ""))
		if held, _ := restarted.app.locks.Len(); held != 0 || restarted.Executed() != 3 {
			t.Errorf("%d locks held, Executed = %d; want 0, 3", held, restarted.Executed())
		}
	})
}

// A primary-only turn stays on the dispatching goroutine if its own result is the next entry. If
// that entry belongs to another turn, the dispatcher applies it once and continues elsewhere.
func TestPrimaryOnlyTurnResumesInline(t *testing.T) {
	resultOf := func(k, of orderstate.OrderNum, value string) Entry {
		payload, _ := Marshal(wrapperspb.String(value))
		reply, _ := replies.ToProto(orderstate.MessageID{}, &replies.Reply{Payload: payload})
		encoded, _ := Marshal(&pb.HandlerResult{Reply: reply})
		return result(k, of, 1, string(encoded))
	}
	second := request(t, 2, "b")
	second.OrderNum = 4
	for name, tt := range map[string]struct {
		entries  []Entry
		respawns int32
	}{
		"adjacent": {[]Entry{request(t, 1, "a"), resultOf(3, 2, "A"), second, resultOf(5, 4, "B")}, 0},
		"interleaved": {
			[]Entry{request(t, 1, "a"), request(t, 2, "b"), resultOf(4, 2, "A"), resultOf(5, 3, "B")}, 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				m := newKeyedMachine(t, func(context.Context, string) error { panic("a backup ran the handler") })
				m.app.Method(method).PrimaryOnly = true
				var respawns, reported atomic.Int32
				report := func(started []Entry) { reported.Add(int32(len(started))) }
				m.Respawn = func() {
					respawns.Add(1)
					go m.Replay(t.Context(), &tt.entries, report)
				}
				m.Replay(t.Context(), &tt.entries, report)
				synctest.Wait()
				if m.Executed() != 5 || reported.Load() != 4 || respawns.Load() > tt.respawns {
					t.Errorf("got Executed %d, %d entries reported, %d new dispatchers; want 5, 4, at most %d",
						m.Executed(), reported.Load(), respawns.Load(), tt.respawns)
				}
				if a, b := text(t, loggedReply(m, 1)), text(t, loggedReply(m, 2)); a != "A" || b != "B" {
					t.Errorf("replies = %q, %q; want A, B", a, b)
				}
			})
		})
	}
}
