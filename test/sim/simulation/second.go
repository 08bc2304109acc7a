package simulation

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// drawSecondGroup adds a second group, with its own clients, faults and checks. Both groups are
// banks, and the first group's handlers move money between them. Some of the second group's client
// faults hit the first group's primary instead, and some crashes hit both primaries at once.
func (p *Plan) drawSecondGroup(d rng) {
	s := draw(p.Seed+1<<40, p.Liveness)
	s.Hostile = false
	s.IdleTime = p.IdleTime
	if s.Scope == Backup {
		s.Scope = Replicas // nested calls wait for backups, so the latency check does not apply
	}
	p.Workload, s.Workload = "bank", "bank"
	for _, disks := range []*journal.Durability{&p.Disks, &s.Disks} {
		if *disks == journal.Async {
			*disks = journal.Sync // otherwise a power cut makes the groups inconsistent
		}
	}
	p.Load = max(p.Load, s.Load)
	p.HealAt = max(p.HealAt, s.HealAt)
	s.Load = p.Load
	s.HealAt = p.HealAt
	for _, f := range s.Faults {
		for i, h := range f.Hosts {
			if strings.HasPrefix(h, "client") && !strings.HasPrefix(f.Kind, "client") && d.percent(50) {
				f.Hosts[i] = caller
			}
		}
	}
	for range 1 + d.IntN(2) {
		f := Fault{At: d.between(50*time.Millisecond, p.HealAt), For: d.between(time.Millisecond, 3*time.Second),
			Kind: oneOf(d, "drop", "drop", "reset", "slow"), Hosts: []string{caller, oneOf(d, "primary", "backup0")},
			Mode: oneOf(d, "both", "out", "in"), Extra: d.between(time.Millisecond, 100*time.Millisecond)}
		s.Faults = append(s.Faults, f)
	}
	for _, f := range p.Faults {
		if f.Kind == "crash" && d.percent(30) {
			f.At += d.between(0, 2*time.Millisecond)
			f.Hosts = []string{"primary"}
			s.Faults = append(s.Faults, f)
		}
	}
	slices.SortFunc(s.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
	p.Second = &s
}

// caller is the role of the first group's primary in the second group's faults.
const caller = "caller"

// phase is a point in one group's run that the other group can wait for.
type phase struct {
	reached chan struct{}
	signal  func()
}

func newPhase() phase {
	c := make(chan struct{})
	return phase{c, sync.OnceFunc(func() { close(c) })}
}

// MoveResult is the result of a handler's nested call to the second group.
type MoveResult struct {
	Code codes.Code `json:",omitempty"`
	Text string     // the JSON reply or the error message
}

// queued is the result of a one-way call, which has no reply.
var queued = MoveResult{codes.Unknown, "queued in the outbox"}

// nestedClient connects a replica to the group that its handlers call. It has its own host on that
// group's network.
type nestedClient struct {
	to   *run
	host string
	conn *grpc.ClientConn
}

// dialCallee connects a starting replica to the group that it calls. It returns nil without one.
func (r *run) dialCallee() *nestedClient {
	host := fmt.Sprint(caller, r.processes)
	if r.plan.Mutual != nil {
		return &nestedClient{to: r.other(), host: host, conn: r.dialMutual(host)}
	}
	if r.second == nil {
		return nil
	}
	a := &nestedClient{to: r.second, host: host}
	a.conn = a.to.cluster.Dial(a.host, r.dialOptions()...)
	return a
}

// nestedClient returns replica i's connection to the other group, or nil.
func (r *run) nestedClient(i int) *nestedClient { return r.cluster.State(i).(*Service).nested }

// inject mirrors a fault of the replica's process on the other group's network. c may be nil.
func (c *nestedClient) inject(fault func(n *simnet.Network, host string)) {
	if c != nil {
		fault(c.to.cluster.Network(), c.host)
	}
}

// move makes the nested call that credits or debits an account in the second group.
func (c *nestedClient) move(ctx context.Context, r Request) MoveResult {
	began := c.to.elapsed()
	if r.Nested == oneWay {
		err := c.conn.Invoke(ctx, fullMethod(oneWay), r.nested().message(), new(emptypb.Empty))
		c.to.recordMove(r.ID, span{began, began}, false)
		if err != nil {
			return MoveResult{status.Code(err), err.Error()}
		}
		return queued
	}
	reply, err := Invoke(ctx, c.conn, r.nested())
	c.to.recordMove(r.ID, span{began, c.to.elapsed()}, err == nil)
	if err != nil {
		c.to.recordMoveError(r.ID, err)
		return MoveResult{status.Code(err), err.Error()}
	}
	return MoveResult{Text: text(reply)}
}

// nested returns the request that the second group executes for a move.
func (r Request) nested() Request {
	return Request{ID: "moved by " + r.ID, Op: "add", Cell: int(r.A), A: r.B, Variant: Variant{Method: r.Nested}}
}

// recordMove narrows the interval in which a nested call took effect: after the first replica made
// the call and before any replica received its reply. An error gives no such bound, because a
// replica that is shutting down also receives one.
func (r *run) recordMove(id string, when span, succeeded bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	known, ok := r.moves[id]
	switch {
	case !ok:
		known = move{span: when, succeeded: succeeded, failed: map[string]time.Duration{}}
	case succeeded && known.succeeded:
		known.to = min(known.to, when.to)
	case succeeded:
		known.to = when.to
		known.succeeded = true
	case !known.succeeded:
		known.to = max(known.to, when.to)
	}
	known.from = min(known.from, when.from)
	r.moves[id] = known
}

// recordMoveError records when a nested call first returned err. It must follow recordMove.
func (r *run) recordMoveError(id string, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if failed := r.moves[id].failed; failed[err.Error()] == 0 {
		failed[err.Error()] = r.elapsed()
	}
}

// move records the interval of a nested call and whether it succeeded on any replica.
type move struct {
	span
	succeeded bool
	failed    map[string]time.Duration // by error message, when a replica first received it
}

// nestedCalls reconstructs the nested calls from the first group's ledger, so that they can be
// checked as part of the second group's history.
func (r *Record) nestedCalls() (calls []Call) {
	for _, e := range r.Replicas[0].Ledger {
		if e.Request.Op != "move" {
			continue
		}
		when := r.Second.Moves[e.Request.ID]
		c := Call{Worker: -1000, Host: "the first group", Request: e.Request.nested(), Stable: true,
			Began: when.from, Ended: when.to, FirstFailed: when.failed[e.Move.Text]}
		c.setResult(e.Move)
		c.Withheld = r.isWithheld(c)
		calls = append(calls, c)
	}
	for _, request := range r.discardedMoves() {
		when := r.Second.Moves[request.ID]
		calls = append(calls, Call{Worker: -1000, Host: "the first group", Request: request.nested(), Stable: true,
			Began: when.from, Ended: when.to, Outcome: Unknown, Code: codes.Canceled,
			Err: status.Error(codes.Canceled, "the first group has discarded the result")})
	}
	return calls
}

// isWithheld reports whether the first group held back the nested call c, which was pending at an
// accepted loss. The outcome is unknown, because the call may have left under a ticket that the new
// primary does not know to be stable.
func (r *Record) isWithheld(c Call) bool {
	if c.Code != codes.Unknown || !strings.Contains(c.Err.Error(), "nested call not sent") {
		return false
	}

	offset := r.Second.Began.Sub(r.Began) // converts to the first group's clock
	return slices.ContainsFunc(r.AcceptedLosses, func(loss acceptedLoss) bool {
		return r.mayHoldBack(loss, c.Began+offset) && c.FirstFailed+offset >= loss.from
	})
}

// setResult sets the outcome of a nested call.
func (c *Call) setResult(result MoveResult) {
	c.Code = result.Code
	if c.Code != codes.OK {
		c.Outcome = outcomeOf(c.Code)
		c.Err = status.Error(c.Code, result.Text)
	} else if err := json.Unmarshal([]byte(result.Text), &c.Reply); err != nil {
		c.Outcome = Unexpected
		c.Err = err
	}

	if c.Code == codes.Aborted && c.brokeDeadlock() { // checkMutual requires a cause
		c.Outcome = Rejected
	}
}

// discardedMoves returns the moves whose writes the state quota discarded after their nested calls.
// No transaction spans two groups, so the nested calls stay executed. A one-way call is discarded
// with the writes.
func (r *Record) discardedMoves() (moves []Request) {
	for _, c := range r.Calls {
		if c.Request.Op != "move" || c.Request.Nested == oneWay || c.Outcome != Unknown {
			continue
		}

		// A retry, or a new primary, may have found space.
		isCommitted := slices.ContainsFunc(r.Replicas[0].Ledger, func(e Entry) bool {
			return e.Request.ID == c.Request.ID
		})
		if !isCommitted && r.Coverage.wasDiscarded(c.Request.ID) {
			moves = append(moves, c.Request)
		}
	}
	return moves
}

// checkSecondGroup checks that the second group executed each nested call at most once, with the
// result that the first group recorded, and that the total balance is unchanged.
func (v *verifier) checkSecondGroup(timeout time.Duration) {
	one := v.rec
	two := v.rec.Second
	two.Calls = append(two.Calls, one.nestedCalls()...)
	for _, f := range Check(two, timeout) {
		v.failf("second group: %s", f)
	}
	for event, n := range two.Coverage.Counts() {
		one.Coverage.add(event, n)
	}
	if len(two.Replicas) == 0 {
		return
	}
	v.checkOutbox()
	v.checkMutual()
	money := int64(0)
	arrived := map[string]bool{}
	for _, e := range two.Replicas[0].Ledger {
		arrived[e.Request.ID] = true
	}
	for i := range (Cells{}) {
		money += one.Replicas[0].Cells[i] + two.Replicas[0].Cells[i]
	}
	for _, e := range one.Replicas[0].Ledger {
		if e.Request.Op != "move" {
			continue
		}
		one.Coverage.add(moved, 1)
		if !arrived[e.Request.nested().ID] { // the nested call failed, so only the first group's balance changed
			one.Coverage.add(notMoved, 1)
			money += e.Request.B
		}
	}
	for _, request := range one.discardedMoves() {
		if arrived[request.nested().ID] { // only the second group's balance changed
			money -= request.B
		}
	}
	if had := int64(2 * initialBalance * len(Cells{})); money != had && !two.Loss.Possible {
		v.failf("total balance of both groups changed from %d to %d", had, money)
	}
}

// nestedClientOf is like nestedClient but takes a host name. It returns nil for a client host.
func (r *run) nestedClientOf(host string) *nestedClient {
	if !isReplica(host) {
		return nil
	}
	return r.nestedClient(hostIndex(host))
}

// with adds the second group's record to the first one's.
func (r Record) with(second *Record) Record {
	r.Second = second
	for _, m := range second.Trace {
		r.Trace = append(r.Trace, TraceEvent{m.At + second.Began.Sub(r.Began), "second: " + m.Text})
	}
	slices.SortStableFunc(r.Trace, func(a, b TraceEvent) int { return cmp.Compare(a.At, b.At) })
	return r
}
