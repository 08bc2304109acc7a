package shop

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"google.golang.org/protobuf/proto"
)

// PostgresSchema stores each row as protobuf bytes, beside the columns that an index or placeInSQL
// needs.
const PostgresSchema = `
create table terms (id bigint primary key, permille bigint, body bytea);
create table customers (id bigint primary key, region bigint, plan bigint, balance bigint, orders bigint,
	email text collate "C", body bytea);
create table items (id bigint primary key, stock bigint, supplier bigint, price bigint, sold bigint,
	category text collate "C", body bytea);
create table orders (customer bigint, number bigint, placed bigint, total bigint, status int, body bytea,
	primary key (customer, number));
create table events (number bigint generated always as identity primary key, body bytea);
create index on orders (customer, placed desc);
create index on orders (status, placed);
create index on customers (region, balance desc);
create index on customers (email);
create index on items (category, stock);
create index on items (supplier);`

const newestOrdersSQL = "select body from orders where customer = $1 order by placed desc limit 5"

// placeInSQL is PostgreSQL's best case: the logic of place as one statement. It changes no protobuf
// bytes, and those of its order are a stand-in of the usual size.
const placeInSQL = `
with i as (update items set stock = stock - $3, sold = sold + $3 where id = $2 returning price, supplier),
c as (update customers c set orders = orders + 1, balance = balance + price * $3 * (1000
		+ (select permille from terms where id = c.region) + (select permille from terms where id = i.supplier)
		- (select permille from terms where id = c.plan)) / 1000
	from i where c.id = $1 returning new.orders, new.balance - old.balance as total),
o as (insert into orders select $1, orders, $4, total, 1, $5 from c),
e as (insert into events (body) select int8send($1) || int8send(orders) || int8send(total) from c)
select orders, total,
	(select sum(total)::bigint from (select total from orders where customer = $1 order by placed desc limit 5))
from c`

var standInOrder = sync.OnceValue(func() []byte {
	c := &Customer{Address: &Address{Street: text(1, 32), City: text(2, 16), Postcode: "12345", Country: "XX"}}
	return must(proto.Marshal(newOrder(c, &Item{Name: text(3, 32)}, NthRequest(0, 1), 0)))
})

// Postgres implements ShopServer, except for Watch, as a stateless server in front of PostgreSQL.
// pgx prepares each statement once for each connection.
type Postgres struct {
	UnimplementedShopServer
	Pool    *pgxpool.Pool
	InSQL   bool   // Place is one statement, after which Account returns stale rows
	OnWrite func() // is called by each writing handler
}

// Place implements ShopServer. One round trip reads and locks the rows, and another commits.
func (p Postgres) Place(ctx context.Context, r *PlaceRequest) (*Receipt, error) {
	p.OnWrite()
	if p.InSQL {
		receipt := new(Receipt)
		// SQL cannot encode protobuf, so the new order gets fixed bytes of the usual size.
		row := p.Pool.QueryRow(ctx, placeInSQL, r.Customer, r.Item, r.Quantity, r.At, standInOrder())
		return receipt, row.Scan(&receipt.Order, &receipt.Total, &receipt.Exposure)
	}

	conn, err := p.Pool.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Release()

	// place is the logic that the compared systems share. Read in advance every row that it will
	// ask s for: the customer, the item, the terms of the region, the plan and the supplier, and
	// the newest orders. It then only queues its writes in s.
	s := &postgresStore{customerRow: new(Customer), itemRow: new(Item), termRows: [3]*Terms{{}, {}, {}}}
	var reads pgx.Batch
	// The locks "for no key update" serialize the orders of one customer, and those of one item.
	reads.Queue("begin")
	reads.Queue(`select body, (select body from terms where id = c.region), (select body from terms where id = c.plan)
		from customers c where id = $1 for no key update`, r.Customer).QueryRow(func(row pgx.Row) error {
		return row.Scan(body{s.customerRow}, body{s.termRows[0]}, body{s.termRows[1]})
	})
	reads.Queue(`select body, (select body from terms where id = i.supplier)
		from items i where id = $1 for no key update`, r.Item).QueryRow(func(row pgx.Row) error {
		return row.Scan(body{s.itemRow}, body{s.termRows[2]})
	})
	reads.Queue(newestOrdersSQL, r.Customer).Query(func(rows pgx.Rows) (err error) {
		s.orderRows, err = pgx.CollectRows(rows, func(row pgx.CollectableRow) (*Order, error) {
			o := new(Order)
			return o, row.Scan(body{o})
		})
		return err
	})
	if err := conn.SendBatch(ctx, &reads).Close(); err != nil {
		return nil, err
	}

	receipt := place(s, r)
	s.writes.Queue("commit")
	return receipt, conn.SendBatch(ctx, &s.writes).Close()
}

