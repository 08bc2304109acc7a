package exchange

import (
	"context"
	"fmt"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	symbol = "ACME"
	cash   = 100_000 // that ada starts with
	shares = 2000    // that bob starts with
)

var release = understudytest.Release{Version: "1", Tables: Tables,
	Options: []replica.Option{replica.WithOrdinaryHandlers()},
	Register: func(r grpc.ServiceRegistrar) {
		pb.RegisterExchangeServer(r, Service{})
	}}

// market is a client for which ada buys and bob sells.
type market struct {
	pb.ExchangeClient
	t   *testing.T
	ctx context.Context
}

// newMarket returns a market on one replica.
func newMarket(t *testing.T) market {
	return fund(t.Context(), t, release.StartUnit(t).Dial("client"))
}

func fund(ctx context.Context, t *testing.T, conn grpc.ClientConnInterface) market {
	m := market{pb.NewExchangeClient(conn), t, ctx}
	_, err := m.Deposit(ctx, &pb.DepositRequest{Account: "ada", Asset: Cash, Amount: cash})
	m.wantCode(err, codes.OK)
	_, err = m.Deposit(ctx, &pb.DepositRequest{Account: "bob", Asset: symbol, Amount: shares})
	m.wantCode(err, codes.OK)
	return m
}

func buy(quantity, price int64) *pb.PlaceRequest {
	return &pb.PlaceRequest{Account: "ada", Symbol: symbol, Side: pb.Side_BUY, Price: price, Quantity: quantity}
}

func sell(quantity, price int64) *pb.PlaceRequest {
	return &pb.PlaceRequest{Account: "bob", Symbol: symbol, Side: pb.Side_SELL, Price: price, Quantity: quantity}
}

// place places the orders, and returns their trades.
func (m market) place(orders ...*pb.PlaceRequest) (made []*pb.Trade) {
	m.t.Helper()
	for _, req := range orders {
		placed, err := m.Place(m.ctx, req)
		m.wantCode(err, codes.OK)
		made = append(made, placed.GetTrades()...)
	}
	return made
}

func (m market) wantCode(err error, want codes.Code) {
	m.t.Helper()
	if status.Code(err) != want {
		m.t.Fatalf("got %v, want %v", err, want)
	}
}

func (m market) wantBalance(account, asset string, available, reserved int64) {
	m.t.Helper()
	b, err := m.GetBalance(m.ctx, &pb.GetBalanceRequest{Account: account, Asset: asset})
	if err != nil || b.Available != available || b.Reserved != reserved {
		m.t.Errorf("%s has {%v} of %s, error %v; want %d and %d", account, b, asset, err, available, reserved)
	}
}

// wantDepth takes the bids and the asks as in "5@99 1@98 | 3@101".
func (m market) wantDepth(want string) {
	m.t.Helper()
	depth, err := m.GetDepth(m.ctx, &pb.DepthRequest{Symbol: symbol})
	m.wantCode(err, codes.OK)
	if got := formatDepth(depth); got != want {
		m.t.Errorf("the depth is %q, want %q", got, want)
	}
}

func formatDepth(d *pb.Depth) string {
	format := func(side []*pb.Level) (text string) {
		for _, level := range side {
			text += fmt.Sprintf(" %d@%d", level.Quantity, level.Price)
		}
		return text
	}
	return strings.TrimSpace(format(d.Bids) + " |" + format(d.Asks))
}

func (m market) wantTrades(made []*pb.Trade, want string) {
	m.t.Helper()
	var got []string
	for _, t := range made {
		got = append(got, fmt.Sprintf("%d: %d@%d with order %d", t.Number, t.Quantity, t.Price, t.MakerOrder))
	}
	if strings.Join(got, ", ") != want {
		m.t.Errorf("got the trades %q, want %q", got, want)
	}
}

