package understudytest_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestFireTimersRunsDueTimersOnce(t *testing.T) {
	rows, tick := understudy.NewTable[*wrapperspb.StringValue]("a/b"), understudy.NewTimer("tick")
	var fired []string
	ctx := understudytest.Context(t, rows, tick.Handle(func(ctx context.Context, key string) error {
		fired = append(fired, key)
		tick.Set(ctx, key, understudy.Now(ctx))
		tick.Cancel(ctx, "canceled")
		return nil
	}))
	for key, minutes := range map[string]time.Duration{"b": 1, "": 2, "a": 3, "canceled": 4, "late": 90} {
		tick.Set(ctx, key, understudy.Now(ctx).Add(minutes*time.Minute))
	}
	rows.Put(ctx, "short", wrapperspb.String(""), understudy.TTL(time.Minute))
	rows.Put(ctx, "long", wrapperspb.String(""), understudy.TTL(2*time.Hour))
	if err := understudytest.FireTimers(ctx, time.Hour); err != nil || !slices.Equal(fired, []string{"b", "", "a"}) {
		t.Errorf("FireTimers returned %v and fired %q", err, fired)
	}
	for key, want := range map[string]bool{"short": false, "long": true} {
		if _, found := rows.Get(ctx, key); found != want {
			t.Errorf("row %q exists: %v, want %v", key, found, want)
		}
	}
}
