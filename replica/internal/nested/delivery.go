package nested

import (
	"cmp"
	"errors"
	"log/slog"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/retry"
	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// maxBatch is how many one-way calls to one group are in flight together.
	maxBatch = 256
	// deliveryRetryInterval is the delay after the outbox has found no connection or no session.
	deliveryRetryInterval = 250 * time.Millisecond
	// shardPollInterval is how often the outbox looks for calls to other shards while one is busy.
	shardPollInterval = 10 * time.Millisecond
	// anySlot stands for all slots.
	anySlot = math.MaxInt
)

var (
	errNoConnection = errors.New("this replica has no open connection to the group; pass one to replica.WithCallees")
	errHidden       = errors.New("the call was not executed, but a server interceptor removed its error")
)

// post adds a call to the outbox, where it stays until its turn commits and the callee executes it.
func (s *Sender) post(id CallID, call *pb.OneWayCall, fromOutbox bool) error {
	call.Call, call.PostedAt = id.toProto(), time.Now().UnixMicro()
	return s.update(func() error {
		if err := s.caller.outbox.checkQuota(call, fromOutbox); err != nil {
			return err
		}
		_, err := s.append(&pb.CallerUpdate{Posted: []*pb.OneWayCall{call}})
		return err
	})
}

// isPosted reports whether an earlier primary has added the call to the outbox.
func (s *Sender) isPosted(id CallID) bool {
	s.caller.mu.Lock()
	defer s.caller.mu.Unlock()
	return s.caller.outbox.byID[id] != nil
}

// startDelivery runs deliver unless it is running. The caller must hold caller.mu.
func (s *Sender) startDelivery(target string) {
	if !s.delivering[target] && s.ctx.Err() == nil && !s.cfg.TurnsOnly {
		s.delivering[target] = true
		go s.deliver(target)
	}
}

// A delivery sends the committed calls to one target. It has at most one batch in flight per group.
// Only the goroutine that runs deliver uses it.
type delivery struct {
	*Sender
	target  string
	busy    map[string]bool // the groups that have a batch in flight
	flying  map[CallID]bool // the calls of those batches
	routes  map[CallID]turn.Route
	results chan *batch
}

// A batch is a list of calls to one group that get their tickets together.
type batch struct {
	to       turn.Callee
	calls    []*pb.OneWayCall
	ticketed bool
	probe    bool                // the only call has failed before, and later calls would be postponed behind it
	results  []turn.EffectResult // nil unless they are in the log
}

// pendingCall is a committed call of the outbox.
type pendingCall struct {
	id       CallID
	call     *pb.OneWayCall
	ticketed string // the group of its ticket, if it has one
	failing  bool   // the call has failed temporarily
}

// deliver sends the committed calls to target, until none is left or the epoch ends.
func (s *Sender) deliver(target string) {
	d := &delivery{Sender: s, target: target, busy: map[string]bool{}, flying: map[CallID]bool{},
		routes: map[CallID]turn.Route{}, results: make(chan *batch)}
	for s.ctx.Err() == nil {
		pending := d.pendingCalls()
		if len(pending) == 0 && len(d.busy) == 0 {
			return
		}
		var poll <-chan time.Time
		switch sharded, err := d.dispatch(pending); {
		case err != nil:
			d.report(err)
			poll = time.After(deliveryRetryInterval)
		case sharded:
			poll = time.After(shardPollInterval)
		}
		select {
		case b := <-d.results:
			d.finish(b)
		case <-poll:
		case <-s.ctx.Done():
		}
	}
}

func (d *delivery) report(err error) {
	if d.ctx.Err() == nil && !errors.As(err, new(interruptedError)) {
		d.log.RateLimited(d.cfg.Clock(), slog.LevelWarn, "cannot deliver the outbox; retrying",
			"target", d.target, "err", err)
	}
}

