package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/understudy-rpc/understudy/examples/exchange"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

const (
	symbol           = "ACME"
	deposit          = 1_000_000_000 // of each asset, for each trader
	tradeSubscribers = 100
	depthSubscribers = 10

	orderInterval  = 30 * time.Millisecond // for each trader
	orderTTL       = 300 * time.Millisecond
	callTimeout    = 10 * time.Second
	catchUpTimeout = 8 * time.Second
)

// load runs the traders and the subscribers.
type load struct {
	demo.Recorder
	client  pb.ExchangeClient
	traders int
	addrs   []string // of the replicas

	stopping        atomic.Bool // the traders
	stopSubscribers context.CancelFunc
	trading         sync.WaitGroup
	subscribing     sync.WaitGroup
	tradeFeeds      []*tradeFeed
	depthFeeds      []*depthFeed
	resumed         atomic.Int64 // see observations.Resumed

	mu       sync.Mutex // guards observed
	observed observations
}

// Start implements demo.Load.
func (l *load) Start() {
	l.observed.Orders = map[uint64]order{}
	ctx, cancel := context.WithCancel(context.Background())
	l.stopSubscribers = cancel
	l.startSubscribers(ctx)
	for i := range l.traders {
		l.startTrader(fmt.Sprint("trader", i))
	}
}

func (l *load) startTrader(account string) {
	l.observed.Accounts = append(l.observed.Accounts, account)
	l.trading.Go(func() { l.runTrader(account) })
}

// stopTraders waits for the traders' last calls, and sorts their trades. Others may then start.
func (l *load) stopTraders() {
	l.stopping.Store(true)
	l.trading.Wait()
	l.stopping.Store(false)
	l.observed.sortTrades()
}

// Stop implements demo.Load. It checks the feeds, which are too large for the parent process.
func (l *load) Stop() any {
	l.stopTraders()
	o := &l.observed
	lagErr := process.Poll(context.Background(), catchUpTimeout, l.checkCaughtUp)
	l.stopSubscribers()
	l.subscribing.Wait()

	for _, f := range l.tradeFeeds {
		verifyFeed(f.name, f.trades, o.Trades, &o.Verdict)
	}
	for _, f := range l.depthFeeds {
		verifyDepths(f.name, f.positions, &o.Verdict)
	}
	if lagErr != nil {
		o.Verdict.Lost++
		o.Verdict.Addf("%v", lagErr)
	}
	o.Feeds = len(l.tradeFeeds)
	o.Resumed = l.resumed.Load()
	return o
}

// call times and records a call.
func (l *load) call(f func(context.Context) error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	began := time.Now()
	l.Add(began, f(ctx))
}

// runTrader places orders. Unless they trade first, a third expire and a third are canceled.
func (l *load) runTrader(account string) {
	for _, asset := range []string{exchange.Cash, symbol} {
		l.call(func(ctx context.Context) error {
			_, err := l.client.Deposit(ctx, &pb.DepositRequest{Account: account, Asset: asset, Amount: deposit})
			return err
		})
	}
	for i := 0; !l.stopping.Load(); i++ {
		req := &pb.PlaceRequest{Account: account, Symbol: symbol, Side: pb.Side_BUY,
			Price: 95 + rand.Int64N(11), Quantity: 1 + rand.Int64N(20)}
		if rand.IntN(2) == 0 {
			req.Side = pb.Side_SELL
		}
		if i%3 == 1 {
			req.Ttl = durationpb.New(orderTTL)
		}
		placed := l.place(req)
		time.Sleep(orderInterval)
		if i%3 == 2 && placed.GetRemaining() > 0 {
			l.cancel(placed)
		}
	}
}

// place returns the order, or nil if the call has failed.
func (l *load) place(req *pb.PlaceRequest) *pb.Order {
	var placed *pb.PlaceResponse
	l.call(func(ctx context.Context) (err error) {
		placed, err = l.client.Place(ctx, req)
		return err
	})
	if placed == nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.observed.Placed++
	l.observed.Orders[placed.Order.Id] = order{Account: req.Account, IsBuy: req.Side == pb.Side_BUY,
		Price: req.Price, Quantity: req.Quantity, Expires: req.Ttl != nil}
	for _, t := range placed.Trades {
		l.observed.Trades = append(l.observed.Trades, newTrade(t))
	}
	return placed.Order
}

func (l *load) cancel(o *pb.Order) {
	var canceled *pb.Order
	l.call(func(ctx context.Context) (err error) {
		canceled, err = l.client.Cancel(ctx, &pb.CancelRequest{Account: o.Account, Symbol: symbol, Id: o.Id})
		if status.Code(err) == codes.NotFound {
			return nil // the checker confirms that the order was filled
		}
		return err
	})
	l.mu.Lock()
	defer l.mu.Unlock()
	record := l.observed.Orders[o.Id]
	record.Canceled = canceled.GetRemaining()
	record.IsClosed = true
	l.observed.Orders[o.Id] = record
}
