package exchange

import (
	"context"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
)

func balance(ctx context.Context, account, asset string) *pb.Balance {
	b, _ := Balances.Get(ctx, understudy.Key(account, asset))
	return b
}

// credit adds to an available balance. A negative amount debits it.
func credit(ctx context.Context, account, asset string, amount int64) {
	b := balance(ctx, account, asset)
	b.Available += amount
	Balances.Put(ctx, understudy.Key(account, asset), b)
}

func transfer(ctx context.Context, from, to, asset string, amount int64) {
	credit(ctx, from, asset, -amount)
	credit(ctx, to, asset, amount)
}

// reserve sets aside the cost of some of an order's shares. A negative quantity frees it.
func reserve(ctx context.Context, o *pb.Order, quantity int64) {
	asset, amount := cost(o, quantity)
	b := balance(ctx, o.Account, asset)
	b.Available -= amount
	b.Reserved += amount
	Balances.Put(ctx, understudy.Key(o.Account, asset), b)
}

// cost returns the most that an order's account gives up if it trades the quantity.
func cost(o *pb.Order, quantity int64) (asset string, amount int64) {
	if o.Side == pb.Side_BUY {
		return Cash, quantity * o.Price
	}
	return o.Symbol, quantity
}
