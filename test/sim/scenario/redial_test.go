package scenario

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/understudy-rpc/understudy/understudytest"
)

// After a failed dial, gRPC waits before it dials that address again. A replica can restart and
// become the primary during that wait.
func TestClientDialsANewPrimaryWithoutBackoff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger)
		conn := c.Dial("client", grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: time.Minute, Multiplier: 1, MaxDelay: time.Minute},
			MinConnectTimeout: time.Second,
		}))
		_, err := add(t.Context(), conn, "before")
		mustSucceed(t, err)

		// Restart both backups, so that either successor is one that the client has failed to dial.
		for _, i := range []int{1, 2} {
			c.Kill(i)
			time.Sleep(time.Second)
			c.Start(i)
			c.AwaitInSync(3)
		}

		began := time.Now()
		c.Kill(0)
		_, err = add(t.Context(), conn, "after")
		mustSucceed(t, err)
		if took, limit := time.Since(began), time.Second; took > limit {
			t.Errorf("the call took %v, want at most %v", took, limit)
		}
	})
}
