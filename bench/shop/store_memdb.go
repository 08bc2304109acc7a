package shop

import (
	"encoding/binary"
	"iter"

	"github.com/hashicorp/go-memdb"
	"google.golang.org/protobuf/proto"
)

// memStore has one transaction for each call. Its indexers use no reflection, and it copies only
// the top level of a row that it changes.
type memStore struct {
	*feed
	db *memdb.MemDB
	tx *memdb.Txn
}

// must panics on an error that only a wrong schema can cause.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// An indexer returns the key of a row. Queries have one number.
type indexer[V any] func(V) []byte

func (f indexer[V]) FromObject(row any) (bool, []byte, error)   { return true, f(row.(V)), nil }
func (indexer[V]) FromArgs(args ...any) ([]byte, error)         { return indexKey("", args[0].(uint64)), nil }
func (f indexer[V]) PrefixFromArgs(args ...any) ([]byte, error) { return f.FromArgs(args...) }

func indexKey(prefix string, numbers ...uint64) []byte {
	const primaryKeySize = 16 // go-memdb appends that key
	b := append(make([]byte, 0, len(prefix)+8*len(numbers)+primaryKeySize), prefix...)
	for _, n := range numbers {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	return b
}

// addTable adds a table with the primary key id, and up to two indexes.
func addTable[V any](all *memdb.DBSchema, name string, keys ...indexer[V]) {
	t := &memdb.TableSchema{Name: name, Indexes: map[string]*memdb.IndexSchema{}}
	for i, key := range keys {
		index := []string{"id", "first", "second"}[i]
		t.Indexes[index] = &memdb.IndexSchema{Name: index, Unique: i == 0, Indexer: key}
	}
	all.Tables[name] = t
}

func newMemStore(f *feed) localStore {
	all := &memdb.DBSchema{Tables: map[string]*memdb.TableSchema{}}
	addTable(all, "terms", func(t *Terms) []byte { return indexKey("", t.GetId()) })
	addTable(all, "customers", func(c *Customer) []byte { return indexKey("", c.GetId()) },
		func(c *Customer) []byte { return indexKey("", c.GetRegion(), ^uint64(c.GetBalance())) },
		func(c *Customer) []byte { return indexKey(c.GetEmail()) })
	addTable(all, "items", func(i *Item) []byte { return indexKey("", i.GetId()) },
		func(i *Item) []byte { return indexKey(i.GetCategory(), uint64(i.GetStock())) },
		func(i *Item) []byte { return indexKey("", i.GetSupplier()) })
	addTable(all, "orders", func(o *Order) []byte { return indexKey("", o.GetCustomer(), o.GetNumber()) },
		func(o *Order) []byte { return indexKey("", o.GetCustomer(), ^uint64(o.GetPlaced())) },
		func(o *Order) []byte { return indexKey("", uint64(o.GetStatus()), uint64(o.GetPlaced())) })
	return &memStore{feed: f, db: must(memdb.NewMemDB(all))}
}

func (s *memStore) transact(call func(store)) {
	s.tx = s.db.Txn(true)
	call(s)
	s.tx.Commit()
}

func (s *memStore) capture() (_ iter.Seq[proto.Message], isFrozen bool) {
	tx := s.db.Txn(false)
	return func(yield func(proto.Message) bool) {
		for table := range s.db.DBSchema().Tables {
			rows := must(tx.Get(table, "id"))
			for row := rows.Next(); row != nil; row = rows.Next() {
				if !yield(row.(proto.Message)) {
					return
				}
			}
		}
	}, true
}

func (s *memStore) terms(id uint64) *Terms { return must(s.tx.First("terms", "id", id)).(*Terms) }

func (s *memStore) customer(id uint64) *Customer {
	c := must(s.tx.First("customers", "id", id)).(*Customer)
	return &Customer{Id: c.Id, Name: c.Name, Email: c.Email, Phone: c.Phone, Address: c.Address, Region: c.Region,
		Plan: c.Plan, Balance: c.Balance, Credit: c.Credit, Orders: c.Orders, Since: c.Since, Notes: c.Notes}
}

func (s *memStore) item(id uint64) *Item {
	i := must(s.tx.First("items", "id", id)).(*Item)
	return &Item{Id: i.Id, Name: i.Name, Category: i.Category, Supplier: i.Supplier, Price: i.Price, Stock: i.Stock,
		Sold: i.Sold, Description: i.Description}
}

func (s *memStore) newestOrders(customer uint64) iter.Seq[*Order] {
	return func(yield func(*Order) bool) {
		rows := must(s.tx.Get("orders", "first_prefix", customer))
		for row := rows.Next(); row != nil; row = rows.Next() {
			if !yield(row.(*Order)) {
				return
			}
		}
	}
}

func (s *memStore) insert(table string, row any) { must(row, s.tx.Insert(table, row)) }

func (s *memStore) putTerms(t *Terms)       { s.insert("terms", t) }
func (s *memStore) putCustomer(c *Customer) { s.insert("customers", c) }
func (s *memStore) putItem(i *Item)         { s.insert("items", i) }
func (s *memStore) putOrder(o *Order)       { s.insert("orders", o) }
