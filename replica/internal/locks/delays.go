package locks

import (
	"slices"
	"time"
)

// A delay is a time in which calls of one method wait for a key, and none of them gets it. A call
// acquires all its keys at once, so each of them is delayed, even one that is free. A delay
// continues between the attempts of a client that times out and retries. Due timers count as calls,
// and so do waits for a concurrency limit.
//
// Any such call may be the renewal of a lease, so package fire treats a delay as an outage of the
// leases that the key covers.

const (
	// retryTimeout is how long a delay continues after its last call has given up.
	retryTimeout = 1500 * time.Millisecond
	// minDelay is the length up to which a delay is ordinary contention, and leaves no record.
	minDelay = 500 * time.Millisecond
	// delayRetention is how long a longer one is remembered. It covers the longest grace period.
	delayRetention = 30 * time.Second

	// maxDelayBytes limits the delays without waiters, because no caller is charged for them.
	maxDelayBytes = 4 << 20
	delayOverhead = 128 // bytes, in addition to the key
	sweepInterval = time.Second
)

// Delay describes one delay of a key.
type Delay struct {
	Age    time.Duration // the time since its start
	Length time.Duration // 0 while it continues
}

// Delays returns the current and the recent delays of the keys that cover key. One of the delayed
// calls may have been the renewal of a lease, which must not expire for that reason.
func (t *Table) Delays(key string) (all []Delay) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	for covering := range path(key) {
		for _, d := range t.s.delays.byKey[covering] {
			if d.continues(now) {
				all = append(all, Delay{Age: now.Sub(d.start)})
			} else if !d.isObsolete(now) {
				all = append(all, Delay{Age: now.Sub(d.start), Length: d.end.Sub(d.start)})
			}
		}
	}
	return all
}

type delay struct {
	method    string
	start     time.Time
	end       time.Time // when a call last stopped waiting
	waiters   int
	isGranted bool // a call has got the key
}

// continues reports whether a call still waits, or has given up so recently that its client may be
// about to retry.
func (d *delay) continues(now time.Time) bool {
	awaitsRetry := !d.isGranted && now.Sub(d.end) <= retryTimeout
	return d.waiters > 0 || awaitsRetry
}

// isObsolete reports whether d has ended, and is too short or too old to extend a lease.
func (d *delay) isObsolete(now time.Time) bool {
	isRelevant := d.end.Sub(d.start) > minDelay && now.Sub(d.end) <= delayRetention
	return !isRelevant && !d.continues(now)
}

// delays is the part of the scheduler that records delays. For each key and method, at most one
// continues.
type delays struct {
	byKey   map[string][]*delay
	bytes   int
	sweptAt time.Time
}

// recordWait records that r begins to wait, so that a lease does not expire while its renewal is
// delayed. Entries of the log (Ordered) and background work (withdraws) renew no lease.
func (ds *delays) recordWait(r *Request) {
	if r.Ordered || r.withdraws {
		return
	}
	r.isDelayed = true

	now := time.Now()
	for _, key := range r.keys() {
		if d := ds.current(key, r.Method, now); d != nil {
			d.waiters++
		} else {
			ds.add(key, &delay{method: r.Method, start: now, waiters: 1})
		}
	}
}

// recordDeparture records that r no longer waits, with or without its keys. r.isDelayed is set only
// if recordWait has counted r, and then each of its keys has a current delay.
func (ds *delays) recordDeparture(r *Request) {
	if !r.isDelayed {
		return
	}
	r.isDelayed = false

	now := time.Now()
	for _, key := range r.keys() {
		d := ds.current(key, r.Method, now)
		d.waiters--
		d.end = now
		ds.prune(key, now)
	}
}

// recordGrant ends the delays of r's method for the keys that r has got.
func (ds *delays) recordGrant(r *Request) {
	if len(ds.byKey) == 0 { // without contention, a call does not read the clock
		return
	}

	now := time.Now()
	for _, key := range r.keys() {
		d := ds.current(key, r.Method, now)
		if d == nil {
			continue
		}

		// d is reused below, so keep a copy of a delay that was long enough to extend a lease.
		if now.Sub(d.start) > minDelay {
			ds.add(key, &delay{method: d.method, start: d.start, end: now, isGranted: true})
		}

		// The calls that still wait begin another delay, so a line that moves is no long one.
		d.start = now
		d.end = now
		d.isGranted = d.waiters == 0
		ds.prune(key, now)
	}

	// Nothing else removes the delays of a key that no call uses again.
	if now.Sub(ds.sweptAt) >= sweepInterval {
		ds.sweptAt = now
		for key := range ds.byKey {
			ds.prune(key, now)
		}
	}
}

// current returns the delay of a key and a method that continues, or nil.
func (ds *delays) current(key, method string, now time.Time) *delay {
	for _, d := range ds.byKey[key] {
		if d.method == method && d.continues(now) {
			return d
		}
	}
	return nil
}

func (ds *delays) add(key string, d *delay) {
	ds.byKey[key] = append(ds.byKey[key], d)
	ds.bytes += len(key) + delayOverhead
}

// prune forgets the delays of key that are obsolete or exceed maxDelayBytes. A delay with waiters
// always stays, because recordDeparture must find it.
func (ds *delays) prune(key string, now time.Time) {
	before := ds.byKey[key]
	kept := slices.DeleteFunc(before, func(d *delay) bool {
		isExcess := d.waiters == 0 && ds.bytes > maxDelayBytes
		return isExcess || d.isObsolete(now)
	})
	ds.bytes -= (len(before) - len(kept)) * (len(key) + delayOverhead)

	if len(kept) == 0 {
		delete(ds.byKey, key)
	} else {
		ds.byKey[key] = kept
	}
}
