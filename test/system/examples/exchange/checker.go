package main

import (
	"cmp"
	"maps"
	"slices"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/exchange"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// trade is a comparable copy of a pb.Trade.
type trade struct {
	Number, Maker, Taker      uint64
	UnixNano, Price, Quantity int64
	TakerSide                 pb.Side
}

func newTrade(t *pb.Trade) trade {
	return trade{t.Number, t.MakerOrder, t.TakerOrder, t.Time.AsTime().UnixNano(), t.Price, t.Quantity, t.TakerSide}
}

// An order is what its trader knows.
type order struct {
	Account         string
	IsBuy, Expires  bool
	Price, Quantity int64
	IsClosed        bool  // Cancel has succeeded, or has not found the order
	Canceled        int64 // the quantity that Cancel has returned
}

// observations holds the replies to the traders, and the result of checking the feeds against them.
type observations struct {
	Accounts []string
	Placed   int              // the number of replies to Place
	Orders   map[uint64]order // by ID
	Trades   []trade

	Feeds   int
	Resumed int64 // how often a Python subscriber has reopened its stream after a trade
	Verdict demo.Verdict
}

func (o *observations) sortTrades() {
	slices.SortFunc(o.Trades, func(a, b trade) int { return cmp.Compare(a.Number, b.Number) })
}

type balance struct{ Available, Reserved int64 }

// replicaState holds a replica's rows.
type replicaState struct {
	Balances map[understudy.Path]balance // by account/asset
	Book     map[uint64]int64            // the remaining quantity of each order
}

// verifyFeed checks that a feed has the trades of the replies, in the order of their numbers.
func verifyFeed(name string, feed, replies []trade, v *demo.Verdict) {
	var last uint64
	for _, t := range feed {
		switch {
		case t.Number <= last:
			v.Duplicated++
			v.Addf("%s received trade %d after trade %d", name, t.Number, last)
		case t.Number > last+1:
			v.Lost += int(t.Number - last - 1)
			v.Addf("%s received trade %d after trade %d", name, t.Number, last)
		case t.Number > uint64(len(replies)) || t != replies[t.Number-1]:
			v.Duplicated++
			v.Addf("%s received %+v, which no reply has", name, t)
		}
		last = max(last, t.Number)
	}
	if missing := len(replies) - int(last); missing > 0 {
		v.Lost += missing
		v.Addf("%s did not receive the last %d trades", name, missing)
	}
}

// verifyDepths checks that a subscriber has never seen an older depth after a newer one.
func verifyDepths(name string, positions []uint64, v *demo.Verdict) {
	if !slices.IsSorted(positions) {
		v.Duplicated++
		v.Addf("%s went back to an earlier trade", name)
	}
}

// verify audits the replies, and each replica's rows against them.
func verify(o observations, states map[string]replicaState) demo.Verdict {
	v := o.Verdict
	if len(o.Trades) == 0 {
		v.Lost++ // a run that shows nothing must not pass
		v.Addf("there was no trade")
	}
	for id := range uint64(o.Placed) {
		if _, ok := o.Orders[id+1]; !ok {
			v.Duplicated++
			v.Addf("no trader received the order ID %d", id+1)
		}
	}
	verifyFeed("the traders", o.Trades, o.Trades, &v)
	holdings, open := settle(o, &v)
	for _, name := range slices.Sorted(maps.Keys(states)) {
		verifyBook(name, o, open, states[name], &v)
		verifyBalances(name, o, holdings, states[name], &v)
	}
	return v
}

// settle applies the deposits and the trades. It returns the holding of each account/asset, and the
// quantity of each order that was neither traded nor canceled.
func settle(o observations, v *demo.Verdict) (holdings map[understudy.Path]int64, open map[uint64]int64) {
	holdings = map[understudy.Path]int64{}
	for _, account := range o.Accounts {
		holdings[understudy.Key(account, exchange.Cash)] = deposit
		holdings[understudy.Key(account, symbol)] = deposit
	}
	open = map[uint64]int64{}
	for id, order := range o.Orders {
		open[id] = order.Quantity - order.Canceled
	}
	for _, t := range o.Trades {
		buy := o.Orders[t.Taker]
		sell := o.Orders[t.Maker]
		if !buy.IsBuy {
			buy, sell = sell, buy
		}
		if t.Price != o.Orders[t.Maker].Price || sell.IsBuy || t.Price > buy.Price || t.Price < sell.Price {
			v.Duplicated++
			v.Addf("%+v does not fit its orders", t)
		}
		holdings[understudy.Key(buy.Account, exchange.Cash)] -= t.Price * t.Quantity
		holdings[understudy.Key(sell.Account, exchange.Cash)] += t.Price * t.Quantity
		holdings[understudy.Key(buy.Account, symbol)] += t.Quantity
		holdings[understudy.Key(sell.Account, symbol)] -= t.Quantity
		open[t.Maker] -= t.Quantity
		open[t.Taker] -= t.Quantity
	}
	return holdings, open
}

// verifyBook checks that a replica has the open quantity of each order that has not expired.
func verifyBook(name string, o observations, open map[uint64]int64, s replicaState, v *demo.Verdict) {
	for id, want := range open {
		got := s.Book[id]
		switch {
		case o.Orders[id].IsClosed && want != 0:
			v.Duplicated++
			v.Addf("the trades and the cancellation of order %d leave %d shares", id, want)
		case got == 0 && want > 0 && o.Orders[id].Expires:
		case got != want:
			countDifference(got, want, v)
			v.Addf("%s has %d shares of order %d, want %d", name, got, id, want)
		}
	}
	for id := range s.Book {
		if _, ok := o.Orders[id]; !ok {
			v.Duplicated++
			v.Addf("%s has order %d, which no reply has", name, id)
		}
	}
}

// verifyBalances checks that a replica has exactly the given holdings, so that it has conserved
// both assets, and that it has reserved the cost of its book.
func verifyBalances(name string, o observations, holdings map[understudy.Path]int64, s replicaState, v *demo.Verdict) {
	reserved := map[understudy.Path]int64{}
	for id, remaining := range s.Book {
		if order := o.Orders[id]; order.IsBuy {
			reserved[understudy.Key(order.Account, exchange.Cash)] += remaining * order.Price
		} else {
			reserved[understudy.Key(order.Account, symbol)] += remaining
		}
	}
	for key, holding := range holdings {
		want := balance{holding - reserved[key], reserved[key]}
		if got := s.Balances[key]; got != want {
			countDifference(got.Available+got.Reserved, holding, v)
			v.Addf("%s has the balance %+v for %s, want %+v", name, got, key, want)
		}
	}
	if len(s.Balances) > len(holdings) {
		v.Duplicated++
		v.Addf("%s has %d balances, want %d", name, len(s.Balances), len(holdings))
	}
}

// countDifference counts a surplus as duplicated, and any other difference as lost.
func countDifference(got, want int64, v *demo.Verdict) {
	if got > want {
		v.Duplicated++
	} else {
		v.Lost++
	}
}
