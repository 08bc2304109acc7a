package shop

import (
	"fmt"
	"iter"
	"strings"
)

// A store holds the rows for one call.
type store interface {
	terms(id uint64) *Terms
	// The caller may change a customer or an item, and must then put it.
	customer(id uint64) *Customer
	item(id uint64) *Item
	newestOrders(customer uint64) iter.Seq[*Order]

	putTerms(*Terms)
	putCustomer(*Customer)
	putItem(*Item)
	putOrder(*Order)
	publish(*Event)
}

const (
	// RowsPerCustomer counts a customer's initial rows: its own, an item and eight orders.
	RowsPerCustomer = 10
	// MeanRowSize is the encoded size of a row in bytes, on average.
	MeanRowSize = 380

	termsRows     = 1000 // the first customers bring one each
	keptEvents    = 10_000
	scannedOrders = 5
	firstTime     = 1_800_000_000_000_000

	// MinRows is the smallest initial state that has all terms.
	MinRows = termsRows * RowsPerCustomer
)

// The values of Order.Status.
const (
	statusOpen = iota + 1
	statusShipped
)

func place(s store, r *PlaceRequest) *Receipt {
	c := s.customer(r.GetCustomer())
	item := s.item(r.GetItem())
	tax := s.terms(c.GetRegion()).GetPermille()
	discount := s.terms(c.GetPlan()).GetPermille()
	fee := s.terms(item.GetSupplier()).GetPermille()

	var exposure int64
	scanned := 0
	for o := range s.newestOrders(c.GetId()) {
		exposure += o.GetTotal()
		scanned++
		if scanned == scannedOrders {
			break
		}
	}

	quantity := int64(r.GetQuantity())
	total := item.GetPrice() * quantity * (1000 + tax + fee - discount) / 1000
	c.Orders++
	c.Balance += total
	item.Stock -= quantity
	item.Sold += quantity

	s.putOrder(newOrder(c, item, r, total))
	s.putCustomer(c)
	s.putItem(item)
	s.publish(&Event{Customer: c.GetId(), Order: c.GetOrders(), Total: total})
	return &Receipt{Order: c.GetOrders(), Total: total, Exposure: exposure}
}

func newOrder(c *Customer, item *Item, r *PlaceRequest, total int64) *Order {
	amount := item.GetPrice() * int64(r.GetQuantity())
	return &Order{
		Customer: c.GetId(), Number: c.GetOrders(), Status: statusOpen, Placed: r.GetAt(), Total: total,
		ShipTo: c.GetAddress(), Note: r.GetNote(),
		Lines: []*Line{
			{Item: item.GetId(), Name: item.GetName(), Quantity: r.GetQuantity(), Amount: amount},
			{Name: "shipping and handling", Quantity: 1, Amount: 495},
		},
	}
}

// mix scatters consecutive numbers.
func mix(n uint64) uint64 {
	n = (n ^ n>>30 + 1) * 0xbf58476d1ce4e5b9
	n = (n ^ n>>27) * 0x94d049bb133111eb
	return n ^ n>>31
}

// text returns length bytes, which must be a multiple of 16.
func text(seed uint64, length int) string {
	return strings.Repeat(fmt.Sprintf("%015x ", mix(seed)>>4), length/16)
}

// load creates customers of about 700 bytes, items of 330, orders of 350 and terms of 230.
func load(s store, r *LoadRequest) *Receipt {
	for id := r.GetFrom(); id < r.GetTo(); id++ {
		h := mix(id)
		if id < termsRows {
			s.putTerms(&Terms{Id: id, Name: text(id, 16), Permille: int64(h % 100), Text: text(h, 208)})
		}
		item := &Item{Id: id, Name: text(h+1, 32), Category: text(h%200, 16), Supplier: h >> 8 % termsRows,
			Price: int64(100 + h%10_000), Stock: 1_000_000, Description: text(h+2, 256)}
		c := &Customer{Id: id, Name: text(h+3, 16), Email: text(h+4, 32), Phone: text(h+5, 16),
			Address: &Address{Street: text(h+6, 32), City: text(h%500, 16), Postcode: "12345", Country: "XX"},
			Region:  h >> 16 % 100, Plan: h >> 24 % 10, Credit: 1 << 40, Since: firstTime, Notes: text(h+7, 528)}

		for range RowsPerCustomer - 2 {
			c.Orders++
			c.Balance += item.GetPrice()
			seed := h + c.GetOrders()
			past := &PlaceRequest{Quantity: 1, At: firstTime - int64(mix(seed)%1e13), Note: text(seed, 176)}
			o := newOrder(c, item, past, item.GetPrice())
			o.Status = statusShipped
			s.putOrder(o)
		}
		s.putCustomer(c)
		s.putItem(item)
	}
	return new(Receipt)
}

var note = text(0, 176)

// NthRequest returns the n-th call of the workload. Customers and items are uniformly random.
func NthRequest(n, customers uint64) *PlaceRequest {
	h := mix(n)
	return &PlaceRequest{Customer: h % customers, Item: h >> 32 % customers, Quantity: uint32(1 + n%5),
		At: firstTime + int64(n), Note: note}
}
