package nested

import (
	"context"
	"math"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/retry"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// fakePrimary is a Sender with a fake log, and a fake connection that records what is sent.
type fakePrimary struct {
	t      *testing.T
	caller Caller
	rows   *tables.DB
	sender *Sender
	ended  []uint64 // turns that are not open

	mu        sync.Mutex
	last      orderstate.OrderNum
	stable    orderstate.OrderNum
	sessions  byte
	reserved  []uint64
	delivered []string
}

func lead(t *testing.T, state *pb.CallerUpdate, ended ...uint64) *fakePrimary {
	p := &fakePrimary{t: t, stable: math.MaxInt64, sessions: byte(len(state.GetOpened())), ended: ended,
		rows: tables.New(tables.NewCatalog())}
	callees := new(Callees)
	callees.Declare(p)
	p.caller.Restore(state)
	p.sender = p.caller.Lead(t.Context(),
		Config{Log: p, Epoch: 1, Callees: callees, Logger: logs.New(nil), Clock: clock.Monotonic(),
			Rows: p.rows})
	return p
}

func (p *fakePrimary) Append(_ context.Context, u *pb.CallerUpdate) (orderstate.OrderNum, error) {
	if err := p.rows.Apply(u.GetWrites()); err != nil {
		return 0, err
	}
	p.caller.ApplyUpdate(u)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last++
	return p.last, nil
}

func (p *fakePrimary) AwaitStable(_ context.Context, k orderstate.OrderNum) error {
	if k > p.stable {
		return context.Canceled
	}
	return nil
}

func (p *fakePrimary) IsOpen(turn uint64) bool    { return !slices.Contains(p.ended, turn) }
func (*fakePrimary) Name() string                 { return "callee" }
func (*fakePrimary) GroupName() string            { return "callee" }
func (*fakePrimary) Group() uint64                { return 1 }
func (*fakePrimary) IsClosed() bool               { return false }
func (*fakePrimary) HasSession(turn.Session) bool { return true }

func (*fakePrimary) SetDefaultLogger(*logs.Logger)  {}
func (*fakePrimary) Diagnose(context.Context) error { return nil }

func (p *fakePrimary) Shard(string) turn.Callee              { return p }
func (*fakePrimary) Connect(context.Context) (bool, error)   { return false, nil }
func (p *fakePrimary) RouteOneWay(*pb.OneWayCall) turn.Route { return fakeCall{callee: p} }

func (p *fakePrimary) NewChannel(context.Context, uint64, turn.Session) turn.Channel { return p }

func (p *fakePrimary) Open(context.Context) (turn.Session, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.sessions++
	return turn.Session{Number: uint64(p.sessions), Nonce: [16]byte{p.sessions}}, nil
}

func (p *fakePrimary) Reserve(_ turn.Session, seqNum uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.reserved = append(p.reserved, seqNum)
}

func (p *fakePrimary) Unreserve(_ turn.Session, seqNum uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.reserved = slices.DeleteFunc(p.reserved, func(n uint64) bool { return n == seqNum })
}

// Deliver always fails the methods "rejected" and "unavailable". Like a group, it postpones the
// calls behind the latter.
func (p *fakePrimary) Deliver(calls []*pb.OneWayCall, _ []turn.Ticket, resend turn.ResendFunc) []turn.EffectResult {
	results := make([]turn.EffectResult, len(calls))
	failure := status.Error(codes.Unavailable, "")
	for i, call := range calls {
		switch {
		case call.GetMethod() == "unavailable" || i > 0 && results[i-1].Retryable:
			results[i] = turn.EffectResult{Err: failure, Retryable: true}
		case call.GetMethod() == "rejected":
			for delay, ok := resend(call, failure); ok; delay, ok = resend(call, failure) {
				time.Sleep(delay)
			}
			results[i].Err = failure
		default:
			p.mu.Lock()
			p.delivered = append(p.delivered, call.GetMethod())
			p.mu.Unlock()
		}
	}
	return results
}

type fakeCall struct {
	callee turn.Callee
	plan   turn.Plan
}

func (c fakeCall) Callee() turn.Callee                                           { return c.callee }
func (c fakeCall) Plan(context.Context, turn.EffectInfo) (turn.Plan, error)      { return c.plan, nil }
func (fakeCall) Open(ctx context.Context, ch turn.Channel) (turn.Session, error) { return ch.Open(ctx) }

func (fakeCall) IsReadOnly() bool                                   { return false }
func (c fakeCall) Route() turn.Route                                { return c }
func (c fakeCall) Locate(context.Context) (turn.Callee, int, error) { return c.callee, -1, nil }
func (fakeCall) Redirect(turn.EffectResult)                         {}
func (fakeCall) IsDue() bool                                        { return true }

// sentAs is the identity under which a call was sent.
type sentAs struct{ session, seqNum, lowWater uint64 }

// call makes a turn's call and receives the reply, but does not log it.
func (p *fakePrimary) call(turnNum uint64) (sent sentAs) {
	_, _ = p.sender.Call(p.t.Context(), CallID{Turn: turnNum, Effect: 1}, 0, &turn.Effect{
		Call: fakeCall{p, turn.Plan{NeedsTicket: true}},
		Do: func(_ context.Context, info turn.EffectInfo) (res turn.EffectResult) {
			sent = sentAs{info.Ticket.Session.Number, info.Ticket.SeqNum, info.Ticket.LowWater}
			return res
		}}, turn.EffectInfo{})
	return sent
}

func (p *fakePrimary) wantSent(turnNum uint64, want sentAs) {
	p.t.Helper()
	if got := p.call(turnNum); got != want {
		p.t.Errorf("the call of turn %d was sent as %+v, want %+v", turnNum, got, want)
	}
}

func (p *fakePrimary) logResult(turnNum uint64) {
	p.caller.ApplyResult(&pb.EffectResult{Turn: turnNum, EffectIndex: 1})
}

// post commits a call. It is a turn's only one, under the root "key".
func (p *fakePrimary) post(turnNum orderstate.OrderNum, method string) {
	value, _ := EncodeCall(&pb.OneWayCall{Target: p.Name(), Method: method})
	_ = p.rows.Apply(Position{Entry: orderstate.OrderInfo{OrderNum: turnNum}}.Row([]string{"key"}, value).Writes())
}

func TestSuccessorResendsTheSameTickets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t, nil)
		p.wantSent(10, sentAs{1, 1, 0})
		p.wantSent(20, sentAs{1, 2, 0})
		p.logResult(10)
		p.wantSent(30, sentAs{1, 3, 1})

		next := lead(t, p.caller.Snapshot())
		synctest.Wait()
		if !slices.Equal(next.reserved, []uint64{2, 3}) {
			t.Errorf("reserved seqNums are %v, want [2 3]", next.reserved)
		}
		next.wantSent(30, sentAs{1, 3, 1})
		next.wantSent(20, sentAs{1, 2, 0})
		next.wantSent(40, sentAs{1, 4, 1})
	})
}

