package stock

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

var visitors = understudy.NewTable[text]("visitors")

// rooms appends the caller's principal to a row. A visit to the room "slow" parks its turn.
type rooms struct{ delay time.Duration } // of each visit, on this replica

const visit, visited = "/stock.Rooms/Visit", "/stock.Rooms/Visited"

var roomsDesc = testservice.Describe("stock.Rooms",
	testservice.Unary("Visit", rooms.visit), testservice.Unary("Visited", rooms.visited).ReadOnly())

func (r rooms) visit(ctx context.Context, room text) (text, error) {
	time.Sleep(r.delay)
	row, _ := visitors.Get(ctx, understudy.Path(room.Value))
	row.Value += "+" + understudy.Principal(ctx)
	visitors.Put(ctx, understudy.Path(room.Value), row)
	if room.Value == "slow" {
		pause(ctx)
	}
	return row, nil
}

func (rooms) visited(ctx context.Context, room text) (text, error) {
	row, _ := visitors.Get(ctx, understudy.Path(room.Value))
	return row, nil
}

// A replica joins while a turn with an idempotency key is parked, and then the primary fails.
func TestKeysWithConcurrentTurns(t *testing.T) {
	for name, extra := range map[string][]replica.Option{
		"deterministic": nil, "primary-only": {replica.WithPrimaryOnly(visit)},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := understudytest.New(t, 3, func(s grpc.ServiceRegistrar) {
					s.RegisterService(&roomsDesc, rooms{})
				}, understudytest.Tables(visitors), withOptions(extra...),
					understudytest.ServerOptions(grpc.ChainUnaryInterceptor(authenticateUnary)),
					understudytest.ReplicaOptions(replica.WithStockClients(),
						replica.WithPrincipal(userOf), replica.WithKey(visit, "value"),
						replica.WithKey(visited, "value")))
				start := func(entry int, method, room, k string) <-chan string {
					conn := c.DialStock("client", []int{entry})
					return async(func() string {
						return invoke(withMetadata(key, k, "user", "ada"), conn, method, wrapperspb.String(room))
					})
				}
				first := start(1, visit, "slow", "k")
				time.Sleep(100 * time.Millisecond)
				retry := start(2, visit, "slow", "k")
				misuse := start(2, visit, "other", "k")
				expect(t, <-start(2, visit, "fast", "l"), "+ada")
				expect(t, <-start(2, visited, "slow", ""), "")
				c.Start(c.AddReplica())
				c.AwaitInSync(4)
				expect(t, fmt.Sprint(len(first)+len(retry)+len(misuse), " finished"), "0 finished")
				c.Kill(0)
				expect(t, <-first+<-retry, "+ada+ada")
				expect(t, <-misuse, "InvalidArgument")
				c.AwaitExecuted()
				expect(t, <-start(3, visited, "slow", "")+<-start(3, visited, "other", ""), "+ada")
			})
		})
	}
}

// A backup can finish a write before the primary does. It must not reveal that write while a later
// read at the primary can still miss it.
func TestReadAtABackupIsNotAheadOfThePrimary(t *testing.T) {
	run(t, func(t *testing.T) {
		delay := 200 * time.Millisecond
		c := understudytest.New(t, 2, func(s grpc.ServiceRegistrar) {
			s.RegisterService(&roomsDesc, rooms{delay})
			delay = 0
		}, understudytest.Tables(visitors), understudytest.ServerOptions(grpc.ChainUnaryInterceptor(authenticateUnary)),
			understudytest.ReplicaOptions(replica.WithStockClients(),
				replica.WithPrincipal(userOf), replica.WithKey(visit, "value")))
		conn := c.DialStock("client", []int{1})
		room := wrapperspb.String("room")
		write := async(func() string { return invoke(withMetadata(), conn, visit, room) })
		time.Sleep(50 * time.Millisecond)
		expect(t, invoke(withMetadata(), conn, visited, room), "") // a read at the primary does not wait
		expect(t, invoke(withMetadata("user", "ada"), conn, visited, room), "")
		expect(t, <-write, "+")
		expect(t, invoke(withMetadata("user", "ada"), conn, visited, room), "+")
	})
}
