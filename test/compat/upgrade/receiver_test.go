//go:build unix

package upgrade

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/test/compat/upgrade/node"
)

// The old build denies a request that embeds the mark of a task. The client, which has this build,
// stays connected from the start, and must embed the mark exactly from the activation.
func TestRollingUpgradeOfAReceiverDeniesNoCallOfATask(t *testing.T) {
	old, next := buildOf(format.RecordProtocol-1), buildOf(format.RecordProtocol)
	g := newGroup(t, "payouts", 3)
	g.flags = append(g.flags, "-receiver", g.dir)
	g.start(old, g.members...)
	g.awaitInSync()

	taskKeyBytes := func() int {
		_, report := g.awaitInSync()
		return report.State.TaskKeyBytes
	}

	ctx, cancel := context.WithCancel(t.Context())
	var load sync.WaitGroup
	defer load.Wait()
	defer cancel()
	load.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			if err := g.callAsTask(fmt.Sprint(i)); err != nil {
				t.Errorf("call %d: %v", i, err)
			}
			time.Sleep(pollInterval / 4)
		}
	})

	// An old primary follows a new one, whose Welcome is the last that the client has received.
	g.replace(g.members[0], next)
	g.handOver(newBuild, g.members[0])
	g.handOver(newBuild, g.members[1])
	g.replace(g.members[2], next)
	g.replace(g.members[1], next)
	if bytes := taskKeyBytes(); bytes != 0 {
		t.Errorf("before the activation, the keys of tasks have %d bytes", bytes)
	}

	g.mustCtl(newBuild, "finalize-upgrade", node.Group)
	cancel()
	load.Wait()
	before := taskKeyBytes()
	g.must(g.callAsTask("after the activation"))
	if taskKeyBytes() <= before {
		t.Error("after the activation, the call of a task has an ordinary key")
	}
}

// callAsTask makes a call with an idempotency key, in the kind of context that a task's run has.
func (g *group) callAsTask(key string) error {
	ctx, cancel := context.WithTimeout(wire.MarkTask(g.t.Context()), timeout)
	defer cancel()

	ctx = metadata.AppendToOutgoingContext(ctx, wire.IdempotencyKey, key)
	request := &node.Request{Name: "booking", JsonName: string(node.Booking), Number: int32(time.Hour.Milliseconds())}
	return g.conn.Invoke(ctx, node.Do, request, new(emptypb.Empty), grpc.WaitForReady(true))
}
