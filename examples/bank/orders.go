package main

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

// Order stores a standing order and schedules a call to Pay for its first payment.
func (a *accounts) Order(ctx context.Context, o *bankpb.StandingOrder) (*emptypb.Empty, error) {
	memo := o.GetTransfer().GetMemo()
	if _, exists := orderTable.Get(ctx, memo); exists {
		return nil, status.Errorf(codes.AlreadyExists, "order %q already exists", memo)
	}
	if o.GetTransfer() == nil || o.GetTimes() == 0 || o.GetEvery().AsDuration() <= 0 {
		return nil, status.Errorf(codes.InvalidArgument, "order %q needs a transfer, a count and an interval", memo)
	}
	if err := checkTransfer(nextPayment(o)); err != nil {
		return nil, err
	}
	return &emptypb.Empty{}, schedulePayment(ctx, o)
}

// schedulePayment stores an order and sets the timer for its next payment.
func schedulePayment(ctx context.Context, o *bankpb.StandingOrder) error {
	t := o.GetTransfer()
	orderTable.Put(ctx, t.GetMemo(), o)
	due := understudy.Now(ctx).Add(o.GetEvery().AsDuration())
	return understudy.Schedule(ctx, due, bankpb.Accounts_Pay_FullMethodName,
		&bankpb.PayRequest{Memo: t.GetMemo(), From: t.GetFrom(), To: t.GetTo()})
}

// Pay makes the next transfer of an order.
func (a *accounts) Pay(ctx context.Context, r *bankpb.PayRequest) (*emptypb.Empty, error) {
	o, found := orderTable.Get(ctx, r.GetMemo())
	if !found {
		return nil, status.Errorf(codes.NotFound, "order %q not found", r.GetMemo())
	}
	t := nextPayment(o)
	if o.Times--; o.Times == 0 {
		orderTable.Delete(ctx, r.GetMemo())
	} else if err := schedulePayment(ctx, o); err != nil {
		return nil, err
	}
	// Skip a payment that lacks funds. Returning the error would roll back the next timer too.
	_, _ = a.Transfer(ctx, t)
	return &emptypb.Empty{}, nil
}

func nextPayment(o *bankpb.StandingOrder) *bankpb.TransferRequest {
	t := proto.CloneOf(o.GetTransfer())
	t.Memo = paymentMemo(t.GetMemo(), o.GetTimes())
	return t
}

// paymentMemo returns the memo of one payment. times counts the remaining payments, including it.
func paymentMemo(order string, times uint32) string { return fmt.Sprintf("%s #%d", order, times) }

// Orders lists the active standing orders. It is read-only.
func (a *accounts) Orders(ctx context.Context, _ *emptypb.Empty) (*bankpb.StandingOrders, error) {
	reply := new(bankpb.StandingOrders)
	for _, o := range orderTable.Scan(ctx, "") {
		reply.Orders = append(reply.Orders, o)
	}
	return reply, nil
}
