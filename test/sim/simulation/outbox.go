package simulation

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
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
	outboxHeldBack = "an accepted loss held back a call in the outbox"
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
	excused := v.checkDeadLetters(one, two)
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
		case at == 0 && excused[call.ID]:
			continue // the later calls must still follow the last one that has arrived
		case at == 0:
			v.failf("outbox: the one-way call of %+v was never executed", e)
		case at < latest[cells]:
			v.failf("outbox: the one-way call of %+v overtook an earlier one", e)
		}
		latest[cells] = at
	}
}

// checkDeadLetters checks that no call in the outbox of from has failed without a cause. It returns
// the IDs of the poison calls and of the held calls, which may never have been executed.
func (v *verifier) checkDeadLetters(from, to *Record) (excused map[string]bool) {
	logged := map[string]outboxFailure{} // by key
	for _, f := range from.Coverage.outboxFailures {
		logged[f.key] = f

		wasRejected := strings.Contains(f.err, rejectionText)
		hasCause := to.Loss.Possible || f.isPoison(to.Plan.Disks)
		if wasRejected || !hasCause {
			v.failf("outbox: a call failed: %s", f.err)
		}
	}

	// A primary that loses its epoch may leave a dead letter without having logged its cause.
	mayFail := to.Loss.Possible || to.Plan.Disks != journal.InMemory

	excused = map[string]bool{}
	for _, c := range from.DeadCalls {
		failure, isLogged := logged[c.key]
		switch {
		case isLogged:
			excused[c.id] = failure.isPoison(to.Plan.Disks)
		case from.isHeldBack(c):
			excused[c.id] = true
			from.Coverage.add(outboxHeldBack, 1)
		case !mayFail:
			v.failf("outbox: the call %q is among the dead letters without a cause", c.id)
		}
	}
	return excused
}

// checkOwnDeadLetters checks the calls that the workload Progress has made to its own service. Only
// an accepted loss or a poison call may leave one among the dead letters.
func (v *verifier) checkOwnDeadLetters() {
	for _, c := range v.rec.DeadCalls {
		isPoison := slices.ContainsFunc(v.rec.Coverage.outboxFailures, func(f outboxFailure) bool {
			return f.key == c.key && f.isPoison(v.rec.Plan.Disks)
		})
		if !isPoison && !v.rec.isHeldBack(c) {
			v.failf("outbox: the call with the key %q is among the dead letters without a cause", c.key)
		}
	}
}

// isHeldBack reports whether c waits for an operator because it was unsent at an accepted loss. A
// lost entry may have sent it.
func (r *Record) isHeldBack(c deadCall) bool {
	wasPending := func(loss acceptedLoss) bool { return r.mayHoldBack(loss, c.postedAt.Sub(r.Began)) }
	return c.code == codes.Unknown && slices.ContainsFunc(r.AcceptedLosses, wasPending)
}

// A deadCall is a dead letter in an outbox.
type deadCall struct {
	id       string // of its Request, if it has one
	key      string // of its row, as a log message shows it
	code     codes.Code
	postedAt time.Time
}

// readDeadCalls returns the dead letters in the outbox of the group's primary.
func (r *run) readDeadCalls() (dead []deadCall, err error) {
	read := func(ctx context.Context, c pb.AdminClient) error {
		keyed, keyedErr := r.scanDeadCalls(ctx, c, tables.Outbox)
		keyless, keylessErr := r.scanDeadCalls(ctx, c, tables.GroupOutbox)
		dead = slices.Concat(keyed, keyless)
		return errors.Join(keyedErr, keylessErr)
	}

	for i := range r.plan.Replicas {
		if r.cluster.Replica(i).Status().Outbox.Dead > 0 { // only a primary counts them
			primary, _ := r.cluster.View().Replica(r.replicaHost(i)) // without an address the command fails
			err = r.admin(context.Background(), primary, recoveryTimeout, read)
			break
		}
	}
	return dead, err
}

// scanDeadCalls returns the dead letters in one table of the outbox.
func (r *run) scanDeadCalls(ctx context.Context, c pb.AdminClient, table string) (dead []deadCall, _ error) {
	req := &pb.InspectRequest{Group: r.cluster.Group(), Local: true, Table: table}
	for {
		page, err := c.Inspect(ctx, req)
		if err != nil {
			return nil, err
		}

		for _, row := range page.GetRows() {
			call := new(pb.OneWayCall)
			if err := proto.Unmarshal(row.GetValue(), call); err != nil {
				return nil, err
			}
			id, err := requestIDOf(call)
			if err != nil {
				return nil, err
			}
			if call.GetDead() {
				dead = append(dead, deadCall{id: id, key: keytext.Show(string(row.GetKey())),
					code: codes.Code(call.GetCode()), postedAt: time.UnixMicro(call.GetPostedAt())})
			}
			req.After = row.GetKey()
		}

		if !page.GetMore() {
			return dead, nil
		}
	}
}

// requestIDOf returns the ID of the Request in a one-way call, or "" for a call of the workload
// Progress, whose messages have none.
func requestIDOf(call *pb.OneWayCall) (string, error) {
	if strings.HasPrefix(call.GetMethod(), progressService) {
		return "", nil
	}

	var message keyedRequest
	if err := proto.Unmarshal(call.GetMessage(), &message); err != nil {
		return "", err
	}
	var request Request
	err := json.Unmarshal([]byte(message.GetName()), &request)
	return request.ID, err
}
