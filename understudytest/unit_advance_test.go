package understudytest_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

const month = 30 * 24 * time.Hour

var tick = understudy.NewTimer("tick")

// newUnit starts a service that has the table pages, and no methods.
func newUnit(t testing.TB, declared ...understudy.Declaration) *understudytest.Unit {
	return understudytest.NewUnit(t, func(grpc.ServiceRegistrar) {}, understudytest.Tables(append(declared, pages)...))
}

func advance(t testing.TB, u *understudytest.Unit, d time.Duration) {
	t.Helper()
	mustSucceed(t, u.Advance(d))
}

func mustSucceed(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestAdvanceRunsEachTimerAtItsTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rows := understudy.NewTable[*wrapperspb.StringValue]("a/b")
		var fired []string
		var start time.Time
		u := newUnit(t, rows, tick.Handle(func(ctx context.Context, key understudy.Path) error {
			fired = append(fired, fmt.Sprint(key, "@", understudy.Now(ctx).Sub(start).Minutes()))
			tick.Cancel(ctx, "canceled")
			if key == "repeated" {
				tick.Set(ctx, key, understudy.Now(ctx).Add(29*time.Minute))
				rows.Put(ctx, "short", wrapperspb.String(""), understudy.TTL(0))
			}
			return nil
		}))

		ctx := u.Context()
		start = understudy.Now(ctx)
		for key, minutes := range map[string]time.Duration{"past": -1, "repeated": 2, "": 3, "a": 40, "b": 40,
			"canceled": 4, "late": 61} {
			tick.Set(ctx, understudy.Path(key), start.Add(minutes*time.Minute))
		}
		rows.Put(ctx, "long", wrapperspb.String(""), understudy.TTL(2*time.Hour))

		advance(t, u, time.Hour)
		want := []string{"past@0", "repeated@2", "@3", "repeated@31", "a@40", "b@40", "repeated@60"}
		if !slices.Equal(fired, want) {
			t.Errorf("Advance fired %q, want %q", fired, want)
		}
		for key, want := range map[string]bool{"short": false, "long": true} {
			if _, found := rows.Get(ctx, understudy.Path(key)); found != want {
				t.Errorf("row %q exists: %v, want %v", key, found, want)
			}
		}

		fired = nil
		advance(t, u, 2*time.Minute)
		elapsed := understudy.Now(ctx).Sub(start)
		if !slices.Equal(fired, []string{"late@61"}) || elapsed != 62*time.Minute {
			t.Errorf("the second Advance fired %q and ended after %v", fired, elapsed)
		}
	})
}

// A skip must look neither like an outage nor like a step of the clock, which both extend leases.
func TestAdvanceEndsATTLExactlyOnTime(t *testing.T) {
	for _, ttl := range []time.Duration{time.Second, time.Minute, time.Minute + 100*time.Millisecond, month} {
		synctest.Test(t, func(t *testing.T) {
			u := teller{put: func(ctx context.Context) (string, error) {
				balances.Put(ctx, account, wrapperspb.Int64(1), understudy.TTL(ttl))
				return "", nil
			}}.release().StartUnit(t)
			ctx := u.Context()
			conn := u.Dial("client")

			for range 2 {
				put(ctx, conn)
				end, _ := balances.Expiry(ctx, account)
				advance(t, u, end.Sub(understudy.Now(ctx))-time.Microsecond)
				_, existsBefore := balances.Get(ctx, account)
				advance(t, u, time.Microsecond)
				if _, existsAfter := balances.Get(ctx, account); !existsBefore || existsAfter {
					t.Errorf("TTL %v: the row exists before its end: %v, after: %v", ttl, existsBefore, existsAfter)
				}
			}
		})
	}
}

// The CPU time of a test grows with the time that it sleeps.
func TestAdvanceSkipsMostOfAMonth(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		days := 0
		u := newUnit(t, tick.Handle(func(ctx context.Context, key understudy.Path) error {
			days++
			tick.Set(ctx, key, understudy.Now(ctx).Add(24*time.Hour))
			return nil
		}))
		tick.Set(u.Context(), "a", understudy.Now(u.Context()).Add(24*time.Hour))

		began := time.Now()
		advance(t, u, month)
		if slept := time.Since(began); days != 30 || slept > 70*time.Second {
			t.Errorf("Advance has fired %d timers and slept for %v, want 30 in little more than a minute", days, slept)
		}
	})
}

