package understudy_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

// newUnit starts a service that has no methods.
func newUnit(t *testing.T, declared ...understudy.Declaration) *understudytest.Unit {
	return understudytest.NewUnit(t, func(grpc.ServiceRegistrar) {}, understudytest.Tables(declared...))
}

func TestDueFollowsSetCancelAndFiring(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, key := range []string{"a", ""} {
			timer := understudy.NewLeaseTimer("timer")
			want := func(ctx context.Context, want time.Time) {
				t.Helper()
				if got, ok := timer.Due(ctx, understudy.Path(key)); !got.Equal(want) || ok == want.IsZero() {
					t.Errorf("Due(%q) = %v, %v; want %v", key, got, ok, want)
				}
			}
			u := newUnit(t, timer.Handle(func(ctx context.Context, _ understudy.Path) error {
				want(ctx, time.Time{})
				return nil
			}))
			ctx := u.Context()
			at := understudy.Now(ctx).Add(time.Hour)
			timer.Set(ctx, understudy.Path(key), at)
			want(ctx, at)
			timer.Cancel(ctx, understudy.Path(key))
			want(ctx, time.Time{})
			timer.Set(ctx, understudy.Path(key), at)
			if err := u.Advance(time.Hour); err != nil {
				t.Fatal(err)
			}
			want(ctx, time.Time{})
		}
	})
}

func TestTTLOfCopiesATTLOrItsAbsence(t *testing.T) {
	source := understudy.NewTable[*wrapperspb.BoolValue]("source")
	target := understudy.NewTable[*wrapperspb.BoolValue]("target")
	ctx := understudytest.Context(t, source, target)
	row := wrapperspb.Bool(true)
	source.Put(ctx, "expiring", row, understudy.TTL(time.Hour))
	source.Put(ctx, "permanent", row)
	for key, want := range map[string]time.Time{
		"expiring": understudy.Now(ctx).Add(time.Hour), "permanent": {}, "missing": {},
	} {
		target.Put(ctx, "copy", row, understudy.TTL(time.Minute))
		target.Put(ctx, "copy", row, source.TTLOf(ctx, understudy.Path(key)))
		if got, ok := target.Expiry(ctx, "copy"); !got.Equal(want) || ok == want.IsZero() {
			t.Errorf("the copy of %q expires at %v, %v; want %v", key, got, ok, want)
		}
	}
}

func TestRefusedAccessSaysThatTheTimerHasInheritedItsKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rows := understudy.NewTable[*wrapperspb.StringValue]("rows")
		timer := understudy.NewTimer("timer")
		for name, access := range map[string]func(context.Context){
			"a scan": func(ctx context.Context) {
				for range rows.ScanKeys(ctx, "") {
					t.Error("the scan has found a row")
				}
			},
			"another row": func(ctx context.Context) { rows.Get(ctx, "b") },
		} {
			u := newUnit(t, rows, timer.Handle(func(ctx context.Context, _ understudy.Path) error {
				access(ctx)
				return nil
			}))
			ctx := u.Context()
			timer.Set(understudytest.RestrictToKeys(ctx, "a"), "a", understudy.Now(ctx))

			const want = `the timer has inherited the keys ["a"] from the call that set it`
			if err := u.Advance(0); !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("%s: Advance = %v, want %q", name, err, want)
			}
		}
	})
}