// pendingCalls returns the committed calls, oldest first. If there are none and no batch is in
// flight, it records that deliver has stopped.
func (d *delivery) pendingCalls() (pending []pendingCall) {
	d.caller.mu.Lock()
	defer d.caller.mu.Unlock()
	for m := range d.caller.outbox.all(d.target) {
		p := pendingCall{id: m.id, call: m.call, failing: m.backoff > 0}
		if t := d.caller.tickets[m.id]; t != nil {
			p.ticketed = t.session.target
		}
		if m.committed {
			pending = append(pending, p)
		}
	}
	if len(pending) == 0 && len(d.busy) == 0 {
		delete(d.delivering, d.target)
	}
	return pending
}

// dispatch starts a batch for each group that has calls and is not busy. The calls of an
// interrupted batch go first, to the group of their tickets.
//
// A sharded service gets one call of a slot at a time. Otherwise a group that is about to install
// the slot could answer the first call with Moved and execute the second.
func (d *delivery) dispatch(pending []pendingCall) (sharded bool, err error) {
	callee := d.cfg.Callees.find(d.target)
	if callee == nil {
		return false, errNoConnection
	}
	if sharded, err = callee.Connect(d.ctx); err != nil {
		return false, err
	}
	var batches []*batch
	blocked := map[int]bool{} // slots with an earlier call
	for _, p := range pending {
		to, waits := callee, d.flying[p.id]
		if sharded && !blocked[anySlot] {
			to, waits, err = d.locate(callee, p, blocked)
		} else if sharded {
			waits = true
		}
		if p.ticketed != "" {
			to, waits = cmp.Or(callee.Shard(p.ticketed), callee), d.flying[p.id]
		}
		if !waits && !d.busy[to.Name()] {
			batches = addToBatch(batches, to, p)
		}
	}
	for _, b := range batches {
		d.start(b)
	}
	return sharded, err
}

// locate returns the shard for a call, or that the call has to wait.
func (d *delivery) locate(
	callee turn.Callee, p pendingCall, blocked map[int]bool,
) (_ turn.Callee, waits bool, _ error) {
	way := d.routeOf(callee, p.id, p.call)
	to, slot, err := way.Locate(d.ctx)
	if err != nil { // the slot is unknown, so no later call may pass
		blocked[anySlot] = true
		return nil, true, err
	}
	waits = d.flying[p.id] || blocked[slot] || !way.IsDue()
	blocked[slot] = true
	return to, waits, nil
}

func (d *delivery) routeOf(callee turn.Callee, id CallID, call *pb.OneWayCall) turn.Route {
	if d.routes[id] == nil {
		d.routes[id] = callee.RouteOneWay(call)
	}
	return d.routes[id]
}

func addToBatch(batches []*batch, to turn.Callee, p pendingCall) []*batch {
	i := slices.IndexFunc(batches, func(b *batch) bool { return b.to.Name() == to.Name() })
	if i < 0 {
		i, batches = len(batches), append(batches, &batch{to: to, probe: p.failing})
	}
	switch b := batches[i]; {
	case p.ticketed != "" && !b.ticketed:
		b.calls, b.ticketed = []*pb.OneWayCall{p.call}, true
	case p.ticketed != "", len(b.calls) == 0, !b.ticketed && !b.probe && len(b.calls) < maxBatch:
		b.calls = append(b.calls, p.call)
	}
	return batches
}

// start sends a batch in a new goroutine, which delays its result after a failure.
func (d *delivery) start(b *batch) {
	d.busy[b.to.Name()] = true
	for _, call := range b.calls {
		d.flying[idFromProto(call.GetCall())] = true
	}
	go func() {
		delay, err := d.deliverBatch(b)
		if err != nil {
			d.report(err)
			delay = deliveryRetryInterval
		}
		if delay > 0 {
			select {
			case <-time.After(delay):
			case <-d.ctx.Done():
			}
		}
		select {
		case d.results <- b:
		case <-d.ctx.Done():
		}
	}()
}

