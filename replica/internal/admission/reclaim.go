package admission

import (
	"cmp"
	"math"
	"math/bits"
	"slices"
)

// markPeriods is for how many calls of BeginPeriod an aborted stream counts as being freed. One
// that is still open afterwards counts again: a handover has prevented its abort, or its client
// does not fetch its outputs and must lose its session.
const markPeriods = 10

// censusPeriods is the number of calls of BeginPeriod between two rounds of Reclaim while memory is
// plentiful. Such a round visits every account, only to forget the users that have left.
const censusPeriods = 10

// BeginPeriod must be called periodically. It expires the marks of aborted streams, and reports
// whether the caller must call Reclaim.
func (l *Ledger) BeginPeriod() (mustReclaim bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.period++

	isShort := l.wanted.Load() != 0 || l.Memory.CallerBytes() > l.Memory.CallerLimit()/2
	return isShort || l.period%censusPeriods == 0
}

// ReclaimDue signals that the primary must call Reclaim, and then order the aborts of the ordered
// streams that Reclaim has chosen.
func (l *Ledger) ReclaimDue() <-chan struct{} { return l.due }

func (l *Ledger) signal() {
	select {
	case l.due <- struct{}{}:
	default:
	}
}

// recordGrowth records that a stream has been charged more bytes, and reports whether Reclaim must
// run now. While callers exceed their limit, it returns true once for each Budget.ReclaimStep by
// which streams grow.
//
// It ignores negative bytes. If the streams that Reclaim has ended offset the growth by freeing
// their memory, other streams could take their place above the limit.
func (l *Ledger) recordGrowth(bytes int) (mustReclaim bool) {
	if bytes <= 0 || l.Memory.CallerBytes() <= l.Memory.MaxCallerLimit() {
		return false
	}
	step := int64(l.Memory.ReclaimStep())
	after := l.growth.Add(int64(bytes))
	before := after - int64(bytes)
	return after/step > before/step
}

// RegisterSession lets Reclaim expire a session. expire returns the bytes that this will free, or 0
// if this replica cannot expire it. A client gets time to free its memory, so Reclaim calls expire
// in every round in which it chooses the session. Further calls of unregister do nothing.
func (a *Account) RegisterSession(expire func() (freed int)) (unregister func()) {
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	e := a.sessions.PushBack(expire)
	return func() {
		a.ledger.mu.Lock()
		defer a.ledger.mu.Unlock()
		a.sessions.Remove(e)
	}
}

// Reclaim frees memory by ending streams and sessions of the users that hold the most. It acts if
// users occupy the reserve, the last eighth of the capacity, which is kept for new users, or if a
// much smaller user was rejected since the last call. It reduces a user to its share, but not below
// an equal part of the unreserved memory.
//
// It returns the first user that has lost streams or sessions, and how many all have lost. Calls
// must not be concurrent.
func (l *Ledger) Reclaim() (largest Balance, ended int) {
	all, total := l.census()
	capacity := l.Memory.MaxCallerLimit()
	wanted := int(l.wanted.Swap(0)) // what the smallest rejected user would have held, or 0
	if total <= unreserved(capacity) && wanted == 0 {
		return largest, 0
	}

	// Count again without the streams that are already aborted. They free their memory only when
	// their goroutines next run, and Reclaim must not abort further streams for the same bytes.
	total = 0
	for i, b := range all {
		all[i].Bytes = b.account.remainingBytes()
		total += all[i].Bytes
	}

	// The equal parts leave room for one more user. The largest user comes first, so once one is
	// spared, so are all the rest.
	equalPart := unreserved(capacity) / (len(all) + 1)
	for _, b := range sortBalances(all) {
		if b.Bytes <= equalPart {
			break
		}

		// Without the reserve, a new user would find no room. A rejection counts only against a
		// much larger user, so that users of similar size do not end each other's streams.
		reserveInUse := total > unreserved(capacity)
		displacesSmallerUser := wanted > 0 && b.Bytes > 2*wanted
		if !reserveInUse && !displacesSmallerUser {
			break
		}

		// Streams go first, because the end of a session affects all calls of its client.
		a := b.account
		target := max(a.usage(capacity, total, b.Bytes).Share(), equalPart)
		excess, streams := a.abortStreams(target)
		expiring, sessions := a.expireSessions(excess)

		// Update the total with what this user will still hold. Measure that again, because the
		// user may also have freed memory by itself, which can spare the next user.
		total += max(a.remainingBytes()-expiring, 0) - b.Bytes
		if ended == 0 {
			largest = b
		}
		ended += streams + sessions
		if ended > 0 {
			wanted = 0 // one rejection reduces at most one user
		}
	}
	return largest, ended
}

// sharedBytes returns the part of clientBytes that belongs to no holding.
func (a *Account) sharedBytes() int {
	return a.FormerRows.Bytes() + a.Sessions.Bytes() + a.Replies.Bytes() + a.Queues.Bytes()
}

// remainingBytes is like Bytes, but omits the holdings that are marked or closed.
func (a *Account) remainingBytes() int {
	bytes := a.Calls.Bytes() + a.Parked.Bytes() + a.sharedBytes()

	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	for e := a.holdings.Front(); e != nil; e = e.Next() {
		if h := e.Value.(*Holding); !h.isMarked() {
			bytes += h.Bytes()
		}
	}
	return bytes
}

