package forward

import (
	"slices"
	"sync"

	"google.golang.org/grpc"
)

// maxSessionCalls limits a session's calls in progress, unary and streaming together. It is below
// the client's limit on streams.
const maxSessionCalls = 500

// A session has one retry buffer. So that a principal cannot fill that of others, its streams and
// large requests get a dedicated session.
const (
	maxDedicated     = 32      // sessions; further principals share the least busy one
	maxSharedRequest = 4 << 10 // bytes
)

// conn is a connection to the group, with a session of its own.
type conn struct {
	*grpc.ClientConn

	// Guarded by pool.mu.
	calls   int
	owner   string // see Request.owner
	retired bool   // it gets no new calls, and is closed after its last
}

// pool spreads calls over as few sessions as their limits allow, which keeps batches large.
type pool struct {
	dial    func() (*grpc.ClientConn, error) // does not block
	closing sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	conns  []*conn
	calls  int
	closed bool
}

// acquire returns a connection of the given owner for a call.
func (p *pool) acquire(owner string) (*conn, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, ErrStopping
	}

	c := p.find(owner)
	if c == nil {
		cc, err := p.dial()
		if err != nil {
			return nil, err
		}
		c = &conn{ClientConn: cc}
		p.conns = append(p.conns, c)
	}

	c.calls++
	if c.calls == 1 { // a new or idle connection passes to this owner; a busy one is only shared
		c.owner = owner
	}
	p.calls++
	return c, nil
}

// find returns the connection on which to forward a stock client's call, or nil if it needs a new
// one. Each connection has one session, with one retry buffer. Small unary calls have the owner "",
// and use common connections. For a stream or a large request, owner identifies the caller, who
// gets a dedicated connection, so that it cannot fill the buffer of others.
func (p *pool) find(owner string) *conn {
	var leastBusy *conn // of the dedicated connections
	dedicated := 0
	for _, c := range p.conns {
		if c.retired { // it only finishes its calls
			continue
		}
		if c.owner == owner && c.calls < maxSessionCalls {
			return c
		}

		// A call that needs a dedicated session may fall back on another owner's. It never uses a
		// common one, where it could delay the small calls of all principals.
		if owner != "" && c.owner != "" {
			dedicated++
			if leastBusy == nil || c.calls < leastBusy.calls {
				leastBusy = c
			}
		}
	}
	if leastBusy == nil {
		return nil
	}

	// Reusing an idle session delays no call. Share a busy one only to bound their number.
	isIdle := leastBusy.calls == 0
	if isIdle || dedicated >= maxDedicated {
		return leastBusy
	}
	return nil
}

// free undoes acquire.
func (p *pool) free(c *conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c.calls--
	if c.calls == 0 && c.retired {
		p.remove(c)
	}
	p.calls--
}

func (p *pool) isBusy() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.calls > 0
}

// retire makes new calls use another connection, because a group has failed permanently for c. Its
// calls to other shards continue.
func (p *pool) retire(c *conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c.retired = true
	if c.calls == 0 {
		p.remove(c)
	}
}

// remove closes a connection, unless it is closed. The caller must hold p.mu.
func (p *pool) remove(c *conn) {
	if i := slices.Index(p.conns, c); i >= 0 {
		p.conns = slices.Delete(p.conns, i, i+1)
		p.closing.Go(func() { _ = c.Close() })
	}
}

func (p *pool) close() {
	p.mu.Lock()
	for p.closed = true; len(p.conns) > 0; {
		p.remove(p.conns[0])
	}
	p.mu.Unlock()
	p.closing.Wait()
}
