package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

// accounts is the replicated service that holds the balances. Its handlers use generated gRPC
// clients to call the ledger, which is replicated, and the notifier, which is not.
type accounts struct {
	bankpb.UnimplementedAccountsServer
	ledger   bankpb.LedgerClient
	notifier bankpb.NotifierClient

	mu    sync.Mutex // guards books, because read-only methods run concurrently with other handlers
	books *bankpb.Books
}

var owners = []string{"ada", "ben", "cleo", "dan", "eve", "finn", "gail", "hugo"}

const (
	openingBalance  = 1_000_000
	minRetained     = 1000 // each account retains up to twice this many entries
	statementLength = 100  // number of recent entries in a statement
)

func newAccounts(ledger, notifier grpc.ClientConnInterface) *accounts {
	a := &accounts{ledger: bankpb.NewLedgerClient(ledger), notifier: bankpb.NewNotifierClient(notifier),
		books: &bankpb.Books{Accounts: map[string]*bankpb.Account{}, Orders: map[string]*bankpb.StandingOrder{}}}
	for _, owner := range owners {
		a.books.Accounts[owner] = &bankpb.Account{Balance: openingBalance}
	}
	return a
}

// Transfer runs on every replica. Only the primary sends the nested calls; the backups receive the
// recorded results.
func (a *accounts) Transfer(ctx context.Context, req *bankpb.TransferRequest) (*bankpb.Posting, error) {
	p, unposted, err := a.move(understudy.Now(ctx), req)
	if err != nil {
		return nil, err
	}
	// The ledger executes this call once, even across a failover in either group. If the ledger is
	// unreachable and the call fails, the next transfer resends the postings.
	if _, err := a.ledger.Post(ctx, &bankpb.PostRequest{Postings: unposted}); err == nil {
		a.clearUnposted()
	}
	// The notifier may receive this call more than once. Notification is best effort, so an error
	// does not fail the transfer.
	_, _ = a.notifier.Notify(ctx, &bankpb.Notice{Text: describe(p)})
	return p, nil
}

// move updates both accounts. It returns the new posting and all postings that the ledger has not
// acknowledged.
func (a *accounts) move(
	now time.Time, req *bankpb.TransferRequest,
) (p *bankpb.Posting, unposted []*bankpb.Posting, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	from, to, amount := a.books.Accounts[req.GetFrom()], a.books.Accounts[req.GetTo()], req.GetAmount()
	switch {
	case from == nil || to == nil || from == to || amount <= 0:
		return nil, nil, status.Errorf(codes.InvalidArgument, "%q cannot pay %q %d", req.GetFrom(), req.GetTo(), amount)
	case from.Balance < amount:
		return nil, nil, status.Errorf(codes.FailedPrecondition, "%s has %d and cannot pay %d", req.GetFrom(),
			from.Balance, amount)
	}
	a.books.Last++
	p = &bankpb.Posting{Number: a.books.Last, At: timestamppb.New(now), From: req.GetFrom(), To: req.GetTo(),
		Amount: amount, Memo: req.GetMemo()}
	addEntry(from, p, -amount)
	addEntry(to, p, amount)
	a.books.Unposted = append(a.books.Unposted, p)
	return p, a.books.Unposted, nil
}

// addEntry records one side of a posting in an account.
func addEntry(account *bankpb.Account, p *bankpb.Posting, amount int64) {
	account.Balance += amount
	e := &bankpb.Entry{Number: 1, Posting: p, Balance: account.Balance}
	if n := len(account.Entries); n > 0 {
		e.Number = account.Entries[n-1].Number + 1
	}
	if len(account.Entries) == 2*minRetained {
		account.Entries = slices.Clone(account.Entries[minRetained:])
	}
	account.Entries = append(account.Entries, e)
}

func (a *accounts) clearUnposted() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.books.Unposted = nil
}

// describe formats a posting for display.
func describe(p *bankpb.Posting) string {
	return fmt.Sprintf("%d, %s: %s pays %s %d for %s", p.GetNumber(), p.GetAt().AsTime().Format(time.TimeOnly),
		p.GetFrom(), p.GetTo(), p.GetAmount(), p.GetMemo())
}

// Statement is read-only, so it runs only on the primary, concurrently with other handlers. After a
// failover, the new primary resumes after the last entry that the client received.
func (a *accounts) Statement(req *bankpb.StatementRequest, stream grpc.ServerStreamingServer[bankpb.Entry]) error {
	last := new(bankpb.Entry)
	understudy.LastDelivered(stream.Context(), last)
	entries, err := a.after(req.GetAccount(), last.Number)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if err := stream.Send(e); err != nil {
			return err
		}
	}
	return nil
}

// after returns the account's entries after the given number, or the most recent entries if number
// is 0. Entries are immutable.
func (a *accounts) after(account string, number uint64) ([]*bankpb.Entry, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	acct := a.books.Accounts[account]
	if acct == nil {
		return nil, status.Errorf(codes.NotFound, "account %q not found", account)
	}
	if number == 0 {
		return slices.Clone(acct.Entries[max(0, len(acct.Entries)-statementLength):]), nil
	}
	i, found := slices.BinarySearchFunc(acct.Entries, number, func(e *bankpb.Entry, number uint64) int {
		return cmp.Compare(e.Number, number)
	})
	if !found {
		return nil, status.Errorf(codes.Aborted, "account %s no longer retains entry %d", account, number)
	}
	return slices.Clone(acct.Entries[i+1:]), nil
}

// Snapshot captures the state between calls. The returned function may run concurrently with later
// calls, so it writes a copy.
func (a *accounts) Snapshot() (func(io.Writer) error, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	copied := &bankpb.Books{Accounts: map[string]*bankpb.Account{}, Last: a.books.Last, Unposted: a.books.Unposted,
		Orders: maps.Clone(a.books.Orders)}
	for owner, account := range a.books.Accounts {
		copied.Accounts[owner] = &bankpb.Account{Balance: account.Balance, Entries: slices.Clone(account.Entries)}
	}
	return func(w io.Writer) error { return write(w, copied) }, nil
}

// Restore replaces the state with a snapshot.
func (a *accounts) Restore(r io.Reader) error {
	books := new(bankpb.Books)
	if err := read(r, books); err != nil {
		return err
	}
	if books.Orders == nil {
		books.Orders = map[string]*bankpb.StandingOrder{}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.books = books
	return nil
}

// balances returns the balance of each account.
func (a *accounts) balances() map[string]int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	balances := map[string]int64{}
	for owner, account := range a.books.Accounts {
		balances[owner] = account.Balance
	}
	return balances
}

func write(w io.Writer, state proto.Message) error {
	b, err := proto.Marshal(state)
	if err == nil {
		_, err = w.Write(b)
	}
	return err
}

func read(r io.Reader, state proto.Message) error {
	b, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	return proto.Unmarshal(b, state)
}
