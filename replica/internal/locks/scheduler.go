package locks

import (
	"maps"
	"slices"
)

// scheduler is the state of a Table. A release examines only the waiters that it may unblock, so a
// long queue for one key does not slow down the others.
type scheduler struct {
	held      map[string]*Request // the holder of each key
	exclusive *Request            // the keyless holder
	holders   int
	fences    []*fence // in order of arrival

	waiters queue            // all requests in state awaitingKeys
	keyless queue            // those without keys
	byKey   map[string]queue // the others
	limits  map[string]*limit

	arrivals uint64
	queued   map[uint64]int // the number of waiters by session

	// Pending work for dispatch.
	candidates []*Request // waiters whose keys may be available
	relieved   *limit     // a limit that regained a permit
}

// limit is a counting semaphore for the calls of one method.
type limit struct {
	free    int   // negative if ordered requests exceed the limit
	waiters queue // in state awaitingPermit
}

func newScheduler(limits map[string]int) scheduler {
	s := scheduler{held: map[string]*Request{}, byKey: map[string]queue{}, limits: map[string]*limit{},
		queued: map[uint64]int{}}
	for method, n := range limits {
		s.limits[method] = &limit{free: n}
	}
	return s
}

func (s *scheduler) keysAvailable(r *Request) bool {
	if len(s.fences) > 0 && s.isFenced(r) {
		return false
	}
	if r.isKeyless() {
		return s.holders == 0 && !s.waiters.precedes(r)
	}
	return s.exclusive == nil && !s.keyless.precedes(r) && !slices.ContainsFunc(r.Keys, func(key string) bool {
		return s.held[key] != nil || s.byKey[key].precedes(r)
	})
}

func (s *scheduler) permitAvailable(r *Request) bool {
	l := s.limits[r.Method]
	return l == nil || r.Ordered || r.hasPermit || l.free > 0 && !l.waiters.precedes(r)
}

func (s *scheduler) takePermit(r *Request) {
	if l := s.limits[r.Method]; l != nil && !r.hasPermit {
		l.free--
		r.hasPermit = true
	}
}

func (s *scheduler) returnPermit(r *Request) {
	if r.hasPermit {
		s.relieved, r.hasPermit = s.limits[r.Method], false
		s.relieved.free++
	}
}

// arrive counts r as a waiter and returns the number of other waiters in its session.
func (s *scheduler) arrive(r *Request) int {
	s.arrivals++
	r.number = s.arrivals
	s.queued[r.Session]++
	return s.queued[r.Session] - 1
}

// depart undoes arrive.
func (s *scheduler) depart(r *Request) {
	r.state, r.granted = idle, nil
	if s.queued[r.Session]--; s.queued[r.Session] == 0 {
		delete(s.queued, r.Session)
	}
}

// admit grants or queues a request that has arrived and is ranked.
func (s *scheduler) admit(r *Request, granted func()) (acquired bool) {
	switch r.granted = granted; {
	case !s.permitAvailable(r):
		s.queueForPermit(r)
	case !s.keysAvailable(r):
		s.queueForKeys(r)
	default:
		s.depart(r)
		s.hold(r)
	}
	return r.state == holding
}

func (s *scheduler) queueForPermit(r *Request) {
	r.state = awaitingPermit
	s.limits[r.Method].waiters.insert(r)
}

func (s *scheduler) queueForKeys(r *Request) {
	r.state = awaitingKeys
	s.waiters.insert(r)
	if r.isKeyless() {
		s.keyless.insert(r)
	}
	for _, key := range r.Keys {
		q := s.byKey[key]
		q.insert(r)
		s.byKey[key] = q
	}
}

func (s *scheduler) leaveKeyQueues(r *Request) {
	s.waiters.remove(r)
	if r.isKeyless() {
		s.keyless.remove(r)
	}
	for _, key := range r.Keys {
		q := s.byKey[key]
		if q.remove(r); len(q) == 0 {
			delete(s.byKey, key)
		} else {
			s.byKey[key] = q
		}
	}
}

