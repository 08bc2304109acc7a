package scenario

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func (g *rowGroup) inspect(replica int, req *pb.InspectRequest) (*pb.InspectResponse, error) {
	ctx, cancel := context.WithTimeout(g.t.Context(), afterStoreRead)
	defer cancel()
	req.Group, req.Table = g.Group(), rowTable.Name()
	return adminOf(g.t, g.Cluster, replica).Inspect(ctx, req)
}

func TestInspectReturnsNoRowThatAFailoverCanLose(t *testing.T) {
	withRanges(t, 2, func(t *testing.T, g *rowGroup) {
		g.want(rangesRun, "a", "a/1=1", "")
		g.AwaitExecuted()
		_, err := g.inspect(1, new(pb.InspectRequest))
		wantStatus(t, err, codes.Unavailable)
		for _, host := range []string{"client", "replica0"} {
			g.Network().Partition(simnet.Link{From: host, To: "replica1"})
		}
		_, _ = g.call(10*time.Millisecond, rangesRun, "a", "a/2=2")
		_, err = g.inspect(0, new(pb.InspectRequest))
		wantStatus(t, err, codes.DeadlineExceeded)
		for i, want := range []int{2, 1} {
			if resp, err := g.inspect(i, &pb.InspectRequest{Local: true}); len(resp.GetRows()) != want {
				t.Errorf("replica %d has the rows %v, %v; want %d", i, resp.GetRows(), err, want)
			}
		}
	})
}

func TestInspectBoundsItsPages(t *testing.T) {
	withRanges(t, 2, func(t *testing.T, g *rowGroup) {
		var small strings.Builder
		for i := range 1001 {
			fmt.Fprintf(&small, "a/%d= ", i)
		}
		g.want(rangesRun, "a", small.String(), "")
		for i := range 3 {
			g.want(rangesRun, "b", fmt.Sprintf("b/%d=%s", i, strings.Repeat("x", 600<<10)), "")
		}
		for key, want := range map[string]int{"a": 1000, "b": 2} {
			resp, err := g.inspect(0, &pb.InspectRequest{Key: []byte(key), Limit: 1 << 31})
			if len(resp.GetRows()) != want || !resp.GetMore() {
				t.Errorf("the page of %s has %d rows, %v; want %d and more", key, len(resp.GetRows()), err, want)
			}
		}
	})
}

// An empty result would pass for an empty table.
func TestInspectFailsWhereRowsAreMissing(t *testing.T) {
	withRanges(t, 2, func(t *testing.T, g *rowGroup) {
		g.want(rangesRun, "a", "a/1=1", "")
		_, err := g.inspect(1, &pb.InspectRequest{Local: true})
		wantStatus(t, err, codes.FailedPrecondition)
		g.InitShards()
		g.addShard("b").TakeKeys("a")
		words := make([]uint64, 64)
		id := slotsOf("a", 0)[0].GetId()
		words[id/64] = 1 << (id % 64)
		_, err = g.inspect(0, &pb.InspectRequest{Slots: &pb.SlotSet{Words: words}})
		wantStatus(t, err, codes.Unavailable)
	}, understudytest.EachReplica(func(string) []replica.Option {
		return []replica.Option{replica.WithPassive(replica.Cold)}
	}))
}
