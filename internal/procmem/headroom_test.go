package procmem

import (
	"math"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"time"
)

func TestHeadroomShrinksWithTheLimitAndEndsWithALargeHeap(t *testing.T) {
	t.Parallel()
	const MiB = 1 << 20
	for _, tt := range []struct {
		live, limit uint64
		want        int
	}{
		{0, math.MaxInt64, 1600},
		{16 * MiB, math.MaxInt64, 400},
		{64 * MiB, math.MaxInt64, 100},
		{1024 * MiB, math.MaxInt64, 100},
		{4 * MiB, 512 * MiB, 1600},
		{4 * MiB, 128 * MiB, 400},
		{16 * MiB, 128 * MiB, 100},
		{4 * MiB, 0, 100},
	} {
		if got := gcPercent(tt.live, tt.limit); got != tt.want {
			t.Errorf("gcPercent(%d, %d) = %d, want %d", tt.live, tt.limit, got, tt.want)
		}
	}
}

func currentGCPercent() int {
	sample := []metrics.Sample{{Name: "/gc/gogc:percent"}}
	metrics.Read(sample)
	return int(sample[0].Value.Uint64())
}

// collectUntil collects garbage until the GC percentage satisfies ok.
func collectUntil(t *testing.T, what string, ok func(percent int) bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !ok(currentGCPercent()); runtime.GC() {
		if time.Now().After(deadline) {
			t.Fatalf("%s: the GC percentage stays %d", what, currentGCPercent())
		}
	}
}

// runInChild runs the test again in a child process, because the adjustments never end. It returns
// false in that child, where the test must continue.
func runInChild(t *testing.T) bool {
	t.Helper()
	if os.Getenv("PROCMEM_TEST") == t.Name() {
		return false
	}

	child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), "PROCMEM_TEST="+t.Name(), "GOGC=")
	if output, err := child.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, output)
	}
	return true
}

func TestHeadroomFollowsTheHeapAfterATemporaryChoice(t *testing.T) {
	if runInChild(t) {
		return
	}

	// A collection ends while the program has its own percentage. The program then restores ours.
	const raised = 1600
	debug.SetGCPercent(50)
	adjustGC(gcSetting{percent: raised, limit: math.MaxInt})
	debug.SetGCPercent(raised)

	state := make([]byte, maxHeadroom)
	collectUntil(t, "large heap", func(percent int) bool { return percent == defaultGCPercent })
	runtime.KeepAlive(state)
}

func TestHeadroomFollowsTheHeapUnlessTheUserChooses(t *testing.T) {
	if runInChild(t) {
		return
	}

	t.Setenv("GOGC", "100")
	KeepHeadroom()
	if got := currentGCPercent(); got != defaultGCPercent {
		t.Fatalf("with GOGC=100, the percentage is %d", got)
	}

	t.Setenv("GOGC", "")
	KeepHeadroom()
	isRaised := func(percent int) bool { return percent > defaultGCPercent }
	collectUntil(t, "small heap", isRaised)
	state := make([]byte, maxHeadroom)
	collectUntil(t, "large heap", func(percent int) bool { return percent == defaultGCPercent })
	runtime.KeepAlive(state)
	collectUntil(t, "small heap again", isRaised)

	// An adjustment that is under way may overwrite the program's choice, so this repeats it.
	const chosen = 50
	collectUntil(t, "the program's choice", func(int) bool {
		debug.SetGCPercent(chosen)
		adjustGC(gcSetting{percent: defaultGCPercent, limit: math.MaxInt})
		return currentGCPercent() == chosen
	})
}
