package server_test

import (
	"context"
	"fmt"
	"log"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
)

// doubler adds twice each number to another service's counter, and keeps the latest total.
type doubler struct{ counter grpc.ClientConnInterface }

func (d doubler) add(ctx context.Context, n *wrapperspb.Int64Value) (*wrapperspb.Int64Value, error) {
	sum, err := add(ctx, d.counter, 2*n.GetValue())
	if err != nil {
		return nil, err
	}

	total := wrapperspb.Int64(sum)
	totals.Put(ctx, "all", total)
	return total, nil
}

var doublerService = testservice.Describe("test.Counter", testservice.Unary("Add", doubler.add))

func (d doubler) register(s grpc.ServiceRegistrar) { s.RegisterService(&doublerService, d) }

// The handlers of one service call another. Each would usually be a program that calls Main.
func ExampleNewCallee() {
	ctx, stop := context.WithCancel(context.Background())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()

	shared := client.Config{Dev: true, Store: memory.NewStore()}
	run := func(service string, register func(grpc.ServiceRegistrar), opts ...server.Option) {
		c := server.Config{Config: shared, Service: service}

		// Only a deterministic handler can make a writing call to another service.
		opts = append(opts, server.WithReplicaOptions(replica.WithDeterministic()))
		if err := server.Run(ctx, c, replica.Tables(totals), register, opts...); err != nil {
			log.Fatal(err)
		}
	}

	counter := server.NewCallee("counter")
	running.Go(func() { run("doubler", doubler{counter}.register, server.WithCallees(counter)) })
	running.Go(func() { run("counter", register) })

	conn, err := shared.Dial("doubler")
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	fmt.Println(add(ctx, conn, 21))
	// Output: 42 <nil>
}