func TestAdvanceReturnsTheErrorOfATimerThatIsRolledBackAndRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		result := status.Error(codes.NotFound, "no such page")
		u := newUnit(t, tick.Handle(func(ctx context.Context, key understudy.Path) error {
			pages.Put(ctx, key, wrapperspb.String(""))
			return result
		}))
		ctx := u.Context()
		tick.Set(ctx, "a", understudy.Now(ctx))

		err := u.Advance(0)
		_, found := pages.Get(ctx, "a")
		if !errors.Is(err, result) || !strings.Contains(err.Error(), `"tick" of key "a"`) || found {
			t.Errorf("Advance returned %v; the row exists: %v", err, found)
		}

		result = nil
		advance(t, u, 2*time.Second)
		if _, found := pages.Get(ctx, "a"); !found {
			t.Error("the timer was not retried")
		}
	})
}

func TestExpectedErrorOfATimerHidesNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errUnexpected := errors.New("unexpected")
		u := newUnit(t, tick.Handle(func(_ context.Context, key understudy.Path) error {
			if key == "later" {
				return errUnexpected
			}
			return errDeclined
		}))
		ctx := u.Context()
		tick.Set(ctx, "first", understudy.Now(ctx))
		tick.Set(ctx, "later", understudy.Now(ctx).Add(time.Second))

		text := fmt.Sprint(u.Advance(time.Minute))
		if strings.Count(text, errDeclined.Error()) != 1 || strings.Count(text, errUnexpected.Error()) != 1 {
			t.Errorf("Advance returned %q, want each error once", text)
		}
	})
}

func TestOneWayCallThatBecomesADeadLetterFailsTheTest(t *testing.T) {
	r := new(recorder)
	synctest.Test(t, func(t *testing.T) {
		r.TB = t
		u := understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
			conn := p.Dial("test")
			return teller{put: func(ctx context.Context) (string, error) { return "", post(ctx, conn, 13) }}.release()
		}).StartUnit(r)
		conn := u.Dial("client")

		put(t.Context(), conn)
		if err := u.Advance(time.Second); status.Code(err) != codes.FailedPrecondition {
			t.Errorf("Advance returned %v, want the error of the call", err)
		}
		put(t.Context(), conn)
		time.Sleep(time.Second)
	})
	r.wantError(t, tellerPath+"Post", "dead letter", "unlucky", "Unit.Advance")
}

func TestFailedTimerFailsATestThatDoesNotAdvance(t *testing.T) {
	r := new(recorder)
	synctest.Test(t, func(t *testing.T) {
		r.TB = t
		u := teller{put: setReminder, timer: func(context.Context) error { return errDeclined }}.release().StartUnit(r)
		put(t.Context(), u.Dial("client"))
		time.Sleep(time.Millisecond)
	})
	r.wantError(t, `"reminder" of key "ann"`, errDeclined.Error(), "Unit.Advance")
}

func TestAdvanceReportsAnEndlessSeriesOfFirings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := newUnit(t, tick.Handle(func(ctx context.Context, key understudy.Path) error {
			tick.Set(ctx, key, understudy.Now(ctx))
			return nil
		}))
		tick.Set(u.Context(), "a", understudy.Now(u.Context()).Add(time.Minute))
		if err := u.Advance(month); !strings.Contains(fmt.Sprint(err), "keeps the clock from advancing") {
			t.Errorf("Advance returned %v", err)
		}
	})
}

func TestAdvanceDoesNotPayForLaterTimers(t *testing.T) {
	allocations := func(timers int) (n float64) {
		synctest.Test(t, func(t *testing.T) {
			u := newUnit(t)
			for i := range timers {
				ttl := understudy.TTL(time.Duration(i+1) * time.Hour)
				pages.Put(u.Context(), understudy.Key(i), wrapperspb.String(""), ttl)
			}
			n = testing.AllocsPerRun(1, func() { advance(t, u, 40*time.Hour) })
		})
		return n
	}
	if few, many := allocations(100), allocations(4000); many > 2*few {
		t.Errorf("40 expiries take %v allocations beside 100 timers, and %v beside 4000", few, many)
	}
}

