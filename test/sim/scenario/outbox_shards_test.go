package scenario

import (
	"fmt"
	"testing"
	"time"
)

// The calls for "a" and "b" wait for a dead shard. Once it has returned, the key "b" moves. The key
// "c" is at a healthy shard throughout.
func TestOutboxKeepsItsOrderThroughAShardsDeathReturnAndMove(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		b := g.addShard("b")
		front := g.newRelay()
		g.InitShards()
		b.TakeKeys("a", "b")

		row := ""
		sent := 0
		send := func(n int) {
			for range n {
				for _, key := range []string{"a", "b", "c"} {
					front.want(relayPost, key, fmt.Sprintf("add:%d,", sent), "")
				}
				row += fmt.Sprintf("%d,", sent)
				sent++
				time.Sleep(17 * time.Millisecond)
			}
		}

		send(5)
		b.PowerCut(0, 1)
		send(60)
		g.want(rowsGet, "c", "", row)

		b.Start(0)
		b.Start(1)
		send(5)
		b.AwaitInSync(2)
		g.TakeKeys("b")
		send(20)

		time.Sleep(15 * time.Second)
		for _, key := range []string{"a", "b", "c"} {
			g.want(rowsGet, key, "", row)
		}
	}, withDisks)
}
