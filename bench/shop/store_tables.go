package shop

import (
	"context"
	"iter"

	"github.com/understudy-rpc/understudy"
)

var (
	termsTable    = understudy.NewTable[*Terms]("terms")
	customerTable = understudy.NewTable[*Customer]("customers")
	itemTable     = understudy.NewTable[*Item]("items")
	orderTable    = understudy.NewTable[*Order]("orders")
	eventTopic    = understudy.NewTopic[*Event]("events", "number", keptEvents)
	newestFirst   = understudy.NewIndex(orderTable, 1, "-placed")
)

// Declarations are the state of a [Service].
var Declarations = []understudy.Declaration{
	termsTable, customerTable, itemTable, orderTable, eventTopic, newestFirst,
	understudy.NewIndex(orderTable, 0, "status", "placed"),
	understudy.NewIndex(customerTable, 0, "region", "-balance"),
	understudy.NewIndex(customerTable, 0, "email"),
	understudy.NewIndex(itemTable, 0, "category", "stock"),
	understudy.NewIndex(itemTable, 0, "supplier"),
}

const topicKey = "all"

// Service implements ShopServer with Understudy.
type Service struct {
	UnimplementedShopServer
	OnWrite func() // is called by each writing handler
}

// Place implements ShopServer.
func (s Service) Place(ctx context.Context, r *PlaceRequest) (*Receipt, error) {
	s.OnWrite()
	return place(tableStore{ctx}, r), nil
}

// Account implements ShopServer. It returns a customer and the newest scannedOrders of its orders.
func (Service) Account(ctx context.Context, r *AccountRequest) (*Statement, error) {
	s := tableStore{ctx}
	statement := &Statement{Customer: s.customer(r.GetCustomer())}
	for o := range s.newestOrders(r.GetCustomer()) {
		statement.Orders = append(statement.Orders, o)
		if len(statement.Orders) == scannedOrders {
			break
		}
	}
	return statement, nil
}

// Load implements ShopServer.
func (s Service) Load(ctx context.Context, r *LoadRequest) (*Receipt, error) {
	s.OnWrite()
	return load(tableStore{ctx}, r), nil
}

// Watch implements ShopServer.
func (Service) Watch(_ *WatchRequest, stream Shop_WatchServer) error {
	return eventTopic.Follow(stream, topicKey, 0)
}

type tableStore struct{ ctx context.Context }

func (s tableStore) terms(id uint64) *Terms {
	row, _ := termsTable.Get(s.ctx, understudy.Key(id))
	return row
}

func (s tableStore) customer(id uint64) *Customer {
	row, _ := customerTable.Get(s.ctx, understudy.Key(id))
	return row
}

func (s tableStore) item(id uint64) *Item {
	row, _ := itemTable.Get(s.ctx, understudy.Key(id))
	return row
}

func (s tableStore) newestOrders(customer uint64) iter.Seq[*Order] {
	return func(yield func(*Order) bool) {
		for _, o := range newestFirst.Scan(s.ctx, understudy.Key(customer)) {
			if !yield(o) {
				return
			}
		}
	}
}

func (s tableStore) putTerms(t *Terms)       { termsTable.Put(s.ctx, understudy.Key(t.GetId()), t) }
func (s tableStore) putCustomer(c *Customer) { customerTable.Put(s.ctx, understudy.Key(c.GetId()), c) }
func (s tableStore) putItem(i *Item)         { itemTable.Put(s.ctx, understudy.Key(i.GetId()), i) }
func (s tableStore) publish(e *Event)        { eventTopic.Append(s.ctx, topicKey, e) }

func (s tableStore) putOrder(o *Order) {
	orderTable.Put(s.ctx, understudy.Key(o.GetCustomer(), o.GetNumber()), o)
}
