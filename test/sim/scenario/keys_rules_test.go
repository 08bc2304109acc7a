package scenario

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// Each test in this file detects a mutant in test/model/mutants.

const stabilityDelay = 40 * time.Millisecond

// delayStability slows both links between the two replicas of c.
func delayStability(c *understudytest.Cluster) {
	time.Sleep(100 * time.Millisecond) // lets earlier entries become stable
	c.Network().Slow(simnet.Link{From: "replica0", To: "replica1"}, stabilityDelay)
	c.Network().Slow(simnet.Link{From: "replica1", To: "replica0"}, stabilityDelay)
}

func wantWaitForBackup(t *testing.T, call func()) {
	t.Helper()
	began := time.Now()
	call()
	if took := time.Since(began); took < stabilityDelay/2 {
		t.Errorf("the reply arrived after %v, before the backup had the entries that it depends on", took)
	}
}

func TestKeysKeylessCallRunsAlone(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		defer g.start(rowsRun, "a", "add:1 hold", "1")()
		defer g.start(rowsAll, "a", "add:2", "12")()
		g.release()
	})
}

func TestKeysBackupRunsConflictingCallsInOrder(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		g.want(rowsRun, "a", "add:1 on1:block", "1")
		g.want(rowsRun, "a", "add:2", "12")
		time.Sleep(100 * time.Millisecond)
		g.release()
		g.wantNoMismatch()
	})
}

func TestKeysTakeoverWaitsForRunningSteps(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		g.want(rowsRun, "a", "add:1 on1:block", "1")
		time.Sleep(100 * time.Millisecond)
		g.Kill(0)
		defer g.start(rowsGet, "a", "", "1")()
		time.Sleep(2 * time.Second)
		g.release()
	})
}

func TestKeysReplyWaitsForResults(t *testing.T) {
	for _, tc := range []struct {
		name, method string
		otherKey     bool
	}{{"own", rowsRun, false}, {"other key", rowsRun, true}, {"primary-only", rowsPrimary, false}} {
		t.Run(tc.name, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				call := g.start(tc.method, "a", "add:1 hold", "1")
				defer call()
				delayStability(g.Cluster)
				g.release()
				synctest.Wait()
				if tc.otherKey {
					call = func() { g.want(rowsRun, "b", "add:2", "2") }
				}
				wantWaitForBackup(t, call)
			})
		})
	}
}

func TestKeysReplyWaitsForTickets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x, _ := newInterpreters(t, false)
		conn := x.Dial("client")
		wantRow(t, "", conn, "a", "call a") // opens the session
		delayStability(x)
		var nested sync.WaitGroup
		defer nested.Wait()
		nested.Go(func() { wantRow(t, "", conn, "a", "call a") })
		time.Sleep(5 * time.Millisecond)
		wantWaitForBackup(t, func() { wantRow(t, "1,", conn, "b", "add 1") })
	})
}

func TestKeysPrimaryOnlyCannotWriteToGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x, y := newInterpreters(t, false)
		err := x.Dial("client").Invoke(t.Context(), methodRunOnPrimary, parseScript("a call a add 1"), new(script))
		if status.Code(err) != codes.FailedPrecondition {
			t.Errorf("nested call: %v, want FailedPrecondition", err)
		}
		wantRow(t, "", y.Dial("client"), "a")
	})
}

func TestKeysPrimaryOnlyEffectWaitsForRequest(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		delayStability(g.Cluster)
		wait := g.start(rowsPrimary, "a", "effect", "")
		g.wantEffects(0)
		wait()
		g.wantEffects(1)
	})
}
