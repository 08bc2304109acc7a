package bank

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

// Ledger is a replicated service that records every transfer. It needs no special code to accept
// calls from another replicated service. Its handler never waits, so it declares no keys.
type Ledger struct {
	bankpb.UnimplementedLedgerServer
	accounts bankpb.AccountsClient
}

// The state of the ledger.
var (
	PostingTable = understudy.NewTable[*bankpb.Posting]("postings") // by payer and number
	PayerTable   = understudy.NewTable[*bankpb.Payer]("payers")
)

// NewLedger returns a service whose handler calls back on the given connection.
func NewLedger(accounts grpc.ClientConnInterface) *Ledger {
	return &Ledger{accounts: bankpb.NewAccountsClient(accounts)}
}

// Tables returns the declarations of the service's tables.
func (l *Ledger) Tables() []understudy.Declaration {
	return []understudy.Declaration{PostingTable, PayerTable}
}

// Register adds the service to a replica.
func (l *Ledger) Register(s grpc.ServiceRegistrar) { bankpb.RegisterLedgerServer(s, l) }

// Post appends new postings. It skips duplicates, because the accounts service resends postings
// after a call with an unknown outcome. An error rolls back the whole request.
func (l *Ledger) Post(ctx context.Context, req *bankpb.PostRequest) (*emptypb.Empty, error) {
	for _, p := range req.GetPostings() {
		payer, _ := PayerTable.Get(ctx, understudy.Key(p.GetFrom()))
		recorded, isRecorded := PostingTable.Get(ctx, understudy.Key(p.GetFrom(), p.GetNumber()))
		switch next := payer.LastPosting + 1; {
		case isRecorded && recorded.Id == p.Id:
			payer.Duplicates++
		case p.GetNumber() != next:
			// One of the two groups was restored to an earlier point than the other. If the ledger
			// took a reused number for a duplicate, it would drop the transfer silently.
			return nil, status.Errorf(codes.FailedPrecondition, "the ledger expects posting %d of %s, not a new "+
				"posting %d; restore both groups to the same transfer", next, p.GetFrom(), p.GetNumber())
		default:
			payer.LastPosting = next
			PostingTable.Put(ctx, understudy.Key(p.GetFrom(), next), p)

			// The accounts service is waiting for this handler, so the callback must be one-way. It
			// is sent only if the handler commits.
			if _, err := l.accounts.Settle(ctx, p); err != nil {
				return nil, err
			}
		}
		PayerTable.Put(ctx, understudy.Key(p.GetFrom()), payer)
	}
	return &emptypb.Empty{}, nil
}
