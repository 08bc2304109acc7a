package tasks

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

// All replicas restart with clocks that are ahead, which are corrected after a call.
func TestPrimaryWarnsWhileNowIsAheadOfTheClocks(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var offset atomic.Int64
		wall := func() time.Time { return time.Now().Add(time.Duration(offset.Load())) }
		book := new(logbook)
		g := start(t, nil, understudytest.Logger(book.logger()),
			understudytest.WallClocks(func(string) func() time.Time { return wall }))

		check := func(wantWarnings int, wantAhead time.Duration) {
			t.Helper()
			now, err := g.call(keyed, "ada", func(ctx context.Context) (string, error) {
				return understudy.Now(ctx).Format(time.RFC3339), nil
			})
			g.must(err)
			at, err := time.Parse(time.RFC3339, now)
			g.must(err)

			ahead := time.Until(at)
			warnings := strings.Count(book.String(), "Now is ahead")
			if warnings != wantWarnings || (ahead-wantAhead).Abs() > time.Minute {
				t.Errorf("Now is ahead by %v, after %d warnings; want %v and %d",
					ahead, warnings, wantAhead, wantWarnings)
			}
		}

		check(0, 0)
		g.PowerCut(0, 1, 2)
		offset.Store(int64(7 * time.Minute))
		for i := range 3 {
			g.Start(i)
		}
		g.AwaitInSync(3)
		check(0, 7*time.Minute)

		// The group's time follows the clocks after five minutes. Now then runs at half speed.
		offset.Store(0)
		time.Sleep(7 * time.Minute)
		check(1, 6*time.Minute)
		time.Sleep(9 * time.Minute)
		check(2, 90*time.Second)
		time.Sleep(11 * time.Minute)
		check(2, 0)
	})
}
