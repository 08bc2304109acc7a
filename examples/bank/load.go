package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

const (
	callTimeout = 10 * time.Second
	afterFailed = 100 * time.Millisecond // callers don't spin on errors
	reads       = 10                     // each so many calls, one is for a statement
	orders      = 25                     // … and one is a standing order, beginning with the first
	payments    = 3                      // of each order
	between     = 300 * time.Millisecond // two of them
)

// A load is callers who transfer money, and now and then read statements, or give standing orders.
type load struct {
	demo.Calls
	accounts bankpb.AccountsClient
	callers  int

	stopping chan struct{}
	calling  sync.WaitGroup

	mu   sync.Mutex // guards told
	told told
}

// told is what callers know to be in the ledger.
type told struct {
	Transfers []*bankpb.Posting `json:"transfers"`
	Payments  []string          `json:"payments"` // their memos
}

func newLoad(a bankpb.AccountsClient, callers int) *load {
	return &load{accounts: a, callers: callers, stopping: make(chan struct{})}
}

// Start implements demo.Load.
func (l *load) Start() {
	for caller := range l.callers {
		l.calling.Go(func() {
			for n := 1; !l.stopped(0); n++ {
				call := l.transfer
				switch {
				case n%reads == 0:
					call = l.read
				case n%orders == 1:
					call = l.order
				}
				ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
				began := time.Now()
				err := call(ctx, fmt.Sprintf("invoice %d/%d", caller, n))
				cancel()
				if l.Add(began, err); err != nil {
					l.stopped(afterFailed)
				}
			}
		})
	}
}

// stopped waits, and says at once when the load is stopped.
func (l *load) stopped(d time.Duration) bool {
	select {
	case <-l.stopping:
		return true
	case <-time.After(d):
		return false
	}
}

// Stop implements demo.Load: it returns the transfers that callers know to be made, when the last
// standing order is over.
func (l *load) Stop() any {
	close(l.stopping)
	l.calling.Wait()
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	for {
		left, err := l.accounts.Orders(ctx, new(emptypb.Empty))
		if len(left.GetOrders()) == 0 || err != nil {
			return l.told
		}
		time.Sleep(between / 10)
	}
}

// transfer makes one, whose memo nobody else uses.
func (l *load) transfer(ctx context.Context, memo string) error {
	p, err := l.accounts.Transfer(ctx, anyTransfer(memo))
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.told.Transfers = append(l.told.Transfers, p)
	return nil
}

func anyTransfer(memo string) *bankpb.TransferRequest {
	from := rand.N(len(owners))
	to := (from + 1 + rand.N(len(owners)-1)) % len(owners)
	return &bankpb.TransferRequest{From: owners[from], To: owners[to], Amount: 1 + rand.Int64N(100), Memo: memo}
}

// order gives a standing order.
func (l *load) order(ctx context.Context, memo string) error {
	_, err := l.accounts.Order(ctx, &bankpb.StandingOrder{Transfer: anyTransfer(memo), Every: durationpb.New(between),
		Times: payments})
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range payments {
		l.told.Payments = append(l.told.Payments, payment(memo, uint32(i+1)))
	}
	return nil
}

// read reads a statement: each entry follows the one before, and so does the balance.
func (l *load) read(ctx context.Context, _ string) error {
	account := owners[rand.N(len(owners))]
	stream, err := l.accounts.Statement(ctx, &bankpb.StatementRequest{Account: account})
	var last *bankpb.Entry
	for err == nil {
		var e *bankpb.Entry
		if e, err = stream.Recv(); err != nil {
			break
		}
		amount := e.GetPosting().GetAmount()
		if e.GetPosting().GetFrom() == account {
			amount = -amount
		}
		if last != nil && (e.Number != last.Number+1 || e.Balance != last.Balance+amount) {
			return fmt.Errorf("%s's statement has %v after %v", account, e, last)
		}
		last = e
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
