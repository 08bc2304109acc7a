package nested

import (
	"cmp"
	"errors"
	"log/slog"
	"math"
	"slices"
	"time"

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

var errNoConnection = errors.New("this replica has no open connection to the group; pass one to replica.WithCallees")

// post adds a call to the outbox, where it stays until its turn commits and the callee executes it.
func (s *Sender) post(id CallID, call *pb.OneWayCall) error {
	call.Call = id.toProto()
	return s.update(func() error {
		if err := s.caller.outbox.checkQuota(call); err != nil {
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
	results  []turn.EffectResult // nil unless they are in the log
}

// pendingCall is a committed call of the outbox.
type pendingCall struct {
	id       CallID
	call     *pb.OneWayCall
	ticketed string // the group of its ticket, if it has one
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
		if t := d.caller.tickets[m.id]; t != nil && m.committed {
			pending = append(pending, pendingCall{m.id, m.call, t.session.target})
		} else if m.committed {
			pending = append(pending, pendingCall{id: m.id, call: m.call})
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
		i, batches = len(batches), append(batches, &batch{to: to})
	}
	switch b := batches[i]; {
	case p.ticketed != "" && !b.ticketed:
		b.calls, b.ticketed = []*pb.OneWayCall{p.call}, true
	case p.ticketed != "", !b.ticketed && len(b.calls) < maxBatch:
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
		if err := d.deliverBatch(b); err != nil {
			d.report(err)
			select {
			case <-time.After(deliveryRetryInterval):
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

func (s *Sender) deliverBatch(b *batch) (err error) {
	ids := make([]CallID, len(b.calls))
	for i, call := range b.calls {
		ids[i] = idFromProto(call.GetCall())
	}
	g := s.inherit(b.to, ids...)
	if len(g.tickets) < len(ids) {
		open := func(ch turn.Channel) (turn.Session, error) { return ch.Open(s.ctx) }
		if g, err = s.issue(route{b.to, true}, open, ids...); err != nil {
			return err
		}
	}
	if err := s.awaitStable(s.ctx, g.loggedBy); err != nil {
		return err
	}
	results := g.tickets[0].Channel.Deliver(b.calls, g.tickets)
	if s.ctx.Err() != nil || g.callee.IsClosed() {
		return errNoConnection
	}
	if err = s.finishBatch(g.tickets[0].Session, b.calls, results); err == nil {
		b.results = results
	}
	return err
}

// finishBatch removes the calls from the outbox, except those that need a new ticket.
func (s *Sender) finishBatch(sess turn.Session, batch []*pb.OneWayCall, results []turn.EffectResult) error {
	u, ended := new(pb.CallerUpdate), false
	for i, res := range results {
		call := batch[i]
		if ended = ended || res.SessionEnded; res.NotExecuted {
			u.Requeued = append(u.Requeued, call.GetCall())
			continue
		}
		if u.Finished = append(u.Finished, call.GetCall()); res.Err != nil {
			s.log.RateLimited(s.cfg.Clock(), slog.LevelWarn, "one-way call failed",
				"target", call.GetTarget(), "method", call.GetMethod(), "err", res.Err)
		}
	}
	if ended {
		return s.retire(sess, u)
	}
	return s.commit(u)
}
