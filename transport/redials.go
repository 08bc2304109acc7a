package transport

import (
	"maps"
	"sync"
	"time"
)

// redials has one of many ClientConns find out for all whether an address that they have lost can
// be reached. Else a thousand dial a process that has died, and take the CPU from those who take
// over from it. Its methods may run concurrently.
type redials struct {
	mu      sync.Mutex // guards what follows
	pending map[string]*redial
}

// redial is one address that somebody dials.
type redial struct {
	start   time.Time
	waiters []func() // guarded by redials.mu: those that wait for it
}

// redialWait is how long the others wait at most: who dials may be closed, or can't get through by
// itself. It is as long as the longest pause between two attempts.
const redialTimeout = time.Second

// lost is called with what connects anew. The first to lose an address does so at once, the others
// when somebody has reached it.
func (r *redials) handleDisconnect(addr string, connect func()) {
	r.mu.Lock()
	first := r.pending[addr]
	if first != nil && time.Since(first.start) < redialTimeout {
		if len(first.waiters) == 0 {
			time.AfterFunc(redialTimeout, func() { r.release(first) })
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

// reached is called when there is a connection to an address.
func (r *redials) handleConnect(addr string) {
	r.mu.Lock()
	first := r.pending[addr]
	delete(r.pending, addr)
	r.mu.Unlock()
	if first != nil {
		r.release(first)
	}
}

func (r *redials) release(first *redial) {
	r.mu.Lock()
	later := first.waiters
	first.waiters = nil
	r.mu.Unlock()
	for _, connect := range later {
		connect()
	}
}
