package main

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

// Order stores a standing order and schedules a call to Pay for its first payment.
func (a *accounts) Order(ctx context.Context, o *bankpb.StandingOrder) (*emptypb.Empty, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	memo := o.GetTransfer().GetMemo()
	switch {
	case o.GetTransfer() == nil || o.GetTimes() == 0 || o.GetEvery().AsDuration() <= 0:
		return nil, status.Errorf(codes.InvalidArgument, "order %q needs a transfer, a count and an interval", memo)
	case a.books.Orders[memo] != nil:
		return nil, status.Errorf(codes.AlreadyExists, "order %q already exists", memo)
	}
	return &emptypb.Empty{}, a.schedulePayment(ctx, o)
}

// schedulePayment sets the timer for the next payment. The caller must hold a.mu.
func (a *accounts) schedulePayment(ctx context.Context, o *bankpb.StandingOrder) error {
	memo := o.GetTransfer().GetMemo()
	due := understudy.Now(ctx).Add(o.GetEvery().AsDuration())
	err := understudy.Schedule(ctx, due, bankpb.Accounts_Pay_FullMethodName, &bankpb.PayRequest{Memo: memo})
	if err == nil {
		a.books.Orders[memo] = o
	}
	return err
}

// Pay makes the next transfer of an order.
func (a *accounts) Pay(ctx context.Context, r *bankpb.PayRequest) (*bankpb.Posting, error) {
	t, err := a.takePayment(ctx, r.GetMemo())
	if err != nil {
		return nil, err
	}
	return a.Transfer(ctx, t)
}

func (a *accounts) takePayment(ctx context.Context, memo string) (*bankpb.TransferRequest, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	o := a.books.Orders[memo]
	if o == nil {
		return nil, status.Errorf(codes.NotFound, "order %q not found", memo)
	}
	t := proto.CloneOf(o.GetTransfer())
	t.Memo = paymentMemo(memo, o.GetTimes())
	if o.GetTimes() == 1 {
		delete(a.books.Orders, memo)
		return t, nil
	}
	left := &bankpb.StandingOrder{Transfer: o.GetTransfer(), Every: o.GetEvery(), Times: o.GetTimes() - 1}
	return t, a.schedulePayment(ctx, left)
}

// paymentMemo returns the memo of one payment. times counts the remaining payments, including it.
func paymentMemo(order string, times uint32) string { return fmt.Sprintf("%s #%d", order, times) }

// Orders lists the active standing orders. It is read-only.
func (a *accounts) Orders(context.Context, *emptypb.Empty) (*bankpb.StandingOrders, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return &bankpb.StandingOrders{Orders: slices.Collect(maps.Values(a.books.Orders))}, nil
}
