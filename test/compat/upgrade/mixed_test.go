//go:build unix

package upgrade

import (
	"context"
	"fmt"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/test/compat/upgrade/node"
)

// Each build follows a primary of the other under load, and the old one replays journals that both
// have written.
func TestBothBuildsShareAGroupUntilTheActivation(t *testing.T) {
	t.Parallel()
	t.Run("ordinary", func(t *testing.T) { shareGroup(t, true) })
	t.Run("deterministic", func(t *testing.T) { shareGroup(t, false) })
}

func shareGroup(t *testing.T, isOrdinary bool) {
	g := newGroup(t, "payouts", 3)
	g.flags = append(g.flags, "-receiver", g.dir, "-stock-clients", fmt.Sprint("-ordinary=", isOrdinary))
	old := previousBuild()
	canary, other := g.members[0], g.members[1]
	upgradeAll := func() {
		for _, m := range g.members {
			g.replace(m, newBuild)
		}
	}

	g.start(old, g.members...)
	g.awaitInSync()
	load := startCounting(g)
	defer load.stop()

	var steps []string
	check := func(step string) {
		t.Helper()
		load.wantRuns(step, isOrdinary)
		load.wantReplies(step, false)
		for _, earlier := range steps {
			load.wantReplies(earlier, true)
		}
		steps = append(steps, step)

		// The replicas must agree on the idempotency records too, which no reply of a backup shows.
		g.awaitInSync()
		g.mustCtl(newBuild, "compare", node.Group)
	}

	g.replace(canary, newBuild)
	check("old-primary")
	g.handOver(newBuild, canary)
	check("new-primary")
	g.handOver(newBuild, other)
	check("old-primary-again")

	upgradeAll()
	check("upgraded")
	for _, m := range g.members {
		g.kill(m)
		g.start(old, m)
		g.awaitInSync()
	}
	check("rolled-back")

	upgradeAll()
	g.mustCtl(newBuild, "finalize-upgrade", node.Group)
	if got := g.status().Protocol; got != wire.Protocol {
		t.Fatalf("the group has protocol %d after finalize-upgrade, want %d", got, wire.Protocol)
	}
	check("activated")

	load.stop()
	load.wantEachCommittedOnce()
	g.awaitInSync()
}

// endings has the code with which each kind of call ends.
var endings = map[node.Kind]codes.Code{
	node.Counted:   codes.OK,
	node.Refused:   codes.FailedPrecondition,
	node.Broken:    codes.Unknown,
	node.Panicking: codes.Internal,
}

// wantReplies makes a call with each ending from each kind of client, with the idempotency keys of
// the given step. isRetry is true if an earlier call has used those keys.
func (c *counting) wantReplies(step string, isRetry bool) {
	c.t.Helper()
	clients := map[string]func(node.Kind, string, ...grpc.CallOption) error{
		"library": c.callWithKey, "stock": c.callStock,
	}

	commits := map[string]int64{}
	for kind, want := range endings {
		if err := c.call(kind, fmt.Sprint(step, "-", kind, "-keyless"), 0); status.Code(err) != want {
			c.t.Errorf("%s: a %s call without a key has returned %v, want %v", step, kind, err, want)
		}

		for client, call := range clients {
			key := fmt.Sprint(step, "-", kind, "-", client)
			var trailer metadata.MD
			if err := call(kind, key, grpc.Trailer(&trailer)); status.Code(err) != want {
				c.t.Errorf("%s has returned %v, want %v", key, err, want)
			}

			// Only the new build runs an ordinary handler again after a bug.
			isBug := want == codes.Unknown || want == codes.Internal
			if isRetry && !isBug && len(trailer.Get("idempotent-replayed")) == 0 {
				c.t.Errorf("the retry of %s has not received the stored reply", key)
			}

			commits[key] = 0
			if want == codes.OK {
				commits[key] = 1
			}
		}
	}

	counts := c.state().Counts
	for key, want := range commits {
		if counts[key] != want {
			c.t.Errorf("%s has committed %d times, want %d", key, counts[key], want)
		}
	}
}

// callWithKey makes a call of the library's client, with key as its idempotency key.
func (c *counting) callWithKey(kind node.Kind, key string, opts ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
	defer cancel()

	ctx = metadata.AppendToOutgoingContext(ctx, wire.IdempotencyKey, key)
	request := &node.Request{Name: key, JsonName: string(kind)}
	return c.conn.Invoke(ctx, node.Do, request, new(emptypb.Empty), append(opts, grpc.WaitForReady(true))...)
}
