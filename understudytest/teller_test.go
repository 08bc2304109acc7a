package understudytest_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	tellerPath = "/understudytest.Teller/"
	account    = "ann" // the key of every call
)

var (
	balances = understudy.NewTable[*wrapperspb.Int64Value]("balances")
	reminder = understudy.NewTimer("reminder")

	errDeclined = errors.New("the card was declined")
	primaryOnly = []replica.Option{replica.WithPrimaryOnly(tellerPath + "Put")}
)

// A teller is a service whose method Put and whose timer run the functions of a test. Its method
// Add and the one-way Post change the balance, and refuse the amount 13.
type teller struct {
	put     func(context.Context) (string, error)
	timer   func(context.Context) error
	options []replica.Option
}

// An order has the key in Name, and an amount in Number.
type order = typepb.Field

var tellerDesc = testservice.Describe("understudytest.Teller",
	testservice.Unary("Put", func(s teller, ctx context.Context, _ *order) (*wrapperspb.StringValue, error) {
		text, err := s.put(ctx)
		return wrapperspb.String(text), err
	}),
	testservice.Unary("Add", teller.add),
	testservice.Unary("Post", func(s teller, ctx context.Context, req *order) (*emptypb.Empty, error) {
		_, err := s.add(ctx, req)
		return new(emptypb.Empty), err
	}).OneWay())

func (teller) add(ctx context.Context, req *order) (*wrapperspb.Int64Value, error) {
	if req.Number == 13 {
		return nil, status.Error(codes.FailedPrecondition, "unlucky")
	}
	return wrapperspb.Int64(deposit(ctx, int64(req.Number))), nil
}

func (s teller) release(more ...understudy.Declaration) understudytest.Release {
	fire := func(ctx context.Context, _ understudy.Path) error { return s.timer(ctx) }
	options := []replica.Option{replica.WithPrincipal(replica.Anonymous)}
	for _, method := range []string{"Put", "Add", "Post"} {
		options = append(options, replica.WithKey(tellerPath+method, "name"))
	}

	return understudytest.Release{
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&tellerDesc, s) },
		Tables:   append(more, balances, reminder.Handle(fire)),
		Options:  append(options, s.options...),
	}
}

// deposit returns the new balance.
func deposit(ctx context.Context, amount int64) int64 {
	balance, _ := balances.Get(ctx, account)
	balance.Value += amount
	balances.Put(ctx, account, balance)
	return balance.Value
}

func setReminder(ctx context.Context) (string, error) {
	reminder.Set(ctx, account, understudy.Now(ctx))
	return "", nil
}

// put calls Put, and returns the code and the reply.
func put(ctx context.Context, conn grpc.ClientConnInterface) string {
	reply := new(wrapperspb.StringValue)
	err := conn.Invoke(ctx, tellerPath+"Put", &order{Name: account}, reply)
	return fmt.Sprintf("%v %.100s", status.Code(err), reply.Value)
}

// credit calls Add, and returns the new balance.
func credit(ctx context.Context, conn grpc.ClientConnInterface, amount int32) (int64, error) {
	reply := new(wrapperspb.Int64Value)
	err := conn.Invoke(ctx, tellerPath+"Add", &order{Name: account, Number: amount}, reply)
	return reply.Value, err
}

func post(ctx context.Context, conn grpc.ClientConnInterface, amount int32) error {
	return conn.Invoke(ctx, tellerPath+"Post", &order{Name: account, Number: amount}, new(emptypb.Empty))
}

// A starter starts a release in one of the two ways that must behave alike.
type starter func(*testing.T, understudytest.Release, ...understudytest.Option) *understudytest.Cluster

var starters = map[string]starter{
	"unit": func(t *testing.T, r understudytest.Release, opts ...understudytest.Option) *understudytest.Cluster {
		u := r.StartUnit(t, opts...)
		t.Cleanup(func() { _ = u.Advance(0) }) // some timers fail on purpose
		return u.Cluster
	},
	"three": func(t *testing.T, r understudytest.Release, opts ...understudytest.Option) *understudytest.Cluster {
		return r.Start(t, 3, opts...)
	},
}
