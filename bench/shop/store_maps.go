package shop

import (
	"cmp"
	"iter"
	"math"
	"slices"

	"github.com/tidwall/btree"
	"google.golang.org/protobuf/proto"
)

// mapStore changes its rows in place, and has a B-tree for each index.
type mapStore struct {
	*feed
	termRows  map[uint64]*Terms
	customers map[uint64]*Customer
	items     map[uint64]*Item
	orders    map[[2]uint64]*Order

	byNewest, byStatus, byBalance, bySupplier *btree.BTreeG[numericEntry]
	byEmail, byStock                          *btree.BTreeG[namedEntry]

	// These are the entries of the rows that the call has read, before it changes them.
	oldBalance numericEntry
	oldStock   namedEntry
}

type numericEntry [4]int64

type namedEntry struct {
	name  string
	n, id int64
}

func newNumericIndex() *btree.BTreeG[numericEntry] {
	less := func(a, b numericEntry) bool { return slices.Compare(a[:], b[:]) < 0 }
	return btree.NewBTreeGOptions(less, btree.Options{NoLocks: true})
}

func newNamedIndex() *btree.BTreeG[namedEntry] {
	less := func(a, b namedEntry) bool {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(a.n, b.n), cmp.Compare(a.id, b.id)) < 0
	}
	return btree.NewBTreeGOptions(less, btree.Options{NoLocks: true})
}

func newMapStore(f *feed) localStore {
	return &mapStore{
		feed: f, termRows: map[uint64]*Terms{}, customers: map[uint64]*Customer{}, items: map[uint64]*Item{},
		orders:   map[[2]uint64]*Order{},
		byNewest: newNumericIndex(), byStatus: newNumericIndex(), byBalance: newNumericIndex(),
		bySupplier: newNumericIndex(), byEmail: newNamedIndex(), byStock: newNamedIndex(),
	}
}

func (s *mapStore) transact(call func(store)) { call(s) }

func (s *mapStore) capture() (_ iter.Seq[proto.Message], isFrozen bool) {
	return func(yield func(proto.Message) bool) {
		_ = yieldAll(s.termRows, yield) && yieldAll(s.customers, yield) && yieldAll(s.items, yield) &&
			yieldAll(s.orders, yield)
	}, false
}

func yieldAll[K comparable, V proto.Message](rows map[K]V, yield func(proto.Message) bool) (more bool) {
	for _, row := range rows {
		if !yield(row) {
			return false
		}
	}
	return true
}

func balanceEntry(c *Customer) numericEntry {
	return numericEntry{int64(c.GetRegion()), -c.GetBalance(), int64(c.GetId())}
}

func stockEntry(i *Item) namedEntry {
	return namedEntry{i.GetCategory(), i.GetStock(), int64(i.GetId())}
}

func (s *mapStore) terms(id uint64) *Terms { return s.termRows[id] }

func (s *mapStore) customer(id uint64) *Customer {
	c := s.customers[id]
	s.oldBalance = balanceEntry(c)
	return c
}

func (s *mapStore) item(id uint64) *Item {
	i := s.items[id]
	s.oldStock = stockEntry(i)
	return i
}

func (s *mapStore) newestOrders(customer uint64) iter.Seq[*Order] {
	return func(yield func(*Order) bool) {
		s.byNewest.Ascend(numericEntry{int64(customer), math.MinInt64}, func(e numericEntry) bool {
			return e[0] == int64(customer) && yield(s.orders[[2]uint64{customer, uint64(e[2])}])
		})
	}
}

func (s *mapStore) putTerms(t *Terms) { s.termRows[t.GetId()] = t }

func (s *mapStore) putCustomer(c *Customer) {
	if s.customers[c.GetId()] == nil {
		s.customers[c.GetId()] = c
		s.byEmail.Set(namedEntry{name: c.GetEmail(), id: int64(c.GetId())})
	} else {
		s.byBalance.Delete(s.oldBalance)
	}
	s.byBalance.Set(balanceEntry(c))
}

func (s *mapStore) putItem(i *Item) {
	if s.items[i.GetId()] == nil {
		s.items[i.GetId()] = i
		s.bySupplier.Set(numericEntry{int64(i.GetSupplier()), int64(i.GetId())})
	} else {
		s.byStock.Delete(s.oldStock)
	}
	s.byStock.Set(stockEntry(i))
}

func (s *mapStore) putOrder(o *Order) {
	customer := int64(o.GetCustomer())
	number := int64(o.GetNumber())
	s.orders[[2]uint64{o.GetCustomer(), o.GetNumber()}] = o
	s.byNewest.Set(numericEntry{customer, -o.GetPlaced(), number})
	s.byStatus.Set(numericEntry{int64(o.GetStatus()), o.GetPlaced(), customer, number})
}