func TestTimerInheritsTheKeysOfARestrictedContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := newUnit(t, tick.Handle(func(ctx context.Context, _ understudy.Path) error {
			pages.Get(ctx, "timer")
			return nil
		}))
		ctx := u.Context()
		pages.Put(ctx, "a/1", wrapperspb.String("x"))

		call := understudytest.RestrictToKeys(ctx, "a")
		row, _ := pages.Get(call, "a/1")
		pages.Put(call, "a/2", row)
		tick.Set(call, "a", understudy.Now(ctx))

		if row, _ := pages.Get(ctx, "a/2"); row.Value != "x" {
			t.Errorf("the copy is %v", row)
		}
		if err := u.Advance(0); status.Code(err) != codes.FailedPrecondition {
			t.Errorf("Advance returned %v for a timer that reads outside its keys", err)
		}
	})
}

func TestAdvanceSkipsTimeWhileACalleeIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		callee := teller{}.release().StartUnit(t, understudytest.Name("callee"))
		u := understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
			conn := p.Dial("callee")
			return teller{put: func(ctx context.Context) (string, error) { return "", post(ctx, conn, 1) }}.release()
		}).StartUnit(t, understudytest.Beside(callee.Cluster))
		callee.Cluster.Kill(0)
		put(t.Context(), u.Dial("client"))

		began := time.Now()
		advance(t, u, time.Hour)
		if slept := time.Since(began); slept > 3*time.Minute {
			t.Errorf("Advance has slept for %v, want little more than two minutes", slept)
		}
	})
}

// A handler sets a timer by time.Now, which must not lag behind the clock that fires timers.
func TestAdvanceKeepsTheClockOfOrdinaryHandlers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fired := 0
		repeat := func(ctx context.Context, key understudy.Path) error {
			fired++
			tick.Set(ctx, key, time.Now().Add(4*time.Minute))
			return nil
		}
		u := understudytest.NewUnit(t, func(grpc.ServiceRegistrar) {}, understudytest.Tables(tick.Handle(repeat)),
			understudytest.OrdinaryHandlers())

		tick.Set(u.Context(), "a", time.Now())
		advance(t, u, 10*time.Minute)
		if fired != 3 {
			t.Errorf("the timer has fired %d times in 10 minutes, want 3", fired)
		}
	})
}

// A session should last a day, but its handler gives it 24 minutes by time.Now. A test that waits
// for two hours must notice that.
func TestAdvanceSkipsNoTimeOfOrdinaryHandlers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := understudytest.NewUnit(t, func(grpc.ServiceRegistrar) {}, understudytest.Tables(tick.Handle(ignore)),
			understudytest.OrdinaryHandlers())

		const d = time.Hour + time.Minute
		began := time.Now()
		advance(t, u, d)
		if slept := time.Since(began); slept < d {
			t.Errorf("time.Now has advanced by %v, want %v", slept, d)
		}
	})
}

func TestSkipFiresTheTimersOfOrdinaryHandlers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fired := 0
		repeat := func(ctx context.Context, key understudy.Path) error {
			fired++
			tick.Set(ctx, key, understudy.Now(ctx).Add(month))
			return nil
		}
		u := understudytest.NewUnit(t, func(grpc.ServiceRegistrar) {}, understudytest.Tables(tick.Handle(repeat)),
			understudytest.OrdinaryHandlers())

		tick.Set(u.Context(), "a", understudy.Now(u.Context()))
		if err := u.Skip(12*month + time.Hour); err != nil || fired != 13 {
			t.Errorf("Skip returned %v after %d firings, want nil after 13", err, fired)
		}
	})
}

func ignore(context.Context, understudy.Path) error { return nil }

func TestAdvanceRefusesToSleepForDays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := understudytest.NewUnit(fatalPanics{t}, func(grpc.ServiceRegistrar) {},
			understudytest.Tables(tick.Handle(ignore)), understudytest.OrdinaryHandlers())
		wantPanic(t, "call Unit.Skip", func() { _ = u.Advance(49 * time.Hour) })
	})
}
