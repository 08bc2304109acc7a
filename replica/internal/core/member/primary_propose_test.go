package member

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lease"
)

func TestConfirmedPrimaryIsWritableWithoutLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestPrimary(t)
		pr := m.primary()
		short := timeouts.From(timeouts.Min)
		pr.lease = lease.New(short, m.Clock())
		pr.lease.Confirm(m.Clock())
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		time.Sleep(short.StorePoll())
		if err := pr.AwaitWritable(ctx); err != nil || pr.HasLease() {
			t.Errorf("when the next read is due: got %v, lease %v; want nil, false", err, pr.HasLease())
		}

		time.Sleep(short.Confirmation())
		if pr.AwaitWritable(ctx) == nil {
			t.Error("the primary is writable with neither a lease nor a confirmation")
		}
	})
}