// An unreachableCall fails before the primary knows whether it needs a ticket.
type unreachableCall struct {
	fakeCall
	readOnly bool
}

func (c unreachableCall) IsReadOnly() bool { return c.readOnly }

func (unreachableCall) Plan(context.Context, turn.EffectInfo) (turn.Plan, error) {
	return turn.Plan{}, status.Error(codes.Unavailable, "the callee is down")
}

func TestCallOfLostGroupToUnreachableCalleeHasUnknownOutcome(t *testing.T) {
	for name, tt := range map[string]struct {
		mayHaveRun, recovering, readOnly bool
		want                             codes.Code
	}{
		"new call":        {want: codes.Unavailable},
		"marked timer":    {mayHaveRun: true, want: codes.Unknown},
		"marked read":     {mayHaveRun: true, readOnly: true, want: codes.Unavailable},
		"unfinished turn": {recovering: true, want: codes.Unknown},
	} {
		p := lead(t, nil)
		p.sender.cfg.Recovering = tt.recovering
		effect := &turn.Effect{Call: unreachableCall{fakeCall{callee: p}, tt.readOnly}}
		info := turn.EffectInfo{MayHaveRun: tt.mayHaveRun}

		res, err := p.sender.Call(t.Context(), CallID{Turn: 1, Effect: 1}, 0, effect, info)
		wantNoEffect := tt.want != codes.Unknown
		if err != nil || status.Code(res.Err) != tt.want || res.NoEffect != wantNoEffect {
			t.Errorf("%s: Call = %+v, %v, want %v and NoEffect = %v", name, res, err, tt.want, wantNoEffect)
		}
	}
}

