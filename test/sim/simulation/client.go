package simulation

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/transport"
)

// Outcome classifies the result of a call from the caller's point of view.
type Outcome int

// The outcomes.
const (
	Accepted   Outcome = iota // the caller received the service's reply
	Rejected                  // Unavailable, ResourceExhausted: not executed, and never will be
	Unknown                   // Canceled, DeadlineExceeded, Unknown, DataLoss
	Unexpected                // any other code; the library must never return one
)

// Call records one call as its caller observed it.
type Call struct {
	Worker       int
	Host         string // the client process; the name changes on restart
	Request      Request
	Stable       bool // the call ran at level Stable
	OpensSession bool // the call may have had to wait for its session to open
	Final        bool // made after all faults had ended
	Overrun      bool // its stream was ended by a move or a joining replica
	Waits        bool // its handler waits for a token, which may never come
	Buffered     bool // the reply may have been accepted before Recv returned it
	Began, Ended time.Duration
	Outcome      Outcome
	Code         codes.Code
	Err          error
	Reply        *Reply
	Copies       int // replicas that had the write when it was acknowledged or read; 0 if not counted
	MinCopies    int // how many were required

	// Reinterpreted means that the call succeeded, and that an operator then promoted a replica
	// that may have replayed it with another result. Its Outcome is Unknown.
	Reinterpreted bool

	// FirstFailed is when a nested call first returned its error, or 0. Ended is later if a replica
	// replayed the error from the log.
	FirstFailed time.Duration
	// Withheld means that the calling group had to hold back this nested call, and has reported so.
	Withheld bool

	// HasSuccessfulDuplicate means that a later call with its idempotency key has succeeded.
	HasSuccessfulDuplicate bool
}

func (c Call) String() string {
	s := fmt.Sprintf("%s %s cell=%d %d %d stable=%v [%v, %v]", c.Request.ID, c.Request.Op, c.Request.Cell, c.Request.A,
		c.Request.B, c.Stable, c.Began, c.Ended)
	if c.Request.Read {
		s = "read-only " + s
	}
	if c.Outcome == Accepted {
		return s + fmt.Sprintf("→ order number %d, entry %d, %+v", c.Reply.OrderNum, c.Reply.Index, c.Reply.Result)
	}
	return s + fmt.Sprintf(" → %v", c.Err)
}

func outcomeOf(code codes.Code) Outcome {
	switch code {
	case codes.Unavailable, codes.ResourceExhausted:
		return Rejected
	case codes.Canceled, codes.DeadlineExceeded, codes.Unknown, codes.DataLoss:
		return Unknown
	default:
		return Unexpected
	}
}

// client is a restartable client process. Each restart uses a new host name.
type client struct {
	r *run
	i int

	mu         sync.Mutex // guards the fields below
	restarts   int
	conn       *grpc.ClientConn // nil while the process is down
	hasSession bool             // a call on conn has succeeded
	redialed   chan struct{}    // closed when the process restarts
}

func (c *client) host() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.name()
}

func (c *client) name() string {
	return fmt.Sprintf("client%d%s", c.i, strings.Repeat("x", c.restarts))
}

func (c *client) dial() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.conn = c.r.dial(c.name())
	c.hasSession = false
	if c.redialed != nil {
		close(c.redialed)
		c.redialed = nil
	}
}

// leave closes or crashes the client. It returns a function that restarts it, or nil if the client
// is already down.
func (c *client) leave(graceful bool) func() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.conn == nil {
		return nil
	}
	conn := c.conn
	host := c.name()
	if !graceful {
		c.r.cluster.Network().Kill(host)
	}
	stats := c.r.cluster.Monitor(host).Stats()
	c.r.recordClientExit(host)
	c.r.coverage.client(stats)
	c.r.coverage.recordClientExit(stats.Session)
	c.r.group.Go(func() { _ = conn.Close() })
	c.conn = nil
	c.redialed = make(chan struct{})
	c.restarts++
	return c.dial
}

// current waits until the client is up and returns its connection, or nil once stop is closed.
func (c *client) current(stop <-chan struct{}) (conn *grpc.ClientConn, host string, hasSession bool) {
	for {
		c.mu.Lock()
		conn := c.conn
		host := c.name()
		hasSession := c.hasSession
		back := c.redialed
		c.mu.Unlock()
		if conn != nil {
			return conn, host, hasSession
		}
		select {
		case <-back:
		case <-stop:
			return nil, "", false
		}
	}
}

// runWorker makes random calls until stop is closed. Reads use a separate random generator, so that
// enabling them does not change the ordered calls.
func (c *client) runWorker(worker int, stop <-chan struct{}) {
	p := c.r.plan
	d := newRNG(p.Seed, uint64(100+worker))
	reads := newRNG(p.Seed, uint64(1000+worker))
	failures := newRNG(p.Seed, uint64(14500+worker))
	time.Sleep(time.Duration(worker)*1237*time.Microsecond + 503) // stagger the workers
	last := int64(0)
	for k := 0; ; k++ {
		r := p.vary(d, p.request(d, fmt.Sprintf("w%d.%d", worker, k), last))
		r = p.padSteadily(p.drawFailures(failures, r), c.r.elapsed())
		stable := d.percent(p.StablePct)
		m, ok := c.call(Call{Worker: worker, Request: r, Stable: stable}, p.deadline(d), stop)
		if !ok {
			return
		}
		if m.Outcome == Accepted {
			last = m.Reply.Result.Value
		}
		isInBurst := c.r.elapsed() < p.BurstUntil // a read would wait for the backups
		for i := 0; !isInBurst && reads.percent(p.ReadPct); i++ {
			if _, ok := c.call(Call{Worker: worker, Request: p.read(reads, fmt.Sprintf("w%d.%d.%d", worker, k, i)),
				Stable: reads.percent(p.StablePct)}, p.deadline(reads), stop); !ok {
				return
			}
		}
		if !c.pause(p.thinkTime(d, c.r.elapsed(), c.i, k), stop) {
			return
		}
	}
}

