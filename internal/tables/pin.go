package tables

import (
	"slices"
	"sort"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/budget"
)

// An Allowance pays for the former rows that a long read keeps in memory.
type Allowance struct {
	Account *budget.Account
	Limit   func() int // returns how many bytes Account may hold; it must acquire no lock
}

// A pin is the view of a long read. It expires when its Allowance is exceeded: it then drops its
// rows, and the transaction fails at its next read.
//
// Consecutive pins share most former rows. Only the newest pin that has a row is charged for it,
// and passes the charge to its predecessor when it ends.
type pin struct {
	Allowance
	tx     *Tx
	number int                  // increases with each pin of the DB
	view   atomic.Pointer[view] // expiredView once it has expired

	// Guarded by DB.mu.
	byOldest map[int]retained // by the number of the oldest pin that has the same rows
	empty    map[rowID]bool   // the rows without bytes that retain has charged
	total    retained
	charged  int
}

// retained describes rows that writes have replaced since a pin began.
type retained struct{ rows, bytes int }

// nodeSize is the memory of the B-tree node that a write copies, in bytes.
const nodeSize = 2688

var (
	expiredView = &view{rows: new(tree), entries: new(tree)}

	errExpired = status.Error(codes.ResourceExhausted, "understudy: the stream's snapshot of the tables has "+
		"expired, because too many rows have changed; read in pages, or raise replica.WithMemoryLimit")
)

// BeginLongRead is like BeginRead for a read whose duration a caller controls. The transaction
// fails if it reads after the former rows have exceeded a. The caller must call End.
func (s *DB) BeginLongRead(keys []string, a Allowance) *Tx {
	tx := &Tx{db: s, keys: keys, readOnly: true}
	tx.view = &view{pin: &pin{Allowance: a}}
	s.Refresh(tx)
	return tx
}

// repin replaces the view of a long read. The caller must hold tx.mu.
func (s *DB) repin(tx *Tx) {
	s.unpin(tx.view)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pinCount++
	s.live.readers++
	p := &pin{Allowance: tx.view.pin.Allowance, tx: tx, number: s.pinCount}
	p.view.Store(s.live)
	s.pins = append(s.pins, p)
	tx.view = &view{pin: p, readers: 1}
	tx.owned.Store(s.Owned())
}

// failIfExpired must follow each read of v, which may be nil. The caller must hold tx.mu.
func (tx *Tx) failIfExpired(v *view) (failed bool) {
	failed = v != nil && v.pin != nil && v.pin.view.Load() == expiredView
	if failed {
		tx.err = errExpired
	}
	return failed
}

// The remaining methods require DB.mu.

// retain charges the pins for a row or an index entry whose value old, which may be nil, has been
// replaced.
func (s *DB) retain(id rowID, old []byte) {
	has := func(i int) bool {
		value, _ := s.pins[i].view.Load().tree(id).Get(id)
		return (value == nil) == (old == nil) && len(value) == len(old) && (len(old) == 0 || &value[0] == &old[0])
	}
	newest := len(s.pins) - 1
	if newest < 0 || !has(newest) {
		return
	}
	p := s.pins[newest]
	if len(old) == 0 { // it has no address, so has also matches each later time that the row is like this
		if p.empty[id] {
			return
		}
		if p.empty == nil {
			p.empty = map[rowID]bool{}
		}
		if old != nil || p.total.rows*nodeSize < p.treeSize() { // otherwise the charge cannot grow
			p.empty[id] = true
		}
	}
	p.add(s.pins[sort.Search(newest, has)].number, retained{1, footprint(id, old)})
	s.enforce(p.Allowance)
}

// treeSize returns the memory of all B-tree nodes of p, in bytes.
func (p *pin) treeSize() int {
	v := p.view.Load()
	return (v.rows.Len() + v.entries.Len()) * rowOverhead
}

func (p *pin) add(oldest int, r retained) {
	if p.byOldest == nil {
		p.byOldest = map[int]retained{}
	}
	p.byOldest[oldest] = retained{p.byOldest[oldest].rows + r.rows, p.byOldest[oldest].bytes + r.bytes}
	p.total = retained{p.total.rows + r.rows, p.total.bytes + r.bytes}
	size := p.total.bytes + min(p.total.rows*nodeSize, p.treeSize())
	p.Account.Add(size - p.charged)
	p.charged = size
}

// enforce expires the oldest pins that are charged to a, until a is within its limit.
func (s *DB) enforce(a Allowance) {
	if limit := a.Limit(); a.Account.Bytes() > limit {
		s.expireIf(func(p *pin) bool { return p.Account == a.Account && p.charged > 0 && a.Account.Bytes() > limit })
	}
}

// expireIf removes the pins that match, oldest first, and makes them drop their rows.
func (s *DB) expireIf(match func(*pin) bool) {
	for i := slices.IndexFunc(s.pins, match); i >= 0; i = slices.IndexFunc(s.pins, match) {
		p := s.pins[i]
		for oldest, r := range p.byOldest {
			if i > 0 && oldest <= s.pins[i-1].number {
				s.pins[i-1].add(oldest, r)
			}
		}
		p.Account.Add(-p.charged)
		p.view.Store(expiredView)
		p.byOldest = nil
		p.empty = nil
		s.pins = slices.Delete(s.pins, i, i+1)
		if i > 0 {
			s.enforce(s.pins[i-1].Allowance)
		}
	}
}