func TestUnstableTicketIsNotSent(t *testing.T) {
	p := lead(t, nil)
	p.stable = 1 // only the session's opening
	p.wantSent(10, sentAs{})
	if len(p.reserved) > 0 {
		t.Errorf("the canceled call still reserves %v", p.reserved)
	}
}

func TestSlowCallMovesTicketsToAnotherSession(t *testing.T) {
	p := lead(t, nil)
	p.call(1)
	for k := uint64(2); k <= maxWindow; k++ {
		p.call(k)
		p.logResult(k)
	}
	p.wantSent(maxWindow+1, sentAs{2, 1, 0})
	p.logResult(1)
	p.wantSent(maxWindow+2, sentAs{1, maxWindow + 1, maxWindow})
}

func TestOpenTicketsAreLimitedPerSession(t *testing.T) {
	p := lead(t, nil)
	for k := range uint64(maxTickets) {
		p.call(k + 1)
	}
	p.wantSent(maxTickets+1, sentAs{2, 1, 0})
}

func TestNewSessionsKeepInheritedTickets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t, nil)
		p.call(10)
		next := lead(t, p.caller.Snapshot())
		next.sender.cfg.NewSessions = true
		next.wantSent(20, sentAs{2, 1, 0})
		next.wantSent(10, sentAs{1, 1, 0})
		next.logResult(10)
		if len(next.caller.Snapshot().GetOpened()) != 1 {
			t.Errorf("the old session remains in %v", next.caller.Snapshot())
		}
	})
}

func TestTicketOfSkippedTurnIsDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t, nil)
		p.call(10)
		next := lead(t, p.caller.Snapshot(), 10)
		synctest.Wait()
		if len(next.reserved) > 0 {
			t.Errorf("the skipped turn still reserves %v", next.reserved)
		}
		next.wantSent(20, sentAs{1, 2, 1})
	})
}

func TestTicketOfDroppedRowIsClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t, nil)
		p.stable = 1
		p.post(1, "unsent")
		synctest.Wait()
		next := lead(t, p.caller.Snapshot())
		synctest.Wait()
		if before, after := p.caller.Snapshot().GetIssued(), next.caller.Snapshot().GetIssued(); len(before) != 1 ||
			len(after) != 0 {
			t.Errorf("the tickets were %v and are %v, want one and none", before, after)
		}
	})
}

func TestEachOutboxCallIsResentUntilTheTimeout(t *testing.T) {
	for _, failing := range []string{"rejected", "unavailable"} {
		synctest.Test(t, func(t *testing.T) {
			p := lead(t, nil)
			for k, method := range []string{failing, failing, "valid"} {
				p.post(orderstate.OrderNum(k+1), method)
				synctest.Wait() // the first call gets a batch of its own
			}
			time.Sleep(retry.Timeout - time.Minute)
			for _, want := range [][2]int{{3, 0}, {2, 1}, {0, 2}} {
				calls, dead, _ := p.caller.Backlog(time.Now())
				if got := [2]int{calls, dead}; got != want {
					t.Errorf("%s: the queued and the failed calls are %v, want %v", failing, got, want)
				}
				time.Sleep(retry.Timeout/2 + time.Hour)
			}
			p.mu.Lock()
			if !slices.Equal(p.delivered, []string{"valid"}) {
				t.Errorf("%s: delivered %q", failing, p.delivered)
			}
			p.mu.Unlock()
		})
	}
}

