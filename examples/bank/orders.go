package bank

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

// paymentDue fires for the key of an order, and holds the keys of the call that created it.
var paymentDue = understudy.NewTimer("payment-due")

// Order stores a standing order and sets the timer for its first payment.
func (a *Accounts) Order(ctx context.Context, o *bankpb.StandingOrder) (*emptypb.Empty, error) {
	memo := o.GetTransfer().GetMemo()
	if _, exists := OrderTable.Get(ctx, understudy.Key(memo)); exists {
		return nil, status.Errorf(codes.AlreadyExists, "order %q already exists", memo)
	}
	if o.GetTransfer() == nil || o.GetTimes() == 0 || o.GetEvery().AsDuration() <= 0 {
		return nil, status.Errorf(codes.InvalidArgument, "order %q needs a transfer, a count and an interval", memo)
	}
	if err := checkTransfer(nextPayment(o)); err != nil {
		return nil, err
	}
	o.Id = newID(ctx)
	schedulePayment(ctx, o)
	return &emptypb.Empty{}, nil
}

// schedulePayment stores an order and sets the timer for its next payment.
func schedulePayment(ctx context.Context, o *bankpb.StandingOrder) {
	key := understudy.Key(o.GetTransfer().GetMemo())
	OrderTable.Put(ctx, key, o)
	paymentDue.Set(ctx, key, understudy.Now(ctx).Add(o.GetEvery().AsDuration()))
}

// pay makes the next transfer of an order.
func (a *Accounts) pay(ctx context.Context, key understudy.Path) error {
	o, _ := OrderTable.Get(ctx, key)
	t := nextPayment(o)

	// A restore repeats the payment with this ID, so the ledger and the notifier skip it.
	id := fmt.Sprint(o.Id, "-", o.Times)
	o.Times--
	if o.Times == 0 {
		OrderTable.Delete(ctx, key)
	} else {
		schedulePayment(ctx, o)
	}

	if GetAccount(ctx, t.From).Balance < t.Amount {
		return nil // skip this payment; an error would retry it
	}
	_, err := a.transfer(ctx, t, id)
	return err
}

func nextPayment(o *bankpb.StandingOrder) *bankpb.TransferRequest {
	t := proto.CloneOf(o.GetTransfer())
	t.Memo = PaymentMemo(t.GetMemo(), o.GetTimes())
	return t
}

// PaymentMemo returns the memo of one payment. times counts the remaining payments, including it.
func PaymentMemo(order string, times uint32) string { return fmt.Sprintf("%s #%d", order, times) }

// Orders lists the active standing orders. It is read-only.
func (a *Accounts) Orders(ctx context.Context, _ *emptypb.Empty) (*bankpb.StandingOrders, error) {
	reply := new(bankpb.StandingOrders)
	for _, o := range OrderTable.Scan(ctx, "") {
		reply.Orders = append(reply.Orders, o)
	}
	return reply, nil
}
