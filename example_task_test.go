package understudy_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

var (
	payout   = understudy.NewTask[*wrapperspb.Int64Value, *wrapperspb.StringValue]("payout", 48*time.Hour)
	receipts = understudy.NewTable[*wrapperspb.StringValue]("receipts")
)

// The provider pays, but its first answer is lost. The retry has the same key, so it pays once.
func ExampleTask() {
	var paid sync.Map // the provider's memory
	pay := func(_ context.Context, key string, cents *wrapperspb.Int64Value) (*wrapperspb.StringValue, error) {
		if _, isRepeated := paid.LoadOrStore(key, true); !isRepeated {
			fmt.Println("paid", cents.Value)
			return nil, errors.New("connection reset")
		}
		return wrapperspb.String("receipt 7"), nil
	}
	record := func(ctx context.Context, id understudy.Path, _ *wrapperspb.Int64Value, r *wrapperspb.StringValue) error {
		receipts.Put(ctx, id, r)
		return nil
	}

	withdraw := func(_ any, ctx context.Context, id *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
		payout.Start(ctx, understudy.Key("ada", id.Value), wrapperspb.Int64(100))
		return wrapperspb.String("started"), nil
	}
	awaitReceipt := func(_ any, ctx context.Context, id *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
		if receipt, ok := receipts.Get(ctx, understudy.Key("ada", id.Value)); ok {
			return receipt, nil
		}
		return nil, understudy.RetryOnChange(nil, time.Minute)
	}
	call, stop := serveMethods(replica.Tables(receipts, payout.Handle(pay, record)),
		testservice.Unary("Withdraw", withdraw), testservice.Unary("AwaitReceipt", awaitReceipt))
	defer stop()

	call("Withdraw", "order-1")
	fmt.Println(call("AwaitReceipt", "order-1"))
	// Output:
	// paid 100
	// receipt 7
}

var alert = understudy.NewTask[*wrapperspb.StringValue, *emptypb.Empty]("alert", 31*24*time.Hour)

// Every call over the budget asks for an alert, but the account gets one a month.
func ExampleTask_StartOnce() {
	send := func(context.Context, string, *wrapperspb.StringValue) (*emptypb.Empty, error) { return nil, nil }
	overspend := func(_ any, ctx context.Context, month *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
		if alert.StartOnce(ctx, understudy.Key("ada", month.Value), wrapperspb.String("over budget")) {
			return wrapperspb.String("alerted"), nil
		}
		return wrapperspb.String("alerted before"), nil
	}
	call, stop := serveMethods(replica.Tables(alert.Handle(send, nil)), testservice.Unary("Overspend", overspend))
	defer stop()

	fmt.Println(call("Overspend", "May"))
	fmt.Println(call("Overspend", "May"))
	fmt.Println(call("Overspend", "June"))
	// Output:
	// alerted
	// alerted before
	// alerted
}

// serveMethods starts one replica of a service whose requests and replies are strings.
func serveMethods(kind replica.Kind, methods ...testservice.Method) (call func(method, in string) string, stop func()) {
	desc := testservice.Describe("example.Service", methods...)
	g := group{etcd: memory.NewStore(),
		register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, struct{}{}) }}
	stopReplica := g.joinWith("alone", kind)
	conn := g.dial()

	call = func(method, in string) string {
		out := new(wrapperspb.StringValue)
		must(conn.Invoke(context.Background(), "/example.Service/"+method, wrapperspb.String(in), out))
		return out.Value
	}
	return call, func() {
		must(conn.Close())
		stopReplica()
	}
}

var (
	holds   = understudy.NewTable[*wrapperspb.StringValue]("holds")
	holdEnd = understudy.NewTimer("hold-end")
)

// A seat is freed when its hold ends.
func ExampleTimer() {
	free := func(ctx context.Context, seat understudy.Path) error {
		holds.Delete(ctx, seat)
		return nil
	}
	hold := func(_ any, ctx context.Context, seat *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
		holds.Put(ctx, understudy.Key(seat.Value), wrapperspb.String("ada"))
		holdEnd.Set(ctx, understudy.Key(seat.Value), understudy.Now(ctx).Add(10*time.Millisecond))
		return wrapperspb.String("held"), nil
	}
	awaitFree := func(_ any, ctx context.Context, seat *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
		if _, isHeld := holds.Get(ctx, understudy.Key(seat.Value)); isHeld {
			return nil, understudy.RetryOnChange(nil, time.Minute)
		}
		return wrapperspb.String("free"), nil
	}
	call, stop := serveMethods(replica.Tables(holds, holdEnd.Handle(free)),
		testservice.Unary("Hold", hold), testservice.Unary("AwaitFree", awaitFree))
	defer stop()

	fmt.Println(call("Hold", "1B"))
	fmt.Println(call("AwaitFree", "1B"))
	// Output:
	// held
	// free
}

var inbox = understudy.NewTable[*wrapperspb.StringValue]("inbox")

// A handler's call to a one-way method enters a replicated outbox. The handler does not wait, and
// the other group executes the call once.
func Example_outbox() {
	send := func(_ any, ctx context.Context, text *wrapperspb.StringValue) (*emptypb.Empty, error) {
		inbox.Put(ctx, understudy.Key("ada"), text)
		return new(emptypb.Empty), nil
	}
	awaitMail := func(_ any, ctx context.Context, _ *emptypb.Empty) (*wrapperspb.StringValue, error) {
		if text, ok := inbox.Get(ctx, understudy.Key("ada")); ok {
			return text, nil
		}
		return nil, understudy.RetryOnChange(nil, time.Minute)
	}
	mailer := testservice.Describe("example.Mailer",
		testservice.Unary("Send", send).OneWay(), testservice.Unary("AwaitMail", awaitMail))
	mailers := group{etcd: memory.NewStore(),
		register: func(r grpc.ServiceRegistrar) { r.RegisterService(&mailer, struct{}{}) }}
	defer mailers.joinWith("mailer", replica.Tables(inbox))()
	toMailer := mailers.dial()
	defer func() { must(toMailer.Close()) }()

	shop := &service{ping: func(ctx context.Context, req *testpb.PingRequest) {
		receipt := wrapperspb.String("receipt for " + req.Value)
		must(toMailer.Invoke(ctx, "/example.Mailer/Send", receipt, new(emptypb.Empty)))
	}}
	shops := group{etcd: memory.NewStore(), register: shop.register}
	defer shops.joinWith("shop", replica.Stateless(), pingStreams, replica.WithCallees(toMailer))()
	toShop := shops.dial()
	defer func() { must(toShop.Close()) }()

	_, err := testpb.NewTestServiceClient(toShop).Ping(context.Background(), &testpb.PingRequest{Value: "tea"})
	fmt.Println("ordered:", err == nil)

	mail := new(wrapperspb.StringValue)
	must(toMailer.Invoke(context.Background(), "/example.Mailer/AwaitMail", new(emptypb.Empty), mail))
	fmt.Println(mail.Value)
	// Output:
	// ordered: true
	// receipt for tea
}
