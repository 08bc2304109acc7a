package nested

import (
	"errors"
	"log/slog"
	"time"

	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// maxBatch is how many one-way calls to one group are in flight together.
	maxBatch = 256
	// deliveryRetryInterval is the delay after the outbox has found no connection or no session.
	deliveryRetryInterval = 250 * time.Millisecond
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

// deliver sends the committed calls to target, until none is left or the epoch ends.
func (s *Sender) deliver(target string) {
	for batch := s.nextBatch(target); len(batch) > 0; batch = s.nextBatch(target) {
		switch err := s.deliverBatch(target, batch); {
		case s.ctx.Err() != nil || errors.As(err, new(interruptedError)):
			return
		case err != nil:
			s.log.RateLimited(s.cfg.Clock(), slog.LevelWarn, "cannot deliver the outbox; retrying",
				"target", target, "err", err)
			select {
			case <-time.After(deliveryRetryInterval):
			case <-s.ctx.Done():
				return
			}
		}
	}
}

// nextBatch returns the calls of an interrupted batch, or else the oldest committed calls. If there
// are none, it records that deliver has stopped.
func (s *Sender) nextBatch(target string) []*pb.OneWayCall {
	s.caller.mu.Lock()
	defer s.caller.mu.Unlock()
	var ticketed, committed []*pb.OneWayCall
	for m := range s.caller.outbox.all(target) {
		switch {
		case !m.committed:
		case s.caller.tickets[m.id] != nil:
			ticketed = append(ticketed, m.call)
		case len(committed) < maxBatch:
			committed = append(committed, m.call)
		}
	}
	if len(ticketed) > 0 {
		return ticketed
	}
	if len(committed) == 0 {
		delete(s.delivering, target)
	}
	return committed
}

func (s *Sender) deliverBatch(target string, batch []*pb.OneWayCall) (err error) {
	callee := s.cfg.Callees.find(target)
	if callee == nil {
		return errNoConnection
	}
	ids := make([]CallID, len(batch))
	for i, call := range batch {
		ids[i] = idFromProto(call.GetCall())
	}
	g := s.inherit(callee, ids...)
	if len(g.tickets) < len(ids) {
		open := func(ch turn.Channel) (turn.Session, error) { return ch.Open(s.ctx) }
		if g, err = s.issue(route{callee, true}, open, ids...); err != nil {
			return err
		}
	}
	if err := s.awaitStable(s.ctx, g.loggedBy); err != nil {
		return err
	}
	results := g.tickets[0].Channel.Deliver(batch, g.tickets)
	if s.ctx.Err() != nil || g.callee.IsClosed() {
		return errNoConnection
	}
	return s.finishBatch(g.tickets[0].Session, batch, results)
}

// finishBatch removes the calls from the outbox, except those that need a new session.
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
