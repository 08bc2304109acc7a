package executor

import (
	"context"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
	"github.com/understudy-rpc/understudy/replica/internal/state/idempotency"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// An Arrival describes how a request has reached this replica. It matters only if it waits.
type Arrival struct {
	Session    orderstate.Session
	At         time.Duration // on the App's clock
	Connection uint32        // see wire.Header
	Rank       uint64        // see waiters.Call
	Sheddable  bool
	Delayed    bool // it has waited already
}

// describeCall returns what the lock table needs to know about a request that has to wait: the user
// as whom it takes turns with other requests, and whether and when it may be shed. m may be nil.
func (a *App) describeCall(ctx context.Context, m *Method, caller metadata.MD, from Arrival) *locks.Call {
	c := &locks.Call{Sheddable: from.Sheddable}

	// The anonymous stock clients of an entry replica share its session. Tell them apart by their
	// connections, or one of them could delay all the others. An unverified read always names its
	// connection, so a principal that reaches UserOf has been verified.
	principal := wire.Principal(caller)
	isAnonymousStockClient := from.Connection != 0 && principal == ""
	if isAnonymousStockClient {
		c.User = admission.ForwardedUser(from.Connection)
	} else {
		c.User = admission.UserOf(principal, uint64(from.Session))
	}

	// The call expires once it could no longer finish before its deadline. from.At is on the App's
	// clock, so convert it to the clock of the deadline.
	if deadline, ok := ctx.Deadline(); ok && m != nil {
		arrived := time.Now().Add(from.At - a.clock())
		timeout := deadline.Sub(arrived)
		expectedRunTime := time.Duration(m.runTime.Load())
		c.Expires = arrived.Add(admission.MaxDelay(timeout, expectedRunTime))
	}
	return c
}

// observeRunTime records how long a call has taken from its start, after it had to wait. The
// estimate falls slowly, because starting a call too late is worse than rejecting it too early.
func (m *Method) observeRunTime(took time.Duration) {
	m.runTime.Store(max(int64(took), m.runTime.Load()/8*7))
}

// describe prepares a request that is not ordered yet for a wait, and returns its metadata. Entries
// without a request (no body) and those that another primary has ordered (fromLog) cannot be
// rejected for overload, and need no description.
func (t *Turn) describe(ctx context.Context) (caller metadata.MD) {
	if t.body == nil || t.fromLog {
		return nil
	}
	if t.call == nil {
		t.call = t.m.app.describeCall(ctx, t.method, t.principalSource(), t.arrival)
	}
	return t.caller
}

// principalSource returns the metadata that names the principal of the turn's request.
func (t *Turn) principalSource() metadata.MD {
	if t.input == nil {
		return t.caller
	}

	// Only the opening message of a stream carries metadata.
	if st := t.m.streams.get(t.streamOf(t.input)); st != nil && !t.input.opens() {
		return st.caller
	}
	return t.input.Caller
}

// CountAttempt calls idempotency.Table.CountAttempt.
func (m *Machine) CountAttempt(id idempotency.Hash, delta int) { m.idempotent.CountAttempt(id, delta) }

// IsRepeat reports whether another attempt with the same idempotency key may be executed: it is in
// progress here, it has been ordered, or another group owns the slot and has its record.
func (t *Turn) IsRepeat() bool {
	if t.idempotent == nil {
		return false
	}
	isFirst := func(other *Turn) bool { return t.idempotent.HasSameKey(other.idempotent) }
	owned := t.m.app.owned()
	// The checks follow an attempt's progress, so that it cannot slip between two of them.
	return t.m.idempotent.Attempts(t.idempotent) > 1 || t.m.steps.contains(isFirst) ||
		t.m.idempotent.Has(t.idempotent) || replies.IsMoved(t.m.app.checkSlot(owned, t.slotKeys())) ||
		t.m.app.owned() != owned
}

// start waits until the turn has a token for a processor. The tokens limit how many handlers run at
// once. An entry that is in the log goes first.
//
// usesCredit is set for a call that will add an entry to the log. It also waits for credit, which
// limits new entries so that a slow backup can keep up.
func (t *Turn) start(ctx context.Context, usesCredit bool) (err error) {
	needsProcessor := t.method != nil && t.scope != scopeNone // otherwise no handler runs
	hasProcessor := t.token != 0
	if !needsProcessor || hasProcessor {
		return nil
	}

	// Usually a processor is free, and the turn needs no request for the queue.
	table := t.m.app.locks
	brief := t.method.cost.IsFast()
	ordered := t.fromLog || t.entry.OrderNum != 0
	t.token = table.TryStart(brief, usesCredit)
	if t.token != 0 {
		return nil
	}

	// Join the queue. Under overload, it may reject a request whose r.Call gives its user and
	// deadline. An ordered request gets no Call, because every replica must execute it.
	r := &locks.Request{Method: t.method.Name, Keys: t.lock.Keys, Ordered: ordered}
	if !ordered {
		t.describe(ctx)
		r.Call = t.call
	}
	return t.wait(ctx, func(ctx context.Context) error {
		t.token, err = table.Start(ctx, r, brief, usesCredit)
		return err
	})
}

// stop undoes start. It is idempotent.
func (t *Turn) stop() {
	if t.token != 0 {
		t.m.app.locks.Stop(t.token)
		t.token = 0
	}
}

// wait calls acquire with a context that also ends with the epoch of an unordered turn. A turn that
// has an order number must run even if this replica stops being the primary.
func (t *Turn) wait(ctx context.Context, acquire func(context.Context) error) error {
	began := time.Now()
	defer func() { t.waited += time.Since(began) }()

	if t.epoch == nil || t.entry.OrderNum != 0 {
		return acquire(ctx)
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(t.epoch, cancel)()
	return acquire(ctx)
}

// A Reader is a read-only handler's permission to use a processor.
type Reader struct {
	app    *App
	method *Method
	token  locks.Token
	began  time.Duration
	waited bool
}

// StartRead waits until a read-only handler may run. The error is that of ctx, or an
// *admission.Error. Otherwise the caller must call Stop. The handler needs a token, which limits
// how many run at once; 0 means that none was free.
func (m *Machine) StartRead(ctx context.Context, i *Invocation, from Arrival) (r Reader, err error) {
	a := m.app
	brief := i.Method.cost.IsFast()
	r = Reader{app: a, method: i.Method, token: a.locks.TryStart(brief, false)}
	r.waited = r.token == 0
	if r.waited {
		request := &locks.Request{Method: i.Method.Name, Call: a.describeCall(ctx, i.Method, i.Caller, from)}
		r.token, err = a.locks.Start(ctx, request, brief, false)
	}
	r.began = a.clock()
	return r, err
}

// Stop records that the handler has returned.
func (r Reader) Stop() {
	took := r.app.clock() - r.began
	r.app.locks.Stop(r.token)
	r.method.cost.Observe(took)
	if r.waited {
		r.method.observeRunTime(took)
	}
}

// SetCredit sets how many more calls may start at the primary. It does not block.
func (m *Machine) SetCredit(calls int) { m.app.locks.SetCredit(calls) }

// SetBarrier calls locks.Table.SetBarrier.
func (m *Machine) SetBarrier(f func()) { m.app.locks.SetBarrier(f) }
