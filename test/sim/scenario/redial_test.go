package scenario

import (
	"fmt"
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

	// After a power cut the client's connection is half-open, and it is the dial of a replacement
	// that fails.
	for name, isHalfOpen := range map[string]bool{"crash": false, "power cut": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerLedger)
				conn := c.Dial("client", grpc.WithConnectParams(grpc.ConnectParams{
					Backoff:           backoff.Config{BaseDelay: time.Minute, Multiplier: 1, MaxDelay: time.Minute},
					MinConnectTimeout: time.Second,
				}))
				_, err := add(t.Context(), conn, "before")
				mustSucceed(t, err)

				// Restart both backups, so that the client has failed to dial either successor.
				for _, i := range []int{1, 2} {
					host := fmt.Sprint("replica", i)
					if isHalfOpen {
						c.Network().HalfOpen("client", host)
					}
					c.Kill(i)
					_, err = add(t.Context(), conn, "without "+host)
					mustSucceed(t, err)

					// The client notices a half-open connection after 1 s. Much later, it would
					// forget the replica, whose registration expires.
					time.Sleep(1100 * time.Millisecond)
					c.Start(i)
					c.AwaitInSync(3)
				}

				began := time.Now()
				c.Crash(0) // Kill would block, and hide the duration of the failover
				defer c.Reap(0)

				_, err = add(t.Context(), conn, "after")
				mustSucceed(t, err)
				if took, limit := time.Since(began), 50*time.Millisecond; took > limit {
					t.Errorf("the call took %v, want at most %v", took, limit)
				}
			})
		})
	}
}

// A client with seeds needs a connection to learn of a new primary. It does not dial an address
// twice at once, so if all its seeds are replicas that it has failed to dial, it waits for a
// redial.
func TestSeededClientWaitsAtMostItsRedialDelayForANewPrimary(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const redialDelay = 5 * time.Second

		c := understudytest.New(t, 3, registerLedger)
		conn := c.DialSeeds("client", []string{"replica0:1", "replica1:1", "replica2:1"},
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff:           backoff.Config{BaseDelay: redialDelay, Multiplier: 1, MaxDelay: redialDelay},
				MinConnectTimeout: time.Second,
			}))
		_, err := add(t.Context(), conn, "before")
		mustSucceed(t, err)

		for _, i := range []int{1, 2} {
			c.Kill(i)
			_, err = add(t.Context(), conn, fmt.Sprint("without replica", i))
			mustSucceed(t, err)
			c.Start(i)
			c.AwaitInSync(3)
		}

		began := time.Now()
		c.Crash(0)
		defer c.Reap(0)

		_, err = add(t.Context(), conn, "after")
		mustSucceed(t, err)

		// The watch of the record pauses for up to 1.2 s between its rounds.
		if took, limit := time.Since(began), redialDelay+1200*time.Millisecond; took > limit {
			t.Errorf("the call took %v, want at most %v", took, limit)
		}
	})
}