func (d *delivery) finish(b *batch) {
	delete(d.busy, b.to.Name())
	for i, call := range b.calls {
		id := idFromProto(call.GetCall())
		if delete(d.flying, id); b.results != nil && b.results[i].Moved {
			d.routeOf(b.to, id, call).Redirect(b.results[i])
		} else {
			delete(d.routes, id)
		}
	}
}

// deliverBatch sends a batch and logs its results. It returns the delay before the next batch.
func (s *Sender) deliverBatch(b *batch) (delay time.Duration, err error) {
	ids := make([]CallID, len(b.calls))
	for i, call := range b.calls {
		ids[i] = idFromProto(call.GetCall())
	}
	g := s.inherit(b.to, ids...)
	if len(g.tickets) < len(ids) {
		open := func(ch turn.Channel) (turn.Session, error) { return ch.Open(s.ctx) }
		if g, err = s.issue(route{b.to, true}, open, ids...); err != nil {
			return 0, err
		}
	}
	if err := s.awaitStable(s.ctx, g.loggedBy); err != nil {
		return 0, err
	}
	results := g.tickets[0].Channel.Deliver(b.calls, g.tickets, s.resendRejected)
	if s.ctx.Err() != nil || g.callee.IsClosed() {
		return 0, errNoConnection
	}
	if delay, err = s.finishBatch(g.tickets[0].Session, b.calls, results); err == nil {
		b.results = results
	}
	return delay, err
}

// finishBatch removes the calls from the outbox, except those that need a new ticket. Only the
// first retryable call uses up its backoff, because the callee postpones the later ones behind it.
func (s *Sender) finishBatch(
	sess turn.Session, batch []*pb.OneWayCall, results []turn.EffectResult,
) (delay time.Duration, err error) {
	u, ended := new(pb.CallerUpdate), false
	first := slices.IndexFunc(results, func(res turn.EffectResult) bool { return res.Retryable })
	for i, res := range results {
		call, resend := batch[i], res.NotExecuted || res.Retryable
		if res.Retryable && res.Err == nil {
			res.Err = errHidden
		}
		if i == first {
			delay, resend = s.backOff(call, res.Err)
		}
		if ended = ended || res.SessionEnded; resend {
			u.Requeued = append(u.Requeued, call.GetCall())
			continue
		}
		if u.Finished = append(u.Finished, call.GetCall()); res.Err != nil {
			s.cfg.Failures.Add(1)
			s.log.Error("outbox call failed", append(logAttrs(call), "err", res.Err)...)
		}
	}
	if ended {
		return delay, s.retire(sess, u)
	}
	return delay, s.commit(u)
}

// resendRejected implements turn.ResendFunc.
func (s *Sender) resendRejected(call *pb.OneWayCall, err error) (delay time.Duration, ok bool) {
	if !retry.IsTemporary(status.Code(err), retry.Rejected) {
		return 0, false
	}
	return s.backOff(call, err)
}

// backOff returns the delay after a temporary failure, or false if the call has timed out.
func (s *Sender) backOff(call *pb.OneWayCall, err error) (delay time.Duration, ok bool) {
	if delay, ok = s.caller.nextDelay(idFromProto(call.GetCall())); ok {
		s.log.RateLimited(s.cfg.Clock(), slog.LevelWarn, "outbox call failed temporarily; resending",
			append(logAttrs(call), "err", err)...)
	}
	return delay, ok
}

func (c *Caller) nextDelay(id CallID) (delay time.Duration, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.outbox.byID[id]
	if e == nil { // a later primary has finished the call
		return deliveryRetryInterval, true
	}
	m := e.Value.(*message)
	if delay, ok = m.backoff.Next(); !ok {
		return 0, false
	}
	m.backoff += retry.Backoff(delay)
	return delay, true
}

func logAttrs(call *pb.OneWayCall) []any {
	return []any{"target", call.GetTarget(), "method", call.GetMethod(), "order_num", call.GetCall().GetTurn(),
		"effect", call.GetCall().GetEffectIndex()}
}
