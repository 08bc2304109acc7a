package transport_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The client rejects a Welcome, even the first, whose group or replica name differs from the
// store's. The error names both identities.
func TestReplicaIdentityMustMatchStore(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		other func(w *pb.Welcome)
		want  string
	}{
		"another group": {func(w *pb.Welcome) {
			w.Group = 0xbad
		}, "connect to a at a:1: reached a of group bad instead of a of group beef"},
		"another replica": {func(w *pb.Welcome) {
			w.Replica = "b"
		}, "connect to a at a:1: reached b of group beef instead of a of group beef"},
	} {
		for _, first := range []bool{true, false} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				runInFakeTime(t, func(t *testing.T, ctx context.Context) {
					c := newCluster(t, "a")
					conn := c.dial()
					if !first {
						wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
					}
					c.set(func() {
						c.hello = func(s *stream, h *pb.Hello) bool {
							w := s.replica.welcome(h)
							tt.other(w)
							s.send(&pb.AttachResponse{Welcome: w})
							return true
						}
						c.answer = func(*request) *answer { return &answer{err: status.Error(codes.Unavailable, "")} }
					})
					for _, s := range c.streams() {
						s.kill(nil)
					}
					ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
					defer cancel()
					_, err := callEcho(ctx, conn, "hello")
					wantStatus(t, err, codes.DeadlineExceeded, tt.want)
				})
			})
		}
	}
}

// Calls continue with the known replicas, and a call that times out mentions the stale store.
func TestStaleStoreIsReportedInErrors(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		good := c.now
		c.publish(election.State{Revision: good.Revision + 1})
		time.Sleep(time.Second)
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		c.set(func() { c.answer = func(*request) *answer { return &answer{err: status.Error(codes.Unavailable, "")} } })
		short, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, err := callEcho(short, conn, "hello")
		wantStatus(t, err, codes.DeadlineExceeded,
			"the store is stale: the group's record is missing; group beef keeps its state")
		c.set(func() { c.answer = nil })
		c.publish(good)
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
	})
}

// The client accepts a different group ID only if its record states that it replaces the old group.
func TestReplacedGroupReturnsDataLossOnce(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		conn := c.dial()
		idle := c.dial()
		idle.Connect()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		other := c.now
		// as in a re-created store
		other.Revision = 1
		other.Group.ID = 0xcafe
		c.publish(other)
		time.Sleep(time.Second)
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello")) // the record does not name the old group yet
		other.Group = other.Group.Replacing(0xbeef, election.Group{})
		c.publish(other)
		time.Sleep(time.Second)
		_, err := callEcho(ctx, conn, "hello")
		wantStatus(t, err, codes.DataLoss,
			"the group with id beef was replaced: an operator re-created it as cafe, without its state")
		for range 3 {
			_, err = callEcho(ctx, conn, "hello")
			wantStatus(t, err, codes.FailedPrecondition, "as cafe, without its state; dial again")
		}
		// A connection that never used the old group switches to the new one.
		c.set(func() {
			c.hello = func(s *stream, h *pb.Hello) bool {
				w := s.replica.welcome(h)
				w.Group = 0xcafe
				s.send(&pb.AttachResponse{Welcome: w})
				return true
			}
		})
		wantReply(t, "hello from a", <-callEchoAsync(ctx, idle, "hello"))
	})
}

// The error lists the last in-sync replicas. A call that may have been executed keeps waiting.
func TestUnsentCallFailsFastWhenGroupIsDown(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		hold := make(chan struct{})
		c.set(func() {
			c.answer = func(*request) *answer {
				<-hold
				return &answer{err: status.Error(codes.Unavailable, "")}
			}
		})
		sent := callEchoAsync(ctx, conn, "sent")
		time.Sleep(time.Second)
		close(hold)
		c.crash("a")
		down := c.now
		down.Revision++
		down.Replicas = nil
		c.publish(down)
		time.Sleep(time.Second)
		start := time.Now()
		_, err := callEcho(ctx, conn, "hello")
		wantStatus(t, err, codes.Unavailable, "the group is down since ")
		if !strings.Contains(err.Error(), "none of its last in-sync replicas (primary, a) is registered") ||
			time.Since(start) > 0 {
			t.Errorf("after %v: got %v, want an immediate error that lists the in-sync replicas",
				time.Since(start), err)
		}
		select {
		case r := <-sent:
			t.Errorf("the call that was already sent returned %v, want it to wait", r)
		default:
		}
		c.set(func() { c.answer = nil })
		c.start("a", "a:1", 1)
		c.list("a")
		wantReply(t, "sent from a", <-sent)
	})
}
