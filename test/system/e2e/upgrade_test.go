package e2e

import (
	"fmt"
	"testing"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
)

// Replicas are upgraded one by one, and one is rolled back and upgraded again, under load from a
// client of the old release (y) and one of the new release (late). No call fails.
func TestRollingLibraryUpgrade(t *testing.T) {
	old := fmt.Sprint(wire.Protocol)
	next := fmt.Sprint(wire.Protocol + 1)

	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c, x, y := threeUnderLoad(t, l)
		late := c.StartClient("late", "-protocol", next)
		late.Load(cluster.Steady)
		x.Finish()
		for _, step := range [][2]string{{"a", next}, {"b", next}, {"b", old}, {"c", next}, {"b", next}} {
			r := c.Replica(step[0])
			r.Terminate()
			r.StartWith("-protocol", step[1])
			c.AwaitInSync("a", "b", "c")
			y.Await(20)
			late.Await(20)
		}
		c.Finish().NoneFailed()
	})
}
