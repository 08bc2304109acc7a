// Package exchange is a stock exchange with limit orders, balances and live market data.
// cmd/exchange runs a replica of it.
package exchange

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
)

// Cash is the asset in which shares are paid for. Its unit is a cent.
const Cash = "USD"

const (
	// maxAmount limits the supply of each asset. Trades only move assets, so no balance and no sum
	// of orders can overflow, not even as a number in JavaScript.
	maxAmount    = 1<<53 - 1
	maxNameBytes = 32
	maxTTL       = 365 * 24 * time.Hour
	maxTrades    = 1000 // of one Place call, which limits its time and the size of its response
	keepTrades   = 10_000
	ledgerTTL    = 24 * time.Hour // must outlast any outage of the archive or the mirror
	depthLevels  = 10
)

// The methods have no keys, because an order trades with accounts that its request cannot name.
// Each call therefore runs alone, and may use every row.
var (
	Balances = understudy.NewTable[*pb.Balance]("balances")          // account/asset
	supply   = understudy.NewTable[*wrapperspb.Int64Value]("supply") // asset
	Orders   = understudy.NewTable[*pb.Order]("orders")              // symbol/id
	levels   = understudy.NewTable[*pb.Level]("levels")              // symbol/side/price
	trades   = understudy.NewTopic[*pb.Trade]("trades", "number", keepTrades)
	expiry   = understudy.NewTimer("expiry") // symbol/id

	// The topic keeps only the newest trades, so a mirror would miss those that come and go while
	// the archive is down. The ledger keeps each for long enough.
	ledger = understudy.NewTable[*pb.Trade]("ledger") // symbol/number

	// The numbers of a topic jump ahead after a restore. A counter would repeat its IDs, and a
	// trader would cancel the wrong order.
	lastID = understudy.NewTopic[*wrapperspb.UInt64Value]("last-id", "value", 1) // symbol

	// An index sorts equal prices by the row's key, so the oldest order comes first.
	highestFirst = understudy.NewIndex(Orders, 1, "side", "-price")
	lowestFirst  = understudy.NewIndex(Orders, 1, "side", "price")

	// Tables lists the service's state.
	Tables = []understudy.Declaration{
		Balances, supply, lastID, Orders, levels, trades, ledger, expiry.Handle(expire), highestFirst, lowestFirst,
	}
)

// Service implements the exchange. All of its state is in the tables.
type Service struct{ pb.UnimplementedExchangeServer }

func (Service) Deposit(ctx context.Context, req *pb.DepositRequest) (*pb.Balance, error) {
	if err := checkNames(req.Account, req.Asset); err != nil {
		return nil, err
	}
	if req.Amount <= 0 {
		return nil, status.Error(codes.InvalidArgument, "the amount must be positive")
	}
	total, _ := supply.Get(ctx, understudy.Key(req.Asset))
	if req.Amount > maxAmount-total.Value {
		return nil, status.Errorf(codes.FailedPrecondition, "the supply of %s would be too large", req.Asset)
	}
	total.Value += req.Amount
	supply.Put(ctx, understudy.Key(req.Asset), total)
	credit(ctx, req.Account, req.Asset, req.Amount)
	return balance(ctx, req.Account, req.Asset), nil
}

func (Service) Withdraw(ctx context.Context, req *pb.DepositRequest) (*pb.Balance, error) {
	if err := checkNames(req.Account, req.Asset); err != nil {
		return nil, err
	}
	if req.Amount <= 0 {
		return nil, status.Error(codes.InvalidArgument, "the amount must be positive")
	}
	if available := balance(ctx, req.Account, req.Asset).Available; available < req.Amount {
		return nil, status.Errorf(codes.FailedPrecondition, "only %d of %s is available", available, req.Asset)
	}

	total, _ := supply.Get(ctx, understudy.Key(req.Asset))
	total.Value -= req.Amount
	supply.Put(ctx, understudy.Key(req.Asset), total)
	credit(ctx, req.Account, req.Asset, -req.Amount)
	return balance(ctx, req.Account, req.Asset), nil
}

func (Service) GetBalance(ctx context.Context, req *pb.GetBalanceRequest) (*pb.Balance, error) {
	if err := checkNames(req.Account, req.Asset); err != nil {
		return nil, err
	}
	return balance(ctx, req.Account, req.Asset), nil
}

func (Service) Place(ctx context.Context, req *pb.PlaceRequest) (*pb.PlaceResponse, error) {
	if err := checkOrder(req); err != nil {
		return nil, err
	}
	order := newOrder(ctx, req)
	asset, amount := cost(order, order.Remaining)
	if balance(ctx, order.Account, asset).Available < amount {
		return nil, status.Errorf(codes.FailedPrecondition, "the order needs %d of %s", amount, asset)
	}
	made, err := match(ctx, order)
	if err != nil {
		return nil, err // the error rolls back the trades, and no subscriber sees them
	}
	if order.Remaining > 0 {
		addToBook(ctx, order)
	}
	return &pb.PlaceResponse{Order: order, Trades: made}, nil
}

func (Service) Cancel(ctx context.Context, req *pb.CancelRequest) (*pb.Order, error) {
	if err := checkNames(req.Account, req.Symbol); err != nil {
		return nil, err
	}
	order, ok := Orders.Get(ctx, understudy.Key(req.Symbol, req.Id))
	if !ok || order.Account != req.Account {
		return nil, status.Error(codes.NotFound, "the account has no such order in the book")
	}
	removeFromBook(ctx, order)
	return order, nil
}

// expire handles the end of an order's TTL.
func expire(ctx context.Context, key understudy.Path) error {
	order, _ := Orders.Get(ctx, key)
	removeFromBook(ctx, order)
	return nil
}

// newOrder gives a request the next ID of its market.
func newOrder(ctx context.Context, req *pb.PlaceRequest) *pb.Order {
	id := new(wrapperspb.UInt64Value)
	lastID.Append(ctx, understudy.Key(req.Symbol), id) // sets id.Value
	order := &pb.Order{
		Symbol:    req.Symbol,
		Id:        id.Value,
		Account:   req.Account,
		Side:      req.Side,
		Price:     req.Price,
		Remaining: req.Quantity,
	}
	if req.Ttl != nil {
		order.ExpireTime = timestamppb.New(understudy.Now(ctx).Add(req.Ttl.AsDuration()))
	}
	return order
}

func checkOrder(req *pb.PlaceRequest) error {
	switch ttl := req.Ttl.AsDuration(); {
	case req.Symbol == Cash:
		return status.Error(codes.InvalidArgument, "cash has no market")
	case req.Side != pb.Side_BUY && req.Side != pb.Side_SELL:
		return status.Error(codes.InvalidArgument, "the side must be BUY or SELL")
	case req.Price <= 0 || req.Quantity <= 0:
		return status.Error(codes.InvalidArgument, "the price and the quantity must be positive")
	case req.Price > maxAmount/req.Quantity:
		return status.Error(codes.InvalidArgument, "the order's value is too large")
	case req.Ttl != nil && (ttl <= 0 || ttl > maxTTL):
		return status.Error(codes.InvalidArgument, "the TTL must be positive, and at most 365 days")
	}
	return checkNames(req.Account, req.Symbol)
}

func checkNames(names ...string) error {
	for _, name := range names {
		if name == "" || len(name) > maxNameBytes {
			return status.Errorf(codes.InvalidArgument, "a name must have 1 to %d bytes", maxNameBytes)
		}
	}
	return nil
}
