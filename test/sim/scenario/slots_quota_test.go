package scenario

import (
	"fmt"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// fillRow gives a row the size of the given part of smallQuota.
func (g *rowGroup) fillRow(key string, part float64) {
	g.t.Helper()
	_, err := g.call(time.Minute, rowsRun, key, fmt.Sprint("fill:", int(smallQuota*part)))
	mustSucceed(g.t, err)
}

// cedeWithoutSpace interrupts a move of the key "a" to b, and then leaves b without space for it.
func (g *rowGroup) cedeWithoutSpace(a, b shard) {
	g.fillRow("a/large", 0.75)
	g.want(rowsRun, "a", "add:1", "1")
	a.cedeKey("a", b)
	g.fillRow("b", 0.75)
}

func TestMoveWaitsUntilTheTargetHasSpace(t *testing.T) {
	for name, makeRoom := range map[string]func(t *testing.T, g *rowGroup, a, b shard){
		"deleting rows": func(_ *testing.T, g *rowGroup, _, _ shard) { g.want(rowsRun, "b", "delete", "") },
		"raising the quota after the primaries have crashed": func(t *testing.T, _ *rowGroup, a, b shard) {
			a.replacePrimary()
			b.cutPower()
			b.AwaitInSync(2)
			setStateQuota(t, b.Cluster, 2*smallQuota, 0, 1)
		},
		"moving another slot away": func(t *testing.T, g *rowGroup, _, _ shard) {
			c := g.addShard("c")
			mustSucceed(t, g.newMover().Run(t.Context(), mover.To(c.name, []int{int(slot.Of("b"))}), c.name))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
				a.wantOnce("once", "a/once", "add:1", "1")
				g.cedeWithoutSpace(a, b)
				wait := g.start(rowsRun, "a", "add:2", "12")
				wantOutcome(t, g.newMover().Run(t.Context(), nil), "has no space")
				wantOutcome(t, g.newMover().Run(t.Context(), mover.Balance()), "has no space")
				b.wantRestorableState()

				makeRoom(t, g, a, b)
				mustSucceed(t, g.newMover().Run(t.Context(), nil))
				wait()
				b.wantOnce("once", "a/once", "add:1", "1")
				b.wantEqualReplicas()
			}, withSmallQuota, withDisks)
		})
	}
}

func TestTargetWithoutSpaceDeletesItsPartialCopy(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		for i := range 8 { // several chunks
			g.fillRow(fmt.Sprint("a/", i), 1)
		}
		a.cedeKey("a", b)
		setStateQuota(t, b.Cluster, 6*smallQuota, 0, 1)
		wantOutcome(t, g.newMover().Run(t.Context(), nil), "has no space")
		if s := b.state(); s.Bytes != 0 {
			t.Errorf("the target has %+v", s)
		}
	})
}

// The source must not depend on a refusal, because a restore makes the target forget it.
func TestSlotHasOneOwnerIfTheTargetForgetsItsLackOfSpace(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		restore := b.save()
		g.cedeWithoutSpace(a, b)
		chunks := a.export(slotsOf("a", a.recordOf("a").GetGeneration())) // of a slow mover
		wantOutcome(t, g.newMover().Run(t.Context(), nil), "has no space")
		restore()
		mustSucceed(t, b.install(chunks))
		if record := a.recordOf("a"); record.GetState() != pb.SlotState_SLOT_STATE_CEDED {
			t.Errorf("the target owns the slot, and the source has %v", record)
		}
	}, withSmallQuota, withDisks)
}

func TestSourceKeepsSlotsThatHaveOutgrownTheTarget(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		g.fillRow("b", 0.75)
		plan := func(l *mover.Layout) ([]mover.Move, error) {
			g.fillRow("a/large", 0.75) // after the mover has read the sizes
			return mover.To(b.name, []int{int(slot.Of("a"))})(l)
		}
		wantOutcome(t, g.newMover().Run(t.Context(), plan), "left of its state quota")
		g.want(rowsRun, "a", "add:1", "1")
	}, withSmallQuota)
}

func TestCededSlotsMayUseTheReserveOfTheTarget(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		g.fillRow("a/large", 0.1)
		a.cedeKey("a", b)
		g.fillRow("b", 0.9) // with its overhead, the row exceeds the quota
		g.wantQuotaError(rowsRun, "b/new", "add:1")
		mustSucceed(t, g.newMover().Run(t.Context(), nil))
		b.want(rowsGet, "a", "", "")
	}, withSmallQuota)
}

// A move for which the target lacks space must not hold up the others.
func TestMoverCompletesTheInterruptedMovesThatFit(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		b.TakeKeys("k")
		g.cedeWithoutSpace(a, b)
		b.cedeKey("k", a)
		wantOutcome(t, g.newMover().Run(t.Context(), nil), "has no space")
		a.want(rowsGet, "k", "", "")
	}, withSmallQuota)
}

func TestSimultaneousMovesShareTheSpaceOfTheTarget(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		c := g.addShard("c")
		c.TakeKeys("c")
		sources := map[string]shard{"a": a, "b": b}
		for key, source := range sources {
			g.fillRow(key+"/large", 0.75)
			mustSucceed(t, source.cedeTo(c, slotsOf(key, source.recordOf(key).GetGeneration()+1)))
		}
		results := make(chan error)
		for key, source := range sources {
			chunks := source.export(slotsOf(key, source.recordOf(key).GetGeneration()))
			go func() { results <- c.install(chunks) }()
		}
		if first, second := <-results, <-results; (first == nil) == (second == nil) {
			t.Errorf("the installations returned %v and %v, want one refusal", first, second)
		}
		c.wantRestorableState()
		wantOutcome(t, g.newMover().Run(t.Context(), nil), "has no space")
		setStateQuota(t, c.Cluster, 2*smallQuota, 0, 1)
		mustSucceed(t, g.newMover().Run(t.Context(), nil))
		for key := range sources {
			g.want(rowsRun, key, "", "")
		}
	}, withSmallQuota)
}
