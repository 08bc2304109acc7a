// Package fakeload has loads for understudytest.Load, which put a primary into each of its modes.
package fakeload

import (
	"os"
	"time"
)

// Func returns the load that a primary assumes in place of the one that it measures.
type Func = func() (callsPerSecond, sessionsPerBatch int)

// Quiet makes every call an RPC, with a copy to each replica.
func Quiet() (callsPerSecond, sessionsPerBatch int) { return 0, 0 }

// Busy enables multiplexing and the relay.
func Busy() (callsPerSecond, sessionsPerBatch int) { return 1_000_000, 1 }

// Crowded also makes the backups acknowledge through the primary.
func Crowded() (callsPerSecond, sessionsPerBatch int) { return 1_000_000, 100 }

// Flapping changes the load after each period. Its cycle has every transition between two modes.
func Flapping(period time.Duration) Func {
	cycle := [...]Func{Busy, Crowded, Quiet, Crowded, Busy, Quiet}
	return func() (int, int) { return cycle[time.Now().UnixNano()/int64(period)%int64(len(cycle))]() }
}

// flapping has a period of about one call on the simulated network.
var flapping = Flapping(700 * time.Microsecond)

// Selected is the load that UNDERSTUDY_LOAD selects, so that a suite can run in each mode. It is
// nil if the variable is not set.
var Selected = map[string]Func{
	"quiet": Quiet, "busy": Busy, "crowded": Crowded, "flapping": flapping,
}[os.Getenv("UNDERSTUDY_LOAD")]

// Default is the load of a cluster without understudytest.Load. Only a TestMain may change it.
var Default = func() Func {
	if Selected != nil {
		return Selected
	}
	return flapping
}()
