package scenario

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Each case fills the target after the source has ceded the slot, and so after the mover's check.
func TestSlotsReturnToTheSourceIfTheTargetHasNoSpace(t *testing.T) {
	for name, meanwhile := range map[string]func(t *testing.T, a, b shard){
		"at once": func(*testing.T, shard, shard) {},
		"after a mover and the primaries have crashed": func(t *testing.T, a, b shard) {
			wantStatus(t, b.install(a.export(slotsOf("a", a.recordOf("a").GetGeneration()))), codes.ResourceExhausted)
			a.replacePrimary()
			b.cutPower()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
				fill := func(key string) {
					_, err := g.call(time.Minute, rowsRun, key, fmt.Sprint("fill:", smallQuota*3/4))
					mustSucceed(t, err)
				}
				fill("a/large")
				a.wantOnce("once", "a", "add:1", "1")
				g.want(rowsRun, "a", "timerin:1m", "1")
				slots := slotsOf("a", a.recordOf("a").GetGeneration()+1)
				mustSucceed(t, a.cedeTo(b, slots))
				chunks := a.export(slots)
				wait := g.start(rowsRun, "a", "add:2", "12") // the client learns of the move
				fill("b")
				time.Sleep(time.Second)
				meanwhile(t, a, b)

				err := g.newMover().Run(t.Context(), nil)
				b.wantRestorableState()
				wantOutcome(t, err, "has no space")
				wait()
				a.wantOnce("once", "a", "add:1", "1")

				g.want(rowsRun, "b", "delete", "")
				wantStatus(t, b.install(chunks), codes.ResourceExhausted) // a slow mover must not create a second owner
				b.wantMoved("a")
				if s := b.state(); s.Bytes != 0 {
					t.Errorf("the target has %+v", s)
				}
				time.Sleep(time.Minute)
				mustSucceed(t, g.newMover().Run(t.Context(), mover.To(b.name, []int{int(slot.Of("a"))})))
				g.want(rowsGet, "a", "", "12t")
				b.wantEqualReplicas()
			}, withSmallQuota, withDisks)
		})
	}
}

// cedeWithoutSpace interrupts a move of the key "a" to b, and leaves b without space for it.
func (g *rowGroup) cedeWithoutSpace(a, b shard) {
	for _, key := range []string{"a/large", "b"} {
		_, err := g.call(time.Minute, rowsRun, key, fmt.Sprint("fill:", smallQuota*3/4))
		mustSucceed(g.t, err)
	}
	g.want(rowsRun, "a", "add:1", "1")
	mustSucceed(g.t, a.cedeTo(b, slotsOf("a", a.recordOf("a").GetGeneration()+1)))
}

func TestReclaimedSlotIsServedWhileTheTargetIsDown(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		g.cedeWithoutSpace(a, b)
		_, err := g.call(time.Second, rowsGet, "a", "") // the client learns of the move
		wantStatus(t, err, codes.DeadlineExceeded)
		wantOutcome(t, g.newMover().Run(t.Context(), nil), "has no space")
		time.Sleep(time.Second)
		b.Kill(0)
		b.Kill(1)
		g.want(rowsGet, "a", "", "1")
	}, withSmallQuota)
}

func TestSourceRestoredToARefusedMoveAdoptsTheSlot(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		g.cedeWithoutSpace(a, b)
		restore := a.save()
		wantOutcome(t, g.newMover().Run(t.Context(), nil), "has no space")
		mustSucceed(t, a.cedeTo(b, slotsOf("a", a.recordOf("a").GetGeneration()+1)))
		wantOutcome(t, g.newMover().Run(t.Context(), nil), "has no space")
		restore()
		mustSucceed(t, g.newMover().Run(t.Context(), nil))
		a.adoptAll()
		if got := a.recordOf("a"); got.GetState() != pb.SlotState_SLOT_STATE_OWNED {
			t.Errorf("the source has the record %v", got)
		}
	}, withSmallQuota)
}

func TestSimultaneousMovesShareTheSpaceOfTheTarget(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		c := g.addShard("c")
		c.TakeKeys("c")
		sources := map[string]shard{"a": a, "b": b}
		for key, source := range sources {
			_, err := g.call(time.Minute, rowsRun, key+"/large", fmt.Sprint("fill:", smallQuota*3/4))
			mustSucceed(t, err)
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
		for key := range sources { // one call of Run has ended both moves
			g.want(rowsRun, key, "", "")
		}
	}, withSmallQuota)
}
