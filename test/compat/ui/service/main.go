// Command service is the replica and the client that the test of the status page runs.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

type (
	orders struct{}
	order  = wrapperspb.StringValue
)

var table, items = understudy.NewTable[*order]("orders"), understudy.NewTable[*typepb.Field]("items")

var expiry = understudy.NewTimer("expiry")

func (orders) place(ctx context.Context, o *order) (*order, error) {
	table.Put(ctx, understudy.Path(o.Value), o)
	expiry.Set(ctx, understudy.Path(o.Value), understudy.Now(ctx).Add(time.Hour))
	for i := 0; i < 30 && o.Value == "order-0"; i++ { // more than a page
		item := &typepb.Field{Name: fmt.Sprint("article ", i), Number: int32(i%4 + 1), JsonName: "<b>fragile</b>"}
		items.Put(ctx, understudy.Key(o.Value, i), item)
	}
	return o, nil
}

func (orders) get(ctx context.Context, o *order) (*order, error) {
	stored, _ := table.Get(ctx, understudy.Path(o.Value))
	return stored, nil
}

// charge holds its key during a slow side effect.
func (orders) charge(ctx context.Context, o *order) (*order, error) {
	_, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
		time.Sleep(300 * time.Millisecond)
		return nil, nil
	})
	return o, err
}

// watch is a live read that never sends.
func (orders) watch(stream grpc.ServerStream) error {
	if err := stream.RecvMsg(new(order)); err != nil {
		return err
	}
	return understudy.Wait(stream.Context(), time.Hour, func() bool { return false })
}

var service = testservice.Describe("shop.Orders", testservice.Unary("Get", orders.get).ReadOnly(),
	testservice.Unary("Place", orders.place), testservice.Unary("Charge", orders.charge),
	testservice.Streaming[orders, *order, *order]("Watch", false, true, orders.watch).ReadOnly())

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: service serve ETCD/GROUP NAME | service call ETCD/GROUP KEY")
	}
	run := call
	if os.Args[1] == "serve" {
		run = serve
	}
	if err := run(context.Background(), os.Args[2], os.Args[3]); err != nil {
		log.Fatal(err)
	}
}

func principal(context.Context) string { return "CN=storefront" }

// serve runs a replica, which stops gracefully on SIGINT.
func serve(ctx context.Context, group, name string) error {
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt)
	defer stop()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	ignore := func(context.Context, understudy.Path) error { return nil }
	r, err := replica.New(ctx, "etcd://"+group, replica.Tables(table, items, expiry.Handle(ignore)),
		replica.WithName(name), replica.WithVersion("1.4"), replica.WithPrincipal(principal),
		replica.WithDevelopment(), replica.WithLevel(understudy.Stable), replica.WithDeterministic(),
		replica.WithKey("/shop.Orders/Place", "value"), replica.WithKey("/shop.Orders/Charge", "value"))
	if err != nil {
		return err
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&service, orders{})
	return r.Serve(ctx, s, lis)
}

// call places orders, keeps two streams open, and makes several callers compete for key.
func call(ctx context.Context, group, key string) error {
	conn, err := grpc.NewClient("replicated://"+group,
		append(interceptor.DialOptions(transport.WithPrincipal(principal)),
			grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		return err
	}
	repeat := func(method, key string) {
		for range time.Tick(20 * time.Millisecond) {
			_ = conn.Invoke(ctx, method, wrapperspb.String(key), new(order)) // fails while the group is down
		}
	}
	for range 2 {
		go keepWatching(ctx, conn)
	}
	go repeat("/shop.Orders/Get", "order-0")
	for i := range 4 {
		go repeat("/shop.Orders/Place", fmt.Sprint("order-", i))
		go repeat("/shop.Orders/Charge", key)
	}
	select {}
}

// keepWatching opens a stream, and opens another whenever that fails.
func keepWatching(ctx context.Context, conn *grpc.ClientConn) {
	for range time.Tick(100 * time.Millisecond) {
		stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, "/shop.Orders/Watch")
		if err != nil {
			continue
		}
		_ = stream.SendMsg(new(order)) // RecvMsg returns when the stream has failed
		_ = stream.CloseSend()
		_ = stream.RecvMsg(new(order))
	}
}
