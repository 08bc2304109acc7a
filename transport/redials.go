package transport

import (
	"maps"
	"sync"
	"time"
)

// redials lets one ClientConn redial a lost address on behalf of all others that share its election
// store. Otherwise thousands could dial a crashed replica and take CPU from the failover. It is
// safe for concurrent use.
type redials struct {
	mu      sync.Mutex // guards pending
	pending map[string]*redial
}

// redial is a reconnect in progress.
type redial struct {
	start   time.Time
	waiters []func() // guarded by redials.mu
}

// redialTimeout limits the wait for another ClientConn, which may be closed or unable to connect.
// It equals the maximum reconnect backoff.
const redialTimeout = time.Second

// handleDisconnect calls connect immediately for the first connection that loses addr. For the
// others it does so once addr is reachable, or after redialTimeout.
func (r *redials) handleDisconnect(addr string, connect func()) {
	r.mu.Lock()
	first := r.pending[addr]
	if first != nil && time.Since(first.start) < redialTimeout {
		if len(first.waiters) == 0 {
			time.AfterFunc(redialTimeout, func() { r.wake(first) })
		}
		first.waiters = append(first.waiters, connect)
		r.mu.Unlock()
		return
	}
	if r.pending == nil {
		r.pending = map[string]*redial{}
	}
	maps.DeleteFunc(r.pending, func(_ string, old *redial) bool { return time.Since(old.start) >= redialTimeout })
	r.pending[addr] = &redial{start: time.Now()}
	r.mu.Unlock()
	connect()
}

// handleConnect wakes the connections that are waiting to redial addr.
func (r *redials) handleConnect(addr string) {
	r.mu.Lock()
	first := r.pending[addr]
	delete(r.pending, addr)
	r.mu.Unlock()
	if first != nil {
		r.wake(first)
	}
}

func (r *redials) wake(first *redial) {
	r.mu.Lock()
	later := first.waiters
	first.waiters = nil
	r.mu.Unlock()
	for _, connect := range later {
		connect()
	}
}
