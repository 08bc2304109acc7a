package scenario

import (
	"context"
	"fmt"
	"reflect"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestReadOfAnotherShardsKeyFails(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, _ shard) {
		g.want(rowsRun, "b", "add:1", "1")
		ctx := a.Replica(0).ReadContext(t.Context())
		rowTable.Get(ctx, "a")
		mustSucceed(t, ctx.Err())
		rowTable.Get(ctx, "b")
		wantErrorText(t, context.Cause(ctx), "belongs to another shard")
		_, err := a.inspect(a.Primary(), &pb.InspectRequest{Key: []byte("b"), Exact: true})
		wantErrorText(t, err, "belongs to another shard")
		err = a.Compare(replica.ReadCall{Method: rowsGet, Request: &rowScript{Oneofs: []string{"b"}}})
		wantErrorText(t, err, "belongs to another shard")
	})
}

func TestCompareNamesTheRows(t *testing.T) {
	withFuncs(t, 2, funcs{"fire": markFired, "put": markFired}, func(t *testing.T, g *rowGroup) {
		for i := range 10 {
			g.want(funcsRun, fmt.Sprint("k/", i), "put", "fired")
		}
		g.AwaitExecuted()
		tx := turn.TxFromContext(g.Replica(1).ReadContext(t.Context()))
		db := (*tables.DB)(reflect.ValueOf(tx).Elem().FieldByName("db").UnsafePointer())
		for key, value := range map[string][]byte{"k/1": nil, "k/5": {}, "k/x": {}} {
			mustSucceed(t, db.Apply(tables.Row{Table: rowTable.Name(), Key: key, Value: value}.Writes()))
		}
		wantErrorText(t, g.Compare(),
			fmt.Sprintf(`table %[1]q row "k/1", table %[1]q row "k/5", table %[1]q row "k/x"`, rowTable.Name()))
	})
}

func TestDeadLettersAreReportedOnlyOnceStable(t *testing.T) {
	fail := func(ctx context.Context, _ understudy.Path) error {
		_ = sleepInEffect(ctx, 0)
		_ = sleepInEffect(ctx, 0) // the repeated name rules out a retry
		return errInjected
	}
	withFuncs(t, 2, funcs{"fire": fail, "set": setIn(0)}, func(t *testing.T, g *rowGroup) {
		_, err := g.call(time.Minute, funcsRun, "a,b", "set")
		mustSucceed(t, err)
		time.Sleep(time.Second)
		wantErrorText(t, shard{g, "test"}.adopt(everySlot()), "dead-letters")
		g.Network().Partition(simnet.Link{From: "replica0", To: "replica1"})
		ctx, cancel := context.WithTimeout(t.Context(), afterStoreRead)
		defer cancel()
		stream, err := adminOf(t, g.Cluster, 0).DeadLetters(ctx,
			&pb.DeadLettersRequest{Group: "test", Action: discardAction})
		mustSucceed(t, err)
		_, err = stream.Recv()
		wantStatus(t, err, codes.DeadlineExceeded)
	})
}

func everySlot() (all []*pb.Slot) {
	for id := range uint32(slot.Count) {
		all = append(all, &pb.Slot{Id: id, Generation: 1})
	}
	return all
}