func TestBuyerGetsTheLowestPriceAndThenTheOldestOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMarket(t)
		m.place(sell(5, 101), sell(5, 100), sell(5, 100), sell(5, 103))
		m.wantTrades(m.place(buy(2, 100)), "1: 2@100 with order 2")
		m.wantTrades(m.place(buy(20, 102)), "2: 3@100 with order 2, 3: 5@100 with order 3, 4: 5@101 with order 1")
		m.wantDepth("7@102 | 5@103")
		m.wantBalance("ada", Cash, cash-1505-7*102, 7*102)
		m.wantBalance("ada", symbol, 15, 0)
		m.wantBalance("bob", Cash, 1505, 0)
		m.wantBalance("bob", symbol, shares-20, 5)
	})
}

func TestSellerGetsTheHighestPriceAndThenTheOldestOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMarket(t)
		m.place(buy(5, 99), buy(5, 100), buy(5, 100), buy(5, 9))
		m.wantDepth("10@100 5@99 5@9 |")
		m.wantTrades(m.place(sell(12, 1)), "1: 5@100 with order 2, 2: 5@100 with order 3, 3: 2@99 with order 1")
		m.wantBalance("ada", Cash, cash-1540, 3*99+5*9)
	})
}

func TestTradingWithOneselfChangesNoBalance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMarket(t)
		m.place(sell(10, 100), buy(10, 100))
		own := sell(10, 50)
		own.Account = "ada"
		m.wantTrades(m.place(buy(10, 60), own), "2: 10@60 with order 3")
		m.wantBalance("ada", Cash, cash-1000, 0)
		m.wantBalance("ada", symbol, 10, 0)
	})
}

func TestOnlyItsOwnerCancelsAnOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMarket(t)
		m.place(buy(10, 100), sell(4, 100))
		_, err := m.Cancel(m.ctx, &pb.CancelRequest{Account: "bob", Symbol: symbol, Id: 1})
		m.wantCode(err, codes.NotFound)
		req := &pb.CancelRequest{Account: "ada", Symbol: symbol, Id: 1}
		if order, err := m.Cancel(m.ctx, req); order.GetRemaining() != 6 {
			t.Errorf("Cancel() = %v, %v; want 6 remaining", order, err)
		}
		_, err = m.Cancel(m.ctx, req)
		m.wantCode(err, codes.NotFound)
		m.wantDepth("|")
		m.wantBalance("ada", Cash, cash-400, 0)
	})
}

func TestExpiredOrderDoesNotTradeEvenIfItsTimerIsLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := release.StartUnit(t)
		m := fund(t.Context(), t, u.Dial("client"))
		order := sell(5, 100)
		order.Ttl = durationpb.New(time.Minute)
		m.place(order, order, buy(1, 100))
		expiry.Cancel(u.Context(), understudy.Key(symbol, 2))
		m.wantCode(u.Advance(time.Minute), codes.OK)
		m.wantDepth("| 5@100")
		m.wantTrades(m.place(buy(1, 100)), "")
		m.wantDepth("1@100 |")
		m.wantBalance("bob", symbol, shares-1, 0)
	})
}

func TestOrderWithTooManyTradesIsRolledBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMarket(t)
		for range maxTrades + 1 {
			m.place(sell(1, 1))
		}
		_, err := m.Place(m.ctx, buy(maxTrades+1, 1))
		m.wantCode(err, codes.FailedPrecondition)
		m.wantBalance("ada", Cash, cash, 0)
		m.place(buy(maxTrades, 1))
		m.wantDepth("| 1@1")
	})
}

func TestLedgerKeepsTradesThatHaveLeftTheTopic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := release.StartUnit(t)
		m := fund(t.Context(), t, u.Dial("client"))
		made := m.place(sell(5, 100), buy(5, 100))[0]
		for range keepTrades {
			trades.Append(u.Context(), symbol, new(pb.Trade))
		}

		key := understudy.Key(symbol, made.Number)
		m.wantCode(u.Skip(ledgerTTL-time.Minute), codes.OK)
		if kept, _ := ledger.Get(u.Context(), key); !proto.Equal(kept, made) {
			t.Errorf("the ledger has {%v}, want {%v}", kept, made)
		}
		m.wantCode(u.Advance(time.Minute), codes.OK)
		if _, ok := ledger.Get(u.Context(), key); ok {
			t.Error("the trade has not expired")
		}
	})
}

func TestInvalidOrdersAreRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMarket(t)
		for name, spoil := range map[string]func(*pb.PlaceRequest){
			"no account":        func(r *pb.PlaceRequest) { r.Account = "" },
			"a long symbol":     func(r *pb.PlaceRequest) { r.Symbol = strings.Repeat("x", maxNameBytes+1) },
			"cash":              func(r *pb.PlaceRequest) { r.Symbol = Cash },
			"an unknown side":   func(r *pb.PlaceRequest) { r.Side = 3 },
			"a negative price":  func(r *pb.PlaceRequest) { r.Price = -1 },
			"no quantity":       func(r *pb.PlaceRequest) { r.Quantity = 0 },
			"a value of 2^64":   func(r *pb.PlaceRequest) { r.Price = 1 << 62 },
			"a TTL of zero":     func(r *pb.PlaceRequest) { r.Ttl = durationpb.New(0) },
			"a TTL of 2^63 - 1": func(r *pb.PlaceRequest) { r.Ttl = &durationpb.Duration{Seconds: math.MaxInt64} },
		} {
			req := buy(4, 100)
			spoil(req)
			if _, err := m.Place(m.ctx, req); status.Code(err) != codes.InvalidArgument {
				t.Errorf("%s: got %v, want InvalidArgument", name, err)
			}
		}
	})
}

func TestReservedAssetsCannotBeSpentTwice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMarket(t)
		m.place(buy(cash, 1), sell(shares, 2))
		_, err := m.Place(m.ctx, buy(1, 1))
		m.wantCode(err, codes.FailedPrecondition)
		_, err = m.Place(m.ctx, sell(1, 2))
		m.wantCode(err, codes.FailedPrecondition)
	})
}

func TestSupplyCannotOverflow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMarket(t)
		deposit := func(amount int64) error {
			_, err := m.Deposit(m.ctx, &pb.DepositRequest{Account: "bob", Asset: Cash, Amount: amount})
			return err
		}
		m.wantCode(deposit(-1), codes.InvalidArgument)
		m.wantCode(deposit(math.MaxInt64), codes.FailedPrecondition)
		m.wantCode(deposit(maxAmount-cash), codes.OK)
		m.wantCode(deposit(1), codes.FailedPrecondition)
	})
}

// The first failover happens while the depth is an empty message.
func TestFeedsContinueThroughFailovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := release.Start(t, 3)
		m := fund(t.Context(), t, c.Dial("client"))
		tradeFeed, err := m.WatchTrades(m.ctx, &pb.WatchTradesRequest{Symbol: symbol})
		m.wantCode(err, codes.OK)
		depthFeed, err := m.WatchDepth(m.ctx, &pb.DepthRequest{Symbol: symbol})
		m.wantCode(err, codes.OK)
		depth, err := depthFeed.Recv()
		m.wantCode(err, codes.OK)

		for i := range 3 {
			primary := c.Primary()
			c.Kill(primary)
			for _, want := range m.place(sell(1, 100), sell(1, 101), buy(2, 101), buy(1, 90)) {
				if got, err := tradeFeed.Recv(); !proto.Equal(got, want) {
					t.Fatalf("received %v, %v; want %v", got, err, want)
				}
			}
			for formatDepth(depth) != fmt.Sprintf("%d@90 |", i+1) {
				depth, err = depthFeed.Recv()
				m.wantCode(err, codes.OK)
			}
			c.Start(primary)
			c.AwaitInSync(3)
		}

		future, err := m.WatchTrades(m.ctx, &pb.WatchTradesRequest{Symbol: symbol, After: depth.LastTrade + 1})
		m.wantCode(err, codes.OK)
		_, err = future.Recv()
		m.wantCode(err, codes.OutOfRange)
	})
}
