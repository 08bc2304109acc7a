package archive

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// The group continues, and its retention deletes objects, during each request of Verify in turn.
func TestVerifyAcceptsObjectsThatExpireMeanwhile(t *testing.T) {
	t.Parallel()
	type verifyKey struct{}
	for _, op := range []string{"list", "get"} {
		for _, at := range []int64{1, 2, 3, 4, 6} {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, 1, WithBaseInterval(time.Second), WithRetention(time.Minute))
				w.add(20, 5*time.Second)
				timeline := w.timelines(1)[0]

				var requests atomic.Int64
				w.bucket.inject(func(ctx context.Context, requested, _ string) error {
					if requested == op && ctx.Value(verifyKey{}) != nil && requests.Add(1) == at {
						w.add(9, 5*time.Second)
					}
					return nil
				})

				report, err := w.reader.Verify(context.WithValue(t.Context(), verifyKey{}, true), timeline)
				check(t, err)
				if len(report.Problems) > 0 || len(report.Ranges) == 0 {
					t.Errorf("after a delay of %s %d, the report is %+v", op, at, report)
				}
			})
		}
	}
}