func TestUnshardedCallWaitsOnlyForItsPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t, nil)
		resume, err := p.sender.Pause(t.Context(), func(tables.Row, string) bool { return true })
		if err != nil {
			t.Fatal(err)
		}
		p.post(1, "paused")
		synctest.Wait()
		if len(p.delivered) > 0 {
			t.Errorf("delivered %q during the pause", p.delivered)
		}

		resume()
		synctest.Wait()
		if len(p.delivered) != 1 {
			t.Errorf("delivered %q after the pause", p.delivered)
		}
	})
}

func TestLargestCallFitsAsADeadLetter(t *testing.T) {
	call := &pb.OneWayCall{Message: make([]byte, maxOneWayBytes)}
	if _, err := EncodeCall(call); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("EncodeCall returned %v, want ResourceExhausted", err)
	}
	if added := proto.Size(&pb.OneWayCall{Dead: true, Code: math.MaxUint32}); maxOneWayBytes+added > tables.MaxValue {
		t.Errorf("a dead letter needs %d more bytes, which do not fit", added)
	}
}

// fakeShards is a sharded service whose shard "dead" never responds. A call's method is its slot,
// and that shard has all slots except 0.
type fakeShards struct {
	*fakePrimary
	name string
	slot int
}

func (s fakeShards) Name() string                        { return s.name }
func (s fakeShards) Shard(name string) turn.Callee       { return fakeShards{s.fakePrimary, name, 0} }
func (fakeShards) Connect(context.Context) (bool, error) { return true, nil }
func (fakeShards) Redirect(turn.EffectResult)            {}
func (fakeShards) IsDue() bool                           { return true }

func (s fakeShards) RouteOneWay(call *pb.OneWayCall) turn.Route {
	s.slot, _ = strconv.Atoi(call.GetMethod())
	return s
}

func (s fakeShards) Locate(context.Context) (turn.Callee, int, error) {
	return s.Shard(map[bool]string{true: "live", false: "dead"}[s.slot == 0]), s.slot, nil
}

func (s fakeShards) NewChannel(context.Context, uint64, turn.Session) turn.Channel { return s }

func (s fakeShards) Open(ctx context.Context) (turn.Session, error) {
	if s.name == "dead" {
		<-ctx.Done()
	}
	return s.fakePrimary.Open(ctx)
}

func TestDeadShardDoesNotDelayOthers(t *testing.T) {
	for _, tc := range []struct{ calls, slots, bytes int }{{10_000, 2, 0}, {20, 20, maxOneWayBytes - 100}} {
		synctest.Test(t, func(t *testing.T) {
			p := lead(t, nil)
			p.sender.cfg.Callees.all[0] = fakeShards{fakePrimary: p}
			for k := range tc.calls {
				value, _ := EncodeCall(&pb.OneWayCall{Target: p.Name(), Method: strconv.Itoa(1 + k%tc.slots),
					Message: make([]byte, tc.bytes)})
				_ = p.rows.Apply(Position{Effect: k}.Row([]string{"key"}, value).Writes())
			}
			want := []string{"0", "00", "000"}
			for k, method := range want {
				p.post(orderstate.OrderNum(k+1), method)
			}
			time.Sleep(time.Second)
			if calls, _, age := p.caller.Backlog(time.Now()); calls != tc.calls || age != time.Second {
				t.Errorf("%+v: the outbox has %d calls of age %v", tc, calls, age)
			}
			p.mu.Lock()
			if !slices.Equal(p.delivered, want) {
				t.Errorf("%+v: delivered %q, want %q", tc, p.delivered, want)
			}
			p.mu.Unlock()
		})
	}
}
