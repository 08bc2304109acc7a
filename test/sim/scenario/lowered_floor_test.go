package scenario

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A retained member can be elected until it is evicted. In these tests, an operator lowers the
// floor in between.

// Replica 2 is behind a thin link, and lacks a write. Replica 1 has that write, loses its disk, and
// is retained. Its empty replacement passes for the lost journal, so it must not copy replica 2.
func TestReplacementOfARetainedMemberHasEveryWrite(t *testing.T) {
	for _, floor := range []int{1, 2} {
		t.Run(fmt.Sprint("floor ", floor), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newCommitGroup(t)
				g.conn = g.DialStock("stock", []int{0})
				g.write()
				time.Sleep(time.Second)

				g.Network().SetBandwidth(toLaggard, 1e6)
				_, err := add(t.Context(), g.conn, strings.Repeat("p", 1<<20))
				mustSucceed(t, err)
				g.write()

				// A short silence of replica 2 makes the primary retain replica 1.
				fromLaggard := simnet.Link{From: "replica2", To: "replica0"}
				g.Crash(1)
				g.disks[1].Crash()
				g.Kill(1)
				g.Network().Slow(fromLaggard, 280*time.Millisecond)
				time.Sleep(400 * time.Millisecond)
				g.Network().Slow(fromLaggard, 0)
				if retained := g.Replica(0).Status().Retained; !slices.Equal(retained, []string{"replica1"}) {
					t.Fatalf("retained %v, want replica1", retained)
				}
				g.SetMinInSync(floor)

				// The primary dies as soon as the replacement has received its checkpoint.
				copied := make(chan struct{})
				g.onReset = sync.OnceFunc(func() {
					g.Crash(0)
					close(copied)
				})
				g.startEmpty(1)
				select {
				case <-copied:
				case <-time.After(20 * time.Second):
					t.Fatal("the replacement has not received a checkpoint")
				}
				g.crash(0)
				g.Network().SetBandwidth(toLaggard, 0)
				time.Sleep(20 * time.Second)

				g.Start(0)
				g.conn = g.Dial("auditor")
				g.wantRecovered(3)
			})
		})
	}
}

// slowEvictions is a store whose evictions fail while blocked is set.
type slowEvictions struct {
	election.Election
	blocked *atomic.Bool
}

func (s slowEvictions) RemoveInSync(ctx context.Context, epoch uint64, members ...election.Member) error {
	if s.blocked.Load() {
		return context.DeadlineExceeded
	}
	return s.Election.RemoveInSync(ctx, epoch, members...)
}

// retainingGroup is a group in which replica 2 has taken over, and has retained replica 1 without
// an answer. Its evictions fail while blocked is set.
type retainingGroup struct {
	*understudytest.Cluster
	conn    *grpc.ClientConn
	blocked atomic.Bool
}

var betweenBackups = []simnet.Link{{From: "replica1", To: "replica2"}, {From: "replica2", To: "replica1"}}

func newRetainingGroup(t *testing.T, opts ...understudytest.Option) *retainingGroup {
	g := new(retainingGroup)
	wrap := func(_ string, e election.Election) election.Election { return slowEvictions{e, &g.blocked} }
	g.Cluster = understudytest.New(t, 3, registerCounter,
		append(opts, understudytest.Logger(verbose), understudytest.WrapElection(wrap))...)
	g.conn = g.Dial("client")
	_, err := add(t.Context(), g.conn, "x")
	mustSucceed(t, err)

	req := &pb.SetNeverPrimaryRequest{Group: g.Group(), NeverPrimary: true}
	_, err = adminOf(t, g.Cluster, 1).SetNeverPrimary(t.Context(), req)
	mustSucceed(t, err)
	time.Sleep(time.Second)

	for _, l := range betweenBackups {
		g.Network().Partition(l)
	}
	g.Kill(0)
	time.Sleep(3 * time.Second)
	if retained := g.Replica(2).Status().Retained; !slices.Equal(retained, []string{"replica1"}) {
		t.Fatalf("retained %v, want replica1", retained)
	}

	g.blocked.Store(true)
	return g
}

// The takeover has not seen the log of the retained replica, which may hold an earlier attempt of
// the call. A refusal would promise that the call is never executed.
func TestPrimaryRefusesNoCallThatARetainedMemberMayHaveLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var refuses atomic.Bool
		limit := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if refuses.Load() {
				return nil, status.Error(codes.ResourceExhausted, "too many calls")
			}
			return next(ctx, req)
		}
		g := newRetainingGroup(t, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(limit)))
		refuses.Store(true)
		g.SetMinInSync(1)

		result := make(chan error, 1)
		go func() {
			_, err := add(t.Context(), g.conn, "x")
			result <- err
		}()
		select {
		case err := <-result:
			t.Fatalf("add() = %v while replica1 can be elected", err)
		case <-time.After(2 * time.Second):
		}

		g.blocked.Store(false)
		if err := <-result; status.Code(err) != codes.ResourceExhausted {
			t.Errorf("add() = %v after the eviction, want the interceptor's error", err)
		}
	})
}

// The floor is lowered and raised again before the eviction commits. The retained replica can then
// return only if the new primary still sends it Prepare.
func TestRetainedMemberResumesAfterTheFloorWasLowered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newRetainingGroup(t)
		g.SetMinInSync(1)
		time.Sleep(2 * time.Second)
		g.SetMinInSync(2)
		for _, l := range betweenBackups {
			g.Network().Heal(l)
		}

		g.AwaitInSync(2)
		if n, err := add(t.Context(), g.conn, "x"); n != 2 || err != nil {
			t.Errorf("add() = %d, %v; want 2", n, err)
		}
	})
}
