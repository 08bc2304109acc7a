package scenario

import (
	"context"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const visitorsVisit = "/test.Visitors/Visit"

var (
	visitorRows = understudy.NewTable[*wrapperspb.Int64Value]("visits")

	// Visit adds a row below a name, and returns the number of rows there.
	visitorsDesc = testservice.Describe("test.Visitors", testservice.Unary("Visit",
		func(_ struct{}, ctx context.Context, name *wrapperspb.StringValue) (*wrapperspb.Int64Value, error) {
			count := wrapperspb.Int64(1)
			for range visitorRows.Scan(ctx, understudy.Key(name.Value)) {
				count.Value++
			}
			visitorRows.Put(ctx, understudy.Key(name.Value, count.Value), count)
			return count, nil
		}), testservice.Unary("Count",
		func(struct{}, context.Context, *wrapperspb.StringValue) (*wrapperspb.Int64Value, error) {
			return new(wrapperspb.Int64Value), nil
		}).ReadOnly()) // an option registers the descriptor, which keys need
)

func TestEveryNameHasItsOwnRangeAndShard(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 0, func(s grpc.ServiceRegistrar) {
			s.RegisterService(&visitorsDesc, struct{}{})
		}, understudytest.Tables(visitorRows), understudytest.ReplicaOptions(
			replica.WithKey(visitorsVisit, "value"), replica.WithStockClients(),
			replica.WithPrincipal(replica.Anonymous)))
		s1 := c.AddShard("s1", 1)
		s2 := c.AddShard("s2", 1)
		c.InitShards()
		names := []string{"ann/x", "ann", "ann.~x", "/", "a\x00b", "q8+/Zw=="}
		for i, conn := range []*grpc.ClientConn{c.Dial("client"), s1.DialStock("stock", []int{0})} {
			for _, name := range names {
				count := new(wrapperspb.Int64Value)
				err := conn.Invoke(t.Context(), visitorsVisit, wrapperspb.String(name), count)
				if want := int64(i + 1); err != nil || count.Value != want {
					t.Fatalf("visit of %q = %d, %v; want %d", name, count.Value, err, want)
				}
			}
			s1.TakeKeys(understudy.Key("ann"))
			s2.TakeKeys(understudy.Key("ann/x"), understudy.Key("/"))
		}
	})
}
