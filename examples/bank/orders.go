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

// Order keeps a standing order in the state. The group itself calls Pay when its time has come.
func (a *accounts) Order(ctx context.Context, o *bankpb.StandingOrder) (*emptypb.Empty, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	memo := o.GetTransfer().GetMemo()
	switch {
	case o.GetTransfer() == nil || o.GetTimes() == 0 || o.GetEvery().AsDuration() <= 0:
		return nil, status.Errorf(codes.InvalidArgument, "%q is never to be paid", memo)
	case a.books.Orders[memo] != nil:
		return nil, status.Errorf(codes.AlreadyExists, "there is an order %q", memo)
	}
	return &emptypb.Empty{}, a.goesOn(ctx, o)
}

// goesOn sets the timer for the next payment. a.mu is held.
func (a *accounts) goesOn(ctx context.Context, o *bankpb.StandingOrder) error {
	memo := o.GetTransfer().GetMemo()
	err := understudy.Schedule(ctx, understudy.Now(ctx).Add(o.GetEvery().AsDuration()), bankpb.Accounts_Pay_FullMethodName,
		&bankpb.PayRequest{Memo: memo})
	if err == nil {
		a.books.Orders[memo] = o
	}
	return err
}

// Pay makes the next transfer of an order.
func (a *accounts) Pay(ctx context.Context, r *bankpb.PayRequest) (*bankpb.Posting, error) {
	t, err := a.due(ctx, r.GetMemo())
	if err != nil {
		return nil, err
	}
	return a.Transfer(ctx, t)
}

func (a *accounts) due(ctx context.Context, memo string) (*bankpb.TransferRequest, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	o := a.books.Orders[memo]
	if o == nil {
		return nil, status.Errorf(codes.NotFound, "there is no order %q", memo)
	}
	t := proto.CloneOf(o.GetTransfer())
	t.Memo = payment(memo, o.GetTimes())
	if o.GetTimes() == 1 {
		delete(a.books.Orders, memo)
		return t, nil
	}
	left := &bankpb.StandingOrder{Transfer: o.GetTransfer(), Every: o.GetEvery(), Times: o.GetTimes() - 1}
	return t, a.goesOn(ctx, left)
}

// payment is the memo of an order's transfer, when so many are to come, this one counted.
func payment(order string, times uint32) string { return fmt.Sprintf("%s #%d", order, times) }

// Orders only reads.
func (a *accounts) Orders(context.Context, *emptypb.Empty) (*bankpb.StandingOrders, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return &bankpb.StandingOrders{Orders: slices.Collect(maps.Values(a.books.Orders))}, nil
}