// Account implements ShopServer with one statement, and so with one snapshot.
func (p Postgres) Account(ctx context.Context, r *AccountRequest) (*Statement, error) {
	statement := &Statement{Customer: new(Customer)}
	var orders [][]byte
	err := p.Pool.QueryRow(ctx, "select body, array("+newestOrdersSQL+") from customers where id = $1", r.Customer).
		Scan(body{statement.Customer}, &orders)
	for _, encoded := range orders {
		o := new(Order)
		err = errors.Join(err, proto.Unmarshal(encoded, o))
		statement.Orders = append(statement.Orders, o)
	}
	return statement, err
}

// Load implements ShopServer. An empty request must follow the others. It refreshes the statistics,
// without which a plan could scan a whole table.
func (p Postgres) Load(ctx context.Context, r *LoadRequest) (*Receipt, error) {
	if r.GetTo() == 0 {
		_, err := p.Pool.Exec(ctx, "vacuum analyze")
		return new(Receipt), err
	}
	p.OnWrite()
	s := new(postgresStore)
	// load, which the compared systems share, queues the inserts in s before the batch is sent.
	return load(s, r), p.Pool.SendBatch(ctx, &s.writes).Close()
}

// A body decodes a column into a message, without a copy of its bytes.
type body struct{ into proto.Message }

// ScanBytes implements pgtype.BytesScanner.
func (b body) ScanBytes(encoded []byte) error { return proto.Unmarshal(encoded, b.into) }

// postgresStore holds the rows that a call has read, if any, and queues its writes.
type postgresStore struct {
	customerRow *Customer
	itemRow     *Item
	termRows    [3]*Terms
	orderRows   []*Order
	writes      pgx.Batch
}

// customer, item and newestOrders ignore the ID, because Place has read its rows in advance.
func (s *postgresStore) customer(uint64) *Customer            { return s.customerRow }
func (s *postgresStore) item(uint64) *Item                    { return s.itemRow }
func (s *postgresStore) newestOrders(uint64) iter.Seq[*Order] { return slices.Values(s.orderRows) }

// terms returns one of the three rows that Place has read in advance.
func (s *postgresStore) terms(id uint64) *Terms {
	return s.termRows[slices.IndexFunc(s.termRows[:], func(t *Terms) bool { return t.GetId() == id })]
}

// queue adds a statement whose last argument is the encoded row.
func (s *postgresStore) queue(row proto.Message, sql string, columns ...any) {
	s.writes.Queue(sql, append(columns, must(proto.Marshal(row)))...)
}

func (s *postgresStore) putTerms(t *Terms) {
	s.queue(t, "insert into terms values ($1, $2, $3)", t.Id, t.Permille)
}

// putCustomer queues an update if c is the row that Place has read, and otherwise an insert.
func (s *postgresStore) putCustomer(c *Customer) {
	if c == s.customerRow {
		// Of the columns that change, only balance has an index. The others are read from body.
		s.queue(c, "update customers set balance = $2, body = $3 where id = $1", c.Id, c.Balance)
		return
	}
	s.queue(c, "insert into customers values ($1, $2, $3, $4, $5, $6, $7)",
		c.Id, c.Region, c.Plan, c.Balance, c.Orders, c.Email)
}

// putItem queues an update if i is the row that Place has read, and otherwise an insert.
func (s *postgresStore) putItem(i *Item) {
	if i == s.itemRow {
		// Of the columns that change, only stock has an index. The others are read from body.
		s.queue(i, "update items set stock = $2, body = $3 where id = $1", i.Id, i.Stock)
		return
	}
	// The 0 is the column sold.
	s.queue(i, "insert into items values ($1, $2, $3, $4, 0, $5, $6)", i.Id, i.Stock, i.Supplier, i.Price, i.Category)
}

func (s *postgresStore) putOrder(o *Order) {
	s.queue(o, "insert into orders values ($1, $2, $3, $4, $5, $6)", o.Customer, o.Number, o.Placed, o.Total, o.Status)
}

func (s *postgresStore) publish(e *Event) { s.queue(e, "insert into events (body) values ($1)") }
