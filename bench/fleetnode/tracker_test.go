package fleetnode

import (
	"io"
	"testing"
	"time"
)

// If a window ended as soon as each worker had renewed once, it would miss the leases that a
// lasting overload takes later.
func TestErrorDelaysSteadinessUntilAllWorkersRenewAgain(t *testing.T) {
	t.Parallel()
	at := func(second int64) time.Time { return time.Unix(second, 0) }
	tr := newTracker(2)
	checkSteady := func(when string, want bool) {
		t.Helper()
		if got := tr.report(at(10)).IsSteady; got != want {
			t.Errorf("%s: IsSteady = %t, want %t", when, got, want)
		}
	}

	tr.recordMessage(0)
	tr.recordMessage(1)
	tr.recordCall(0, at(9), at(11), nil)
	tr.recordCall(1, at(11), at(12), nil)
	checkSteady("after a renewal that began too early", false)

	tr.recordCall(0, at(12), at(15), io.EOF)
	tr.recordCall(0, at(16), at(17), nil)
	checkSteady("after an error of another worker", false)

	tr.recordCall(1, at(17), at(18), nil)
	checkSteady("after both have renewed again", true)

	tr.recordSubscriptionEnd(0, at(19), io.EOF)
	tr.recordCall(0, at(20), at(21), nil)
	tr.recordCall(1, at(20), at(21), nil)
	checkSteady("without a subscription", false)

	want := Window{Renewed: 2, LastReturn: at(12), Failed: 1, Ended: 1, LastError: "EOF", Slowest: 3 * time.Second}
	if got := tr.report(at(10)); got != want {
		t.Errorf("window = %+v, want %+v", got, want)
	}
}