func (s *scheduler) hold(r *Request) {
	r.state = holding
	s.holders++
	s.takePermit(r)
	if r.isKeyless() {
		s.exclusive = r
	}
	for _, key := range r.Keys {
		s.held[key] = r
	}
}

func (s *scheduler) release(r *Request) {
	if r.state != holding {
		return
	}
	r.state, s.exclusive = idle, nil
	s.holders--
	for _, key := range r.Keys {
		delete(s.held, key)
	}
	if len(s.fences) > 0 {
		s.leaveFences(r)
	}
	s.returnPermit(r)
	s.markSuccessors(r)
}

func (s *scheduler) cancel(r *Request) bool {
	switch r.state {
	case awaitingPermit:
		s.limits[r.Method].waiters.remove(r)
	case awaitingKeys:
		s.leaveKeyQueues(r)
		s.returnPermit(r)
		s.markSuccessors(r)
	default:
		return false
	}
	s.depart(r)
	return true
}

// markSuccessors adds the waiters that r may have blocked to the candidates.
func (s *scheduler) markSuccessors(r *Request) {
	for _, key := range r.Keys {
		if q := s.byKey[key]; len(q) > 0 {
			s.candidates = append(s.candidates, q[0])
		}
	}
	for _, w := range s.waiters {
		if s.candidates = append(s.candidates, w); w.isKeyless() || !r.isKeyless() {
			break
		}
	}
}

// dispatch grants every request that can proceed, and appends their callbacks.
func (s *scheduler) dispatch(callbacks []func()) []func() {
	for i := 0; i < len(s.candidates) || s.passPermit(); i++ {
		r := s.candidates[i]
		if r.state != awaitingKeys || !s.keysAvailable(r) {
			continue
		}
		if s.leaveKeyQueues(r); s.permitAvailable(r) {
			callbacks = append(callbacks, r.granted)
			s.depart(r)
			s.hold(r)
		} else {
			s.queueForPermit(r)
			s.markSuccessors(r)
		}
	}
	clear(s.candidates)
	s.candidates, s.relieved = s.candidates[:0], nil
	return callbacks
}

// passPermit makes the first waiter for a free permit a candidate, and reports whether it did.
//
// The waiter keeps the permit while it waits for its keys; otherwise it might never find both free
// at once. It takes none if it is behind a call of the same method, whose permit it can inherit, so
// that the calls for one busy key do not use up the limit.
func (s *scheduler) passPermit() bool {
	l := s.relieved
	if l == nil || l.free <= 0 || len(l.waiters) == 0 {
		return false
	}
	r := l.waiters[0]
	l.waiters.remove(r)
	if !slices.ContainsFunc(r.Keys, func(key string) bool { return s.followsPermit(r, key) }) {
		s.takePermit(r)
	}
	s.queueForKeys(r)
	s.candidates = append(s.candidates, r)
	return true
}

// followsPermit reports whether a call with a permit for r's method gets key before r.
func (s *scheduler) followsPermit(r *Request, key string) bool {
	if holder := s.held[key]; holder != nil && holder.Method == r.Method {
		return true
	}
	return slices.ContainsFunc(s.byKey[key], func(w *Request) bool {
		return w.hasPermit && w.Method == r.Method && compareRank(w, r) < 0
	})
}

// predecessors returns the holders and the nearest waiters that block r. Elements may be nil.
func (s *scheduler) predecessors(r *Request) []*Request {
	switch {
	case r.state == awaitingPermit:
		all := slices.Concat(s.allHolders(), s.waiters)
		return slices.DeleteFunc(all, func(p *Request) bool { return !p.hasPermit || p.Method != r.Method })
	case r.state != awaitingKeys:
		return nil
	case r.isKeyless():
		return s.allHolders()
	}
	all := []*Request{s.exclusive, s.keyless.previous(r)}
	for _, key := range r.Keys {
		all = append(all, s.held[key], s.byKey[key].previous(r))
	}
	return all
}

// allHolders returns each holder at least once.
func (s *scheduler) allHolders() []*Request {
	if s.exclusive != nil {
		return []*Request{s.exclusive}
	}
	return slices.Collect(maps.Values(s.held))
}
