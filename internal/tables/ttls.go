package tables

import (
	"strings"
	"sync/atomic"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/internal/pages"
	"github.com/understudy-rpc/understudy/internal/slot"
)

// A group can have millions of TTLs, and the primary's queue holds only the earliest. So the DB
// counts them, and the primary scans them in short steps.

// ttlPrefix begins the ID of each row of TTLTable.
const ttlPrefix = TTLTable + "\x00"

func (id rowID) isTTL() bool { return strings.HasPrefix(string(id), ttlPrefix) }

// A TimerState is the part of a pb.Timer that determines whether and when it fires.
type TimerState struct {
	DueUs    int64
	Attempts uint32
	IsDead   bool
}

// The fields of a pb.Timer that PeekTimer reads.
var (
	dueTimeField  = timerType.Descriptor().Fields().ByName("due_us").Number()
	attemptsField = timerType.Descriptor().Fields().ByName("attempts").Number()
	deadField     = timerType.Descriptor().Fields().ByName("dead").Number()
)

// PeekTimer returns the state of the timer that DecodeTimer would return, without allocating. value
// must not be nil.
func PeekTimer(value []byte) (t TimerState) {
	for len(value) > 0 {
		number, wireType, tagSize := protowire.ConsumeTag(value)
		if tagSize < 0 || !number.IsValid() {
			return TimerState{IsDead: true}
		}
		value = value[tagSize:]

		var size int
		if wireType == protowire.VarintType {
			var v uint64
			v, size = protowire.ConsumeVarint(value)
			t.set(number, v)
		} else {
			size = protowire.ConsumeFieldValue(number, wireType, value)
		}
		if size < 0 {
			return TimerState{IsDead: true}
		}
		value = value[size:]
	}
	return t
}

func (t *TimerState) set(field protowire.Number, v uint64) {
	switch field {
	case dueTimeField:
		t.DueUs = int64(v)
	case attemptsField:
		t.Attempts = uint32(v)
	case deadField:
		t.IsDead = v != 0
	}
}

// ttlCounts holds the numbers of the TTLs in a DB.
type ttlCounts struct {
	total   atomic.Int64     // changed under DB.mu
	byClass map[ttlClass]int // guarded by DB.mu
}

// A ttlClass holds the TTLs of one slot that a status need not tell apart.
type ttlClass struct {
	slot     slot.ID
	isDead   bool
	attempts uint32
}

// add adds delta to the counts that include r, which may be any record.
func (c *ttlCounts) add(r record, delta int) {
	if r.value == nil || !r.id.isTTL() {
		return
	}
	if c.byClass == nil {
		c.byClass = map[ttlClass]int{}
	}

	state := PeekTimer(r.value)
	class := ttlClass{r.id.slot(), state.IsDead, state.Attempts}
	if n := c.byClass[class] + delta; n == 0 {
		delete(c.byClass, class)
	} else {
		c.byClass[class] = n
	}
	c.total.Add(int64(delta))
}

// TTLs returns the number of TTLs in all slots, whether or not they are owned.
func (s *DB) TTLs() int { return int(s.ttls.total.Load()) }

// CountTTLs returns the numbers of the owned TTLs by their states, in which DueUs is 0. It reads no
// row.
func (s *DB) CountTTLs() map[TimerState]int {
	s.mu.Lock()
	defer s.mu.Unlock()

	owned := s.Owned()
	counts := map[TimerState]int{}
	for class, n := range s.ttls.byClass {
		if owned == nil || owned.Has(class.slot) {
			counts[TimerState{Attempts: class.attempts, IsDead: class.isDead}] += n
		}
	}
	return counts
}

// A TTLCursor is a position in a scan of the TTLs. The zero value is both the start and the end.
type TTLCursor struct{ next rowID }

// NextTTLs visits up to limit of the current TTLs, and advances c beyond them. It returns those
// that are owned, and that isWanted accepts. isWanted must neither retain the key nor use s.
//
// Writes may occur between two calls. A scan still visits each TTL that exists throughout.
func (s *DB) NextTTLs(c *TTLCursor, limit int, isWanted func(key string, dueUs int64) bool) (found []Row) {
	s.mu.Lock()
	defer s.mu.Unlock()

	owned := s.Owned()
	from := max(c.next, ttlPrefix)
	*c = TTLCursor{}
	s.live.rows.Ascend(from, func(id rowID, value []byte) bool {
		if !id.isTTL() {
			return false
		}
		if limit == 0 {
			c.next = pages.DetachKey(id)
			return false
		}
		limit--

		_, key := id.split()
		isOwned := owned == nil || owned.Has(id.slot())
		if isOwned && isWanted(key, PeekTimer(value).DueUs) {
			found = append(found, record{id, value}.detach().row())
		}
		return true
	})
	return found
}