// A candidate is a stream that Reclaim may abort: its holdings that are neither marked nor closed.
type candidate struct {
	holdings  []*Holding
	bytes     int
	blockedAt uint64 // the earliest of the holdings, or notBlocked
	displaced uint64 // the most of the blocked holdings
}

const notBlocked = math.MaxUint64

func (c *candidate) isBlocked() bool { return c.blockedAt != notBlocked }

// cost returns the size of a blocked stream, plus that of the user's streams that were aborted
// while it was blocked.
func (c *candidate) cost() uint64 { return uint64(c.bytes) + c.displaced }

// addDisplaced adds the bytes of aborted streams to the cost of c, until its client next reads.
func (c *candidate) addDisplaced(bytes int) {
	for _, h := range c.holdings {
		h.mu.Lock()
		h.displaced += uint64(bytes)
		h.mu.Unlock()
	}
}

// candidates returns the user's candidates, newest first, and their total size.
func (a *Account) candidates() (all []*candidate, bytes int) {
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	byID := map[StreamID]*candidate{}
	for e := a.holdings.Back(); e != nil; e = e.Prev() {
		h := e.Value.(*Holding)
		if h.isMarked() {
			continue
		}

		c := byID[h.id]
		if c == nil || h.id == (StreamID{}) {
			c = &candidate{blockedAt: notBlocked}
			byID[h.id] = c
			all = append(all, c)
		}
		bytes += c.add(h)
	}
	return all, bytes
}

// add adds h to c, and returns the size of h.
func (c *candidate) add(h *Holding) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.blocked > 0 {
		c.blockedAt = min(c.blockedAt, h.blockedAt)
		c.displaced = max(c.displaced, h.displaced)
	}
	bytes := h.Bytes()
	c.bytes += bytes
	c.holdings = append(c.holdings, h)
	return bytes
}

// abort aborts the stream and marks its holdings. It returns false if this replica can end none.
func (c *candidate) abort() (aborted bool) {
	for _, h := range c.holdings {
		if h.abort() {
			aborted = true
		}
	}

	if aborted {
		for _, h := range c.holdings {
			h.mark()
		}
	}
	return aborted
}

// abortStreams aborts streams until clientBytes will be at most target. It returns the bytes by
// which the user will still exceed target, and the number of aborted streams.
func (a *Account) abortStreams(target int) (excess, aborted int) {
	candidates, bytes := a.candidates()
	excess = a.sharedBytes() + bytes - target

	slices.SortStableFunc(candidates, compareCandidates)

	// A backup cannot abort the blocked ordered streams of library clients. It must leave those to
	// the primary, and not abort the healthy streams of its stock clients instead.
	stillBlocked := 0
	abortedBytes := 0
	for _, c := range candidates {
		isSpared := !c.isBlocked() && excess <= stillBlocked
		if excess <= 0 || isSpared {
			break
		}

		if c.abort() {
			excess -= c.bytes
			abortedBytes += c.bytes
			aborted++
		} else if c.isBlocked() {
			stillBlocked += c.bytes
		}
	}

	for _, c := range candidates {
		if c.isBlocked() {
			c.addDisplaced(abortedBytes)
		}
	}
	return excess, aborted
}

// compareCandidates sorts streams in the order in which they are aborted: the blocked ones before
// the others, and of those the one with the highest cost first.
//
// The cost begins as the size, so that one large unread stream does not end many small ones. A
// large stream that has just blocked may have a reader too, but memory is too short to wait and
// see. So its end raises the cost of the streams that stay blocked. Otherwise small abandoned
// streams could keep the share forever, and the reader would lose every stream that it opens.
//
// Blocked streams whose costs have the same power of two count as equal, and the one that has been
// blocked longest goes first. A client that reads a busy stream blocks it again and again, but
// never for long, and a few bytes more must not make it lose that stream before an unread one.
func compareCandidates(x, y *candidate) int {
	switch {
	case x.isBlocked() && y.isBlocked():
		byCost := cmp.Compare(bits.Len64(y.cost()), bits.Len64(x.cost()))
		return cmp.Or(byCost, cmp.Compare(x.blockedAt, y.blockedAt))
	case x.isBlocked():
		return -1
	case y.isBlocked():
		return 1
	}

	// A burst can fill the memory before its sends count as blocked.
	return cmp.Compare(y.bytes, x.bytes)
}

// mark records that h has been aborted, so that its bytes count as being freed.
func (h *Holding) mark() {
	l := h.ledger
	l.mu.Lock()
	defer l.mu.Unlock()
	h.markedUntil = l.period + markPeriods
	if h.ordered {
		l.signal()
	}
}

// isMarked requires Ledger.mu.
func (h *Holding) isMarked() bool { return h.ledger.period < h.markedUntil }

// expireSessions expires the newest sessions until they will free excess bytes. It returns their
// size and number.
func (a *Account) expireSessions(excess int) (freed, expired int) {
	if excess <= 0 {
		return 0, 0
	}

	a.ledger.mu.Lock()
	var sessions []func() int
	for e := a.sessions.Back(); e != nil; e = e.Prev() {
		sessions = append(sessions, e.Value.(func() int))
	}
	a.ledger.mu.Unlock()

	for _, expire := range sessions {
		if freed >= excess {
			break
		}
		if bytes := expire(); bytes > 0 {
			freed += bytes
			expired++
		}
	}
	return freed, expired
}
