package scenario

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A client checks the lease on stream output against a recent clock sample. Output must be accepted
// promptly despite clock drift, however long the client was idle or the stream has been open.
func TestStreamOutputIsAcceptedPromptlyAfterIdlePeriod(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerRoom, understudytest.Logger(verbose),
			understudytest.Clocks(func(host string) func() time.Duration {
				elapsed := clock.Monotonic()
				rate := 1.0
				if host == "client0" {
					rate = 1.04
				}
				return func() time.Duration { return time.Duration(float64(elapsed()) * rate) }
			}))
		conn := c.Dial("client0")
		ctx, cancel := context.WithTimeout(t.Context(), 4*time.Hour)
		defer cancel()
		talk := func(name string) {
			t.Helper()
			began := time.Now()
			stream, err := openStream(ctx, conn, "Talk")
			if err == nil {
				err = testservice.Send(stream, name)
			}
			if err == nil {
				err = stream.CloseSend()
			}
			if err == nil {
				_, err = testservice.Receive(stream)
			}
			if took := time.Since(began); err != nil || took > 10*time.Millisecond {
				t.Errorf("chat %q took %v and returned %v, want success within 10ms", name, took, err)
			}
		}
		talk("nothing")
		time.Sleep(time.Minute)
		talk("a minute")
		watch, err := openStream(ctx, conn, "Watch")
		if err == nil {
			err = testservice.Send(watch, "")
		}
		if err == nil {
			err = watch.CloseSend()
		}
		if err != nil {
			t.Fatal(err)
		}
		for range 4 {
			if _, err := testservice.Receive(watch); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(time.Minute)
		began := time.Now()
		talk("another")
		if line, err := testservice.Receive(watch); err != nil || time.Since(began) > 10*time.Millisecond {
			t.Errorf("watch returned %q, %v after %v, want a line within 10ms", line, err, time.Since(began))
		}
	})
}
