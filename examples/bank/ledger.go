package main

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

// ledger is a replicated service that records every transfer. It needs no special code to accept
// calls from another replicated service. Its handler never waits, so it declares no keys.
type ledger struct {
	bankpb.UnimplementedLedgerServer
}

var (
	postingTable = understudy.NewTable[*bankpb.Posting]("postings") // by payer and number
	payerTable   = understudy.NewTable[*bankpb.Payer]("payers")
)

// Post appends new postings. It skips duplicates, because the accounts service resends postings
// after a call with an unknown outcome. An error rolls back the whole request.
func (ledger) Post(ctx context.Context, req *bankpb.PostRequest) (*emptypb.Empty, error) {
	for _, p := range req.GetPostings() {
		payer, _ := payerTable.Get(ctx, understudy.Key(p.GetFrom()))
		switch next := payer.LastPosting + 1; {
		case p.GetNumber() < next:
			payer.Duplicates++
		case p.GetNumber() > next:
			return nil, status.Errorf(codes.FailedPrecondition, "posting %d is missing before %d", next, p.GetNumber())
		default:
			payer.LastPosting = next
			postingTable.Put(ctx, understudy.Key(p.GetFrom(), next), p)
		}
		payerTable.Put(ctx, understudy.Key(p.GetFrom()), payer)
	}
	return &emptypb.Empty{}, nil
}
