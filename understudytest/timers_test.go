package understudytest_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestFireTimersRunsEachTimerAtItsTime(t *testing.T) {
	rows := understudy.NewTable[*wrapperspb.StringValue]("a/b")
	tick := understudy.NewTimer("tick")
	var fired []string
	var start time.Time
	ctx := understudytest.Context(t, rows, tick.Handle(func(ctx context.Context, key understudy.Path) error {
		fired = append(fired, fmt.Sprint(key, "@", understudy.Now(ctx).Sub(start).Minutes()))
		tick.Cancel(ctx, "canceled")
		if key == "repeated" {
			tick.Set(ctx, key, understudy.Now(ctx).Add(29*time.Minute))
			rows.Put(ctx, "short", wrapperspb.String(""), understudy.TTL(0))
		}
		return nil
	}))
	start = understudy.Now(ctx)
	for key, minutes := range map[string]time.Duration{"past": -1, "repeated": 2, "": 3, "a": 40, "b": 40,
		"canceled": 4, "late": 61} {
		tick.Set(ctx, understudy.Path(key), start.Add(minutes*time.Minute))
	}
	rows.Put(ctx, "long", wrapperspb.String(""), understudy.TTL(2*time.Hour))
	want := []string{"past@0", "repeated@2", "@3", "repeated@31", "a@40", "b@40", "repeated@60"}
	if err := understudytest.FireTimers(ctx, time.Hour); err != nil || !slices.Equal(fired, want) {
		t.Errorf("FireTimers returned %v and fired %q, want %q", err, fired, want)
	}
	for key, want := range map[string]bool{"short": false, "long": true} {
		if _, found := rows.Get(ctx, understudy.Path(key)); found != want {
			t.Errorf("row %q exists: %v, want %v", key, found, want)
		}
	}
	fired = nil
	err := understudytest.FireTimers(ctx, 2*time.Minute)
	if elapsed := understudy.Now(ctx).Sub(start); err != nil || !slices.Equal(fired, []string{"late@61"}) ||
		elapsed != 62*time.Minute {
		t.Errorf("the second FireTimers returned %v, fired %q and ended after %v", err, fired, elapsed)
	}
}

func TestFireTimersStopsAtAnErrorOrAnEndlessChain(t *testing.T) {
	failure := errors.New("failure")
	for _, result := range []error{failure, nil} {
		tick := understudy.NewTimer("tick")
		runs := 0
		ctx := understudytest.Context(t, tick.Handle(func(ctx context.Context, key understudy.Path) error {
			runs++
			tick.Set(ctx, key, understudy.Now(ctx))
			return result
		}))
		due := understudy.Now(ctx).Add(time.Minute)
		tick.Set(ctx, "a", due)
		err := understudytest.FireTimers(ctx, time.Hour)
		if err == nil || errors.Is(err, failure) != (runs == 1) || !understudy.Now(ctx).Equal(due) {
			t.Errorf("FireTimers returned %v after %d runs at %v, want an error at %v",
				err, runs, understudy.Now(ctx), due)
		}
	}
}

func TestFireTimersRollsBackAFailedHandlerAndRunsItAgain(t *testing.T) {
	tick := understudy.NewTimer("tick")
	result := errors.New("failure")
	ctx := understudytest.Context(t, pages, tick.Handle(func(ctx context.Context, key understudy.Path) error {
		pages.Put(ctx, key, wrapperspb.String(""))
		return result
	}))
	tick.Set(ctx, "a", understudy.Now(ctx))
	for range 2 {
		err := understudytest.FireTimers(ctx, 0)
		if _, found := pages.Get(ctx, "a"); !errors.Is(err, result) || found != (result == nil) {
			t.Errorf("the handler returned %v and FireTimers %v; the row exists: %v", result, err, found)
		}
		result = nil
	}
}

func TestFireTimersDoesNotPayForLaterTimers(t *testing.T) {
	allocations := func(timers int) float64 {
		ctx := understudytest.Context(t, pages)
		for i := range timers {
			pages.Put(ctx, understudy.Key(i), wrapperspb.String(""), understudy.TTL(time.Duration(i+1)*time.Second))
		}
		return testing.AllocsPerRun(10, func() {
			if err := understudytest.FireTimers(ctx, time.Second); err != nil {
				t.Error(err)
			}
		})
	}
	if few, many := allocations(100), allocations(400); many > 2*few {
		t.Errorf("one expiry takes %v allocations beside 100 timers, and %v beside 400", few, many)
	}
}

// recorder records the errors of a test, and runs its cleanup on request.
type recorder struct {
	testing.TB
	errors  string
	cleanup func()
}

func (r *recorder) Errorf(format string, args ...any) { r.errors += fmt.Sprintf(format, args...) }
func (r *recorder) Cleanup(f func())                  { r.cleanup = f }

func TestWithKeysLimitsCallsAndTheirTimers(t *testing.T) {
	rows := understudy.NewTable[*wrapperspb.StringValue]("rows")
	tick := understudy.NewTimer("tick")
	r := &recorder{TB: t}
	ctx := understudytest.Context(r, rows, tick.Handle(func(ctx context.Context, _ understudy.Path) error {
		rows.Get(ctx, "timer")
		return nil
	}))
	rows.Put(ctx, "a/1", wrapperspb.String("x"))
	call := understudytest.RestrictToKeys(ctx, "a")
	row, _ := rows.Get(call, "a/1")
	rows.Put(call, "a/2", row)
	tick.Set(call, "a", understudy.Now(ctx))
	row, _ = rows.Get(ctx, "a/2")
	if row.Value != "x" {
		t.Errorf("the copy is %v", row)
	}
	rows.Get(call, "b")
	if err := understudytest.FireTimers(ctx, time.Hour); err == nil {
		t.Error("the timer has read outside its keys")
	}
	r.cleanup()
	if !strings.Contains(r.errors, `key "b" is not covered`) {
		t.Errorf("the test has the errors %q", r.errors)
	}
}
