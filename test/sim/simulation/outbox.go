package simulation

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
)

// A Rejection is a period in which a group fails the other group's one-way calls.
type Rejection struct {
	At, For time.Duration
	Code    codes.Code
	// InHandler fails the calls after their writes, instead of in a server interceptor. It needs
	// tables, which roll the writes back.
	InHandler bool `json:",omitempty"`
}

const (
	rejectionText  = "the receiver rejects one-way calls for a while"
	outboxRejected = "an interceptor rejected a call from the outbox"
	outboxUndone   = "a handler failed a call from the outbox temporarily"
)

// drawRejections makes most receivers of an outbox reject its calls for a while.
func (p *Plan) drawRejections(d rng) {
	if p.Second == nil || p.Keys == nil {
		return
	}
	for range oneOf(d, 0, 1, 2, 3) {
		p.Second.Rejections = append(p.Second.Rejections, Rejection{
			At: d.between(0, p.HealAt), For: d.between(time.Millisecond, oneOf(d, 50*time.Millisecond, 5*time.Second)),
			Code:      oneOf(d, codes.Unauthenticated, codes.Unimplemented, codes.ResourceExhausted, codes.Unavailable),
			InHandler: p.Second.Keys != nil && d.percent(60),
		})
	}
}

// rejection returns the error with which the given place currently fails one-way calls, or nil.
func (r *run) rejection(inHandler bool) error {
	for _, f := range r.plan.Rejections {
		if now := r.elapsed(); f.InHandler == inHandler && f.At <= now && now < min(f.At+f.For, r.plan.HealAt) {
			r.coverage.add(map[bool]string{false: outboxRejected, true: outboxUndone}[inHandler], 1)
			return status.Error(f.Code, rejectionText)
		}
	}
	return nil
}

// rejectOneWay is the called group's server interceptor.
func (r *run) rejectOneWay(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	if info.FullMethod == fullMethod(oneWay) {
		if err := r.rejection(false); err != nil {
			return nil, err
		}
	}
	return next(ctx, req)
}

// failOneWay ends the handler of a one-way call. It decides in a side effect, so that all replicas
// agree.
func (r *run) failOneWay(ctx context.Context) error {
	for _, f := range r.plan.Rejections {
		if f.InHandler {
			_, err := understudy.SideEffect(ctx, "reject", func(context.Context) ([]byte, error) {
				return nil, r.rejection(true)
			})
			return err
		}
	}
	return nil
}

// outboxFailure describes a call that has become a dead letter.
type outboxFailure struct{ method, key, err string }

// isPoison is like verifier.isPoison. The dead letter reports the call's unknown outcome.
func (f outboxFailure) isPoison(disks journal.Durability) bool {
	return strings.Contains(f.err, " crashed in succession") && disks != journal.InMemory
}

// recordOutboxFailure saves a log record about a call that has left the outbox.
func (c *counts) recordOutboxFailure(r slog.Record) {
	attrs := map[string]string{}
	r.Attrs(func(a slog.Attr) bool {
		attrs[a.Key] = a.Value.String()
		return true
	})
	c.mu.Lock()
	defer c.mu.Unlock()
	c.outboxFailures = append(c.outboxFailures, outboxFailure{attrs["method"], attrs["key"], attrs["err"]})
}

func (c *counts) copyOutboxFailures() []outboxFailure {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.outboxFailures)
}

// checkOutbox checks that every committed one-way call was executed, that the calls of one key were
// executed in order, and that no temporary rejection failed a call. The second group's own checks
// find a call that was executed twice.
//
// No run lasts long enough for a call to fail, or to stay pending, unless the second group loses
// data. Such a loss can also remove calls that it has executed.
func (v *verifier) checkOutbox() {
	one := v.rec
	two := v.rec.Second
	explained := v.checkDeadLetters(one, two)
	arrived := map[string]int{} // 1-based index in the second group's ledger
	for i, e := range two.Replicas[0].Ledger {
		arrived[e.Request.ID] = i + 1
	}
	latest := map[[2]int]int{} // by the sending and the receiving cell
	for _, e := range one.Replicas[0].Ledger {
		if e.Request.Op != "move" || e.Move != queued {
			continue
		}
		call := e.Request.nested()
		at := arrived[call.ID]
		cells := [2]int{e.Request.Cell, call.Cell}
		one.Coverage.add(outboxArrived, boolToInt(at > 0))
		switch {
		case two.Loss.Possible:
		case at == 0 && explained > 0:
			explained--
		case at == 0:
			v.failf("outbox: the one-way call of %+v was never executed", e)
		case at < latest[cells]:
			v.failf("outbox: the one-way call of %+v overtook an earlier one", e)
		}
		latest[cells] = at
	}
}

// checkDeadLetters checks that no call in the outbox of from has failed without a cause. It returns
// the number of poison calls and of held calls, each of which may explain one call that was never
// executed.
func (v *verifier) checkDeadLetters(from, to *Record) (explained int) {
	for _, f := range from.Coverage.outboxFailures {
		poison := f.isPoison(to.Plan.Disks)
		explained += boolToInt(poison)

		wasRejected := strings.Contains(f.err, rejectionText)
		hasCause := to.Loss.Possible || poison
		if wasRejected || !hasCause {
			v.failf("outbox: a call failed: %s", f.err)
		}
	}
	// A primary that loses its epoch may leave a dead letter without having logged its cause.
	logged := len(from.Coverage.outboxFailures)
	mayFail := to.Loss.Possible || to.Plan.Disks != journal.InMemory
	switch {
	case from.DeadCalls <= logged:
	case from.Coverage.Counts()[forcedByCommand] > 0, from.Coverage.Counts()[reattachedAfterLoss] > 0:
		// A forced recovery holds each unsent call for an operator, because a lost entry may have
		// sent it.
		explained += from.DeadCalls - logged
	case !mayFail:
		v.failf("outbox: %d calls are dead letters", from.DeadCalls)
	}
	return explained
}