// runReader makes read-only calls until stop is closed.
func (c *client) runReader(worker int, stop <-chan struct{}) {
	p := c.r.plan
	d := newRNG(p.Seed, uint64(1000+worker))
	time.Sleep(time.Duration(worker)*1237*time.Microsecond + 503)
	for k := 0; ; k++ {
		_, ok := c.call(Call{Worker: worker, Request: p.read(d, fmt.Sprintf("w%d.%d", worker, k)),
			Stable: d.percent(p.StablePct)}, p.deadline(d), stop)
		if !ok || !c.pause(p.thinkTime(d, c.r.elapsed(), c.i, k), stop) {
			return
		}
	}
}

// call waits for a connection and makes a call. It returns false if stop is closed first.
func (c *client) call(m Call, deadline time.Duration, stop <-chan struct{}) (Call, bool) {
	conn, host, hasSession := c.current(stop)
	if conn == nil {
		return m, false
	}
	m.Host = host
	m.OpensSession = !hasSession
	m = c.r.call(conn, m, deadline)
	if m.Outcome == Accepted {
		c.mu.Lock()
		c.hasSession = c.hasSession || c.name() == host
		c.mu.Unlock()
	}
	return m, true
}

func (c *client) pause(d time.Duration, stop <-chan struct{}) bool {
	select {
	case <-time.After(d):
		return true
	case <-stop:
		return false
	}
}

// deadline returns a random timeout for a call.
func (p Plan) deadline(d rng) time.Duration {
	if d.percent(p.ShortDeadlinePct) {
		return d.between(time.Millisecond, 800*time.Millisecond)
	}
	return time.Minute
}

// read returns a random read-only request.
func (p Plan) read(d rng, id string) Request {
	if p.Workload == "bank" && p.Shards == nil {
		return p.vary(d, p.resize(Request{ID: id, Read: true, Op: "audit"}))
	}
	return p.vary(d, p.resize(Request{ID: id, Read: true, Op: "read", Cell: d.IntN(len(Cells{}))}))
}

// request returns a random ordered request. last is the value in the worker's previous reply.
func (p Plan) request(d rng, id string, last int64) Request {
	r := Request{ID: id, Cell: d.IntN(len(Cells{}))}
	unique := d.Int64N(1 << 40)
	switch p.Workload {
	case "counter":
		r.Op = oneOf(d, "add", "add", "add", "read")
		r.A = 1 + unique%7
	case "register":
		r.Op = oneOf(d, "write", "read", "read", "cas")
		switch r.Op {
		case "write":
			r.A = unique
		case "cas":
			r.A = last
			r.B = unique
		}
	case "bank":
		r.Op = oneOf(d, "transfer", "transfer", "transfer", "audit")
		if r.Op == "transfer" {
			r.A = int64((r.Cell + 1 + int(unique)%(len(Cells{})-1)) % len(Cells{}))
			r.B = 1 + unique%80
			if p.Second != nil && d.percent(50) {
				r.Op = "move"
				r.B -= 40
			}
		}
	}
	if d.percent(p.LargePct) {
		r.Pad = strings.Repeat("x", 50_000+int(unique%300_000))
	}
	return p.exempt(p.route(p.resize(r)))
}

// call makes one call, and records it.
func (r *run) call(conn *grpc.ClientConn, m Call, deadline time.Duration) Call {
	ctx, cancel := context.WithTimeout(r.ctx, deadline)
	defer cancel()
	var opts []grpc.CallOption
	if m.Stable {
		opts = append(opts, transport.CallLevel(understudy.Stable))
	}
	m.Stable = m.Stable || r.plan.Level == understudy.Stable
	m.Began = r.elapsed()
	request := m.Request
	m.Request.Pad = ""
	m.Reply, m.Err = Invoke(ctx, conn, request, opts...)
	m.Ended = r.elapsed()
	m.Code = status.Code(m.Err)
	if m.Err != nil {
		m.Outcome = outcomeOf(m.Code)
	}
	if m.hasShortenedStatus() {
		m.Outcome = Unknown
	}
	r.recordCall(m)
	return m
}

// recordCall adds a finished call to the history.
func (r *run) recordCall(m Call) {
	if m.Request.Rollback && errors.Is(m.Err, errRollback) { // checkVariant finds any effect
		r.coverage.add(callRolledBack, 1)
		return
	}
	if m.wasDeclined() || m.wasMasked() { // checkChain judges those
		m.Outcome = Unknown
	}
	if r.plan.needsCopies(m) {
		m.Copies = r.copies.count(r.coverage.runs.orderNum(m.Reply.seen()), r.began.Add(m.Began))
		m.MinCopies = r.plan.MinInSync
		if r.plan.Quorum != nil && m.Copies < len(r.cluster.View().InSync) {
			r.coverage.add(memberLagged, 1)
		}
	} else if r.plan.needsReadCopies(m) {
		// The write may be old, so a replica may have lost it in any restart since the run began.
		m.MinCopies = minReadCopies(r.cluster.View())
		m.Copies = r.copies.count(r.coverage.runs.orderNum(m.Reply.Saw), r.began)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls = append(r.calls, m)
}
