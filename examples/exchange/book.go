package exchange

import (
	"context"
	"iter"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
)

// match trades a new order, the taker, with the orders in the book, the makers.
func match(ctx context.Context, taker *pb.Order) ([]*pb.Trade, error) {
	var made []*pb.Trade
	for _, maker := range makers(ctx, taker) {
		buy, sell := bySide(taker, maker)
		if taker.Remaining == 0 || buy.Price < sell.Price {
			break
		}
		if isExpired(ctx, maker) { // its timer can be late, for example after a failover
			removeFromBook(ctx, maker)
			continue
		}
		if len(made) == maxTrades {
			return nil, status.Errorf(codes.FailedPrecondition, "the order would make over %d trades", maxTrades)
		}
		made = append(made, trade(ctx, taker, maker))
	}
	return made, nil
}

// makers returns the other side of the taker's book in price-time priority.
func makers(ctx context.Context, taker *pb.Order) iter.Seq2[understudy.Path, *pb.Order] {
	if taker.Side == pb.Side_BUY {
		return lowestFirst.Scan(ctx, understudy.Key(taker.Symbol), understudy.Equal(pb.Side_SELL))
	}
	return highestFirst.Scan(ctx, understudy.Key(taker.Symbol), understudy.Equal(pb.Side_BUY))
}

// trade exchanges as many shares as possible at the maker's price, and publishes the result.
func trade(ctx context.Context, taker, maker *pb.Order) *pb.Trade {
	quantity := min(taker.Remaining, maker.Remaining)
	removeFromBook(ctx, maker)
	buy, sell := bySide(taker, maker)
	transfer(ctx, buy.Account, sell.Account, Cash, quantity*maker.Price)
	transfer(ctx, sell.Account, buy.Account, taker.Symbol, quantity)
	taker.Remaining -= quantity
	maker.Remaining -= quantity
	if maker.Remaining > 0 {
		addToBook(ctx, maker) // it keeps its ID, and thus its priority
	}
	t := &pb.Trade{
		Time:       timestamppb.New(understudy.Now(ctx)),
		Price:      maker.Price,
		Quantity:   quantity,
		MakerOrder: maker.Id,
		TakerOrder: taker.Id,
		TakerSide:  taker.Side,
	}
	trades.Append(ctx, understudy.Key(taker.Symbol), t)
	ledger.Put(ctx, understudy.Key(taker.Symbol, t.Number), t, understudy.TTL(ledgerTTL))
	return t
}

// addToBook stores an order, and reserves what it would cost.
func addToBook(ctx context.Context, o *pb.Order) {
	key := understudy.Key(o.Symbol, o.Id)
	Orders.Put(ctx, key, o)
	if o.ExpireTime != nil {
		expiry.Set(ctx, key, o.ExpireTime.AsTime())
	}
	reserve(ctx, o, o.Remaining)
	addToLevel(ctx, o, o.Remaining)
}

// removeFromBook undoes addToBook.
func removeFromBook(ctx context.Context, o *pb.Order) {
	key := understudy.Key(o.Symbol, o.Id)
	Orders.Delete(ctx, key)
	expiry.Cancel(ctx, key)
	reserve(ctx, o, -o.Remaining)
	addToLevel(ctx, o, -o.Remaining)
}

// addToLevel updates the sum of the orders at o's price. Every subscriber computes the depth for
// itself, so the sums are stored.
func addToLevel(ctx context.Context, o *pb.Order, quantity int64) {
	key := understudy.Key(o.Symbol, o.Side.String(), o.Price)
	level, _ := levels.Get(ctx, key)
	level.Price = o.Price
	level.Quantity += quantity
	if level.Quantity == 0 {
		levels.Delete(ctx, key)
		return
	}
	levels.Put(ctx, key, level)
}

// bySide sorts two orders of opposite sides.
func bySide(a, b *pb.Order) (buy, sell *pb.Order) {
	if a.Side == pb.Side_BUY {
		return a, b
	}
	return b, a
}

func isExpired(ctx context.Context, o *pb.Order) bool {
	return o.ExpireTime != nil && !understudy.Now(ctx).Before(o.ExpireTime.AsTime())
}
