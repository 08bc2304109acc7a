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

// accounts is the replicated service that has the money. Its handlers call another replicated
// service, and an ordinary one, as any client does.
type accounts struct {
	bankpb.UnimplementedAccountsServer
	ledger   bankpb.LedgerClient
	notifier bankpb.NotifierClient

	mu    sync.Mutex // guards books: turns follow one another, but Statement reads while they go on
	books *bankpb.Books
}

var owners = []string{"ada", "ben", "cleo", "dan", "eve", "finn", "gail", "hugo"}

const (
	opening = 1_000_000 // what each owner has at first
	kept    = 1000      // entries of each account, at least; as many may be there besides
	shown   = 100       // entries of a statement that begins
)

func newAccounts(ledger, notifier grpc.ClientConnInterface) *accounts {
	a := &accounts{ledger: bankpb.NewLedgerClient(ledger), notifier: bankpb.NewNotifierClient(notifier),
		books: &bankpb.Books{Accounts: map[string]*bankpb.Account{}, Orders: map[string]*bankpb.StandingOrder{}}}
	for _, owner := range owners {
		a.books.Accounts[owner] = &bankpb.Account{Balance: opening}
	}
	return a
}

// Transfer runs on every replica, and each gets the same answers from outside. Only the primary
// asks for them.
func (a *accounts) Transfer(ctx context.Context, req *bankpb.TransferRequest) (*bankpb.Posting, error) {
	p, unposted, err := a.move(understudy.Now(ctx), req)
	if err != nil {
		return nil, err
	}
	// The ledger is called once, whoever dies in either group. Should it be away for so long that
	// the call fails, then the next transfer brings what it may lack.
	if _, err := a.ledger.Post(ctx, &bankpb.PostRequest{Postings: unposted}); err == nil {
		a.posted()
	}
	// The notifier is called at least once. When it is away nobody is told, and the transfer is
	// made all the same.
	_, _ = a.notifier.Notify(ctx, &bankpb.Notice{Text: describe(p)})
	return p, nil
}

// move moves the money, and returns what the ledger may lack.
func (a *accounts) move(
	now time.Time, req *bankpb.TransferRequest,
) (p *bankpb.Posting, unposted []*bankpb.Posting, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	from, to, amount := a.books.Accounts[req.GetFrom()], a.books.Accounts[req.GetTo()], req.GetAmount()
	switch {
	case from == nil || to == nil || from == to || amount <= 0:
		return nil, nil, status.Errorf(codes.InvalidArgument, "%q can't pay %q %d", req.GetFrom(), req.GetTo(), amount)
	case from.Balance < amount:
		return nil, nil, status.Errorf(codes.FailedPrecondition, "%s has %d, and can't pay %d", req.GetFrom(),
			from.Balance, amount)
	}
	a.books.Last++
	p = &bankpb.Posting{Number: a.books.Last, At: timestamppb.New(now), From: req.GetFrom(), To: req.GetTo(),
		Amount: amount, Memo: req.GetMemo()}
	enter(from, p, -amount)
	enter(to, p, amount)
	a.books.Unposted = append(a.books.Unposted, p)
	return p, a.books.Unposted, nil
}

// enter writes a posting's part to an account.
func enter(in *bankpb.Account, p *bankpb.Posting, amount int64) {
	in.Balance += amount
	e := &bankpb.Entry{Number: 1, Posting: p, Balance: in.Balance}
	if n := len(in.Entries); n > 0 {
		e.Number = in.Entries[n-1].Number + 1
	}
	if len(in.Entries) == 2*kept {
		in.Entries = slices.Clone(in.Entries[kept:])
	}
	in.Entries = append(in.Entries, e)
}

func (a *accounts) posted() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.books.Unposted = nil
}

// describe is a posting as one reads it.
func describe(p *bankpb.Posting) string {
	return fmt.Sprintf("%d, %s: %s pays %s %d for %s", p.GetNumber(), p.GetAt().AsTime().Format(time.TimeOnly),
		p.GetFrom(), p.GetTo(), p.GetAmount(), p.GetMemo())
}

// Statement only reads, so the primary alone does it, while turns go on. If the primary dies, the
// next one goes on after the last entry that the client has.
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

// after returns an account's entries after a number; 0: the newest ones. Entries never change.
func (a *accounts) after(account string, number uint64) ([]*bankpb.Entry, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	of := a.books.Accounts[account]
	if of == nil {
		return nil, status.Errorf(codes.NotFound, "there is no account %q", account)
	}
	if number == 0 {
		return slices.Clone(of.Entries[max(0, len(of.Entries)-shown):]), nil
	}
	i, found := slices.BinarySearchFunc(of.Entries, number, func(e *bankpb.Entry, number uint64) int {
		return cmp.Compare(e.Number, number)
	})
	if !found {
		return nil, status.Errorf(codes.Aborted, "%s's entry %d isn't kept any more", account, number)
	}
	return slices.Clone(of.Entries[i+1:]), nil
}

// Snapshot is called between turns. What it returns may write while later turns go on, so it writes
// from a copy.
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

// Restore replaces the state by what a Snapshot wrote.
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

// balances are what each owner has.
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
