package main

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/wallet/walletpb"
)

var (
	bill = understudy.NewTask[*pb.Bill, *pb.Receipt]("bill", 48*time.Hour)

	// unknownBills lists the bills that a person must look up at the provider.
	unknownBills = understudy.NewTable[*pb.Bill]("unknown-bills")
)

// PayBill commits the debit and the task together.
func (wallet) PayBill(ctx context.Context, req *pb.Bill) (*pb.Account, error) {
	if req.Payment == nil || !req.Deadline.AsTime().After(understudy.Now(ctx)) {
		return nil, status.Error(codes.InvalidArgument, "a bill needs a payment, and a deadline in the future")
	}

	bill.Start(ctx, understudy.Key(req.Payment.Account, req.Payment.Id), req)
	return debit(ctx, req.Payment.Account, req.Payment.Cents)
}

func payUntilDeadline(ctx context.Context, idempotencyKey string, b *pb.Bill) (*pb.Receipt, error) {
	if time.Now().After(b.Deadline.AsTime()) {
		return &pb.Receipt{Unknown: true}, nil
	}
	return pay(ctx, *providerURL+"/bills", idempotencyKey, b.Payment)
}

func settleBill(ctx context.Context, key understudy.Path, b *pb.Bill, receipt *pb.Receipt) error {
	if receipt.Unknown { // an earlier attempt may have paid, so refund nothing
		unknownBills.Put(ctx, key, b)
		return nil
	}
	return refundIfDeclined(ctx, key, b.Payment, receipt)
}
