package bank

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

	"github.com/understudy-rpc/understudy/examples/bank"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

const (
	callTimeout      = 10 * time.Second
	errorBackoff     = 100 * time.Millisecond // pause after a failed call
	readEvery        = 10                     // every nth call reads a statement
	orderEvery       = 25                     // every nth call creates a standing order
	paymentsPerOrder = 3
	paymentInterval  = 300 * time.Millisecond
)

// load runs callers that make transfers, and occasionally read statements or create standing
// orders.
type load struct {
	demo.Recorder
	accounts bankpb.AccountsClient
	callers  int

	stopping chan struct{}
	wg       sync.WaitGroup

	mu       sync.Mutex // guards receipts
	receipts receipts
}

// receipts lists the acknowledged operations, all of which must appear in the ledger.
type receipts struct {
	Transfers []*bankpb.Posting
	Payments  []string // memos of the standing order payments
}

func newLoad(a bankpb.AccountsClient, callers int) *load {
	return &load{accounts: a, callers: callers, stopping: make(chan struct{})}
}

func (l *load) start() {
	for caller := range l.callers {
		l.wg.Go(func() {
			for n := 1; !l.sleep(0); n++ {
				call := l.transfer
				switch {
				case n%readEvery == 0:
					call = l.read
				case n%orderEvery == 1:
					call = l.order
				}
				ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
				began := time.Now()
				err := call(ctx, fmt.Sprintf("invoice %d/%d", caller, n))
				cancel()
				l.Add(began, err)
				if err != nil {
					l.sleep(errorBackoff)
				}
			}
		})
	}
}

// sleep waits for d. It returns true early if the load is stopped.
func (l *load) sleep(d time.Duration) bool {
	select {
	case <-l.stopping:
		return true
	case <-time.After(d):
		return false
	}
}

// transfers returns the number of acknowledged transfers.
func (l *load) transfers() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.receipts.Transfers)
}

// stop waits for the standing orders to finish and returns the receipts.
func (l *load) stop() receipts {
	close(l.stopping)
	l.wg.Wait()
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	for {
		left, err := l.accounts.Orders(ctx, new(emptypb.Empty))
		if len(left.GetOrders()) == 0 || err != nil {
			return l.receipts
		}
		time.Sleep(paymentInterval / 10)
	}
}

// transfer makes a random transfer. The memo must be unique.
func (l *load) transfer(ctx context.Context, memo string) error {
	p, err := l.accounts.Transfer(ctx, randomTransfer(memo))
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.receipts.Transfers = append(l.receipts.Transfers, p)
	return nil
}

func randomTransfer(memo string) *bankpb.TransferRequest {
	from := rand.N(len(bank.Owners))
	to := (from + 1 + rand.N(len(bank.Owners)-1)) % len(bank.Owners)
	return &bankpb.TransferRequest{From: bank.Owners[from], To: bank.Owners[to], Amount: 1 + rand.Int64N(100),
		Memo: memo}
}

// order creates a standing order.
func (l *load) order(ctx context.Context, memo string) error {
	_, err := l.accounts.Order(ctx, &bankpb.StandingOrder{Transfer: randomTransfer(memo),
		Every: durationpb.New(paymentInterval), Times: paymentsPerOrder})
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range paymentsPerOrder {
		l.receipts.Payments = append(l.receipts.Payments, bank.PaymentMemo(memo, uint32(i+1)))
	}
	return nil
}

// read fetches a statement and checks that its entries are consecutive and its balances add up.
func (l *load) read(ctx context.Context, _ string) error {
	account := bank.Owners[rand.N(len(bank.Owners))]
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
			return fmt.Errorf("%s's statement is inconsistent: entry %v follows %v", account, e, last)
		}
		last = e
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
