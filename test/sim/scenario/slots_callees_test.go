package scenario

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMoveIsRefusedIfTheTargetCannotDeliverTheOutbox(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		callee := newRowGroup(t, 2, withSmallQuota, understudytest.Name("callee"))
		callee.conn = callee.Dial("client")
		callee.fillQuota()
		setStateQuota(t, callee.Cluster, smallQuota/2, 0, 1) // it refuses the delivery
		conn := callee.Dial("caller")
		options := []replica.Option{replica.WithCallees(conn)}
		g := newFuncs(t, 0, func() funcs {
			return funcs{"post": func(ctx context.Context, _ understudy.Path) error {
				return conn.Invoke(ctx, rowsPost, &rowScript{Name: "add:x", Oneofs: []string{"a"}}, new(emptypb.Empty))
			}}
		}, understudytest.EachReplica(func(string) []replica.Option { return options }))
		a := g.addShard("a")
		g.addShard("b")
		options = nil
		g.addShard("c")
		g.InitShards()
		a.TakeKeys("a")
		g.conn = g.Dial("routed")
		g.want(funcsRun, "a", "post", "")
		move := func(to string) error { return g.newMover().Run(t.Context(), mover.To(to, []int{int(slot.Of("a"))})) }
		wantOutcome(t, move("test.c"), "replica.WithCallees")
		mustSucceed(t, move("test.b"))
		setStateQuota(t, callee.Cluster, 2*smallQuota, 0, 1)
		time.Sleep(15 * time.Second)
		callee.want(rowsGet, "a", "", "x")
		mustSucceed(t, move("test.c")) // the outbox is empty
	})
}
