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

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// This file has a second group, which the handlers of the first one call. It is a run beside the
// first one, with a plan, clients, faults and checks of its own. Both are banks, and money moves
// between their accounts.

// second draws the second group's plan. What parts clients from it may part the first group's
// primary from it instead, and some primaries of both die at once.
func (p *Plan) second(d dice) {
	s := draw(p.Seed+1<<40, p.Live)
	s.Hostile, s.Linger = false, p.Linger
	if s.Style == Backup {
		s.Style = Replicas // the calls of handlers wait for backups
	}
	p.Workload, s.Workload = "bank", "bank"
	for _, disks := range []*journal.Durability{&p.Disks, &s.Disks} {
		if *disks == journal.Async {
			*disks = journal.Sync // else one forgets what the other one knows
		}
	}
	p.Load, p.Heal = max(p.Load, s.Load), max(p.Heal, s.Heal)
	s.Load, s.Heal = p.Load, p.Heal
	for _, f := range s.Faults {
		for i, h := range f.Hosts {
			if strings.HasPrefix(h, "client") && !strings.HasPrefix(f.Kind, "client") && d.percent(50) {
				f.Hosts[i] = caller
			}
		}
	}
	for range 1 + d.IntN(2) {
		f := Fault{At: d.between(50*time.Millisecond, p.Heal), For: d.between(time.Millisecond, 3*time.Second),
			Kind: oneOf(d, "cut", "cut", "reset", "slow"), Hosts: []string{caller, oneOf(d, "primary", "backup0")},
			Way: oneOf(d, "both", "out", "in"), Extra: d.between(time.Millisecond, 100*time.Millisecond)}
		s.Faults = append(s.Faults, f)
	}
	for _, f := range p.Faults {
		if f.Kind == "crash" && d.percent(30) {
			f.At, f.Hosts = f.At+d.between(0, 2*time.Millisecond), []string{"primary"}
			s.Faults = append(s.Faults, f)
		}
	}
	slices.SortFunc(s.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
	p.Second = &s
}

// caller is the role of the first group's primary in the second group's faults.
const caller = "caller"

// phase is what one of two groups waits for, and the other one comes to.
type phase struct {
	come  chan struct{}
	comes func()
}

func newPhase() phase {
	c := make(chan struct{})
	return phase{c, sync.OnceFunc(func() { close(c) })}
}

// Told is what a handler was told by the second group.
type Told struct {
	Code codes.Code `json:",omitempty"`
	Said string     // the reply, or the error
}

// abroad is a process of the first group as a client of the second one: on a host of its own there.
type abroad struct {
	to   *run
	host string
	conn *grpc.ClientConn
}

// goesAbroad connects a process that starts.
func (r *run) goesAbroad() *abroad {
	if r.second == nil {
		return nil
	}
	r.processes++
	a := &abroad{to: r.second, host: fmt.Sprint(caller, r.processes)}
	a.conn = a.to.cluster.Dial(a.host, r.dialOptions()...)
	return a
}

// abroad is where a replica's process is in the second group's network.
func (r *run) abroad(i int) *abroad { return r.cluster.State(i).(*Service).abroad }

// suffers does to the process there what befalls it here.
func (a *abroad) suffers(what func(n *simnet.Network, host string)) {
	if a != nil {
		what(a.to.cluster.Network(), a.host)
	}
}

// move is what a handler does with money that goes to the second group, or comes from there.
func (a *abroad) move(ctx context.Context, r Request) Told {
	began := a.to.elapsed()
	reply, err := Invoke(ctx, a.conn, r.abroad())
	a.to.wasCalled(r.ID, span{began, a.to.elapsed()}, err == nil)
	if err != nil {
		return Told{status.Code(err), err.Error()}
	}
	return Told{Said: text(reply)}
}

// abroad is the part of a move that the second group executes.
func (r Request) abroad() Request {
	return Request{ID: "moved by " + r.ID, Op: "add", Cell: int(r.A), A: r.B}
}

// wasCalled notes when a handler's call was made: after the first replica asked for it, and before
// any was told what came of it. One that ends is told an error, which says nothing.
func (r *run) wasCalled(id string, when span, well bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	known, ok := r.moves[id]
	switch {
	case !ok:
		known = move{when, well}
	case well && known.well:
		known.to = min(known.to, when.to)
	case well:
		known.to, known.well = when.to, true
	case !known.well:
		known.to = max(known.to, when.to)
	}
	known.from = min(known.from, when.from)
	r.moves[id] = known
}

// move is when money was moved, and whether some handler was told that it was.
type move struct {
	span
	well bool
}

// moved are the calls of the first group's handlers, as the first group says that they were told,
// for the second group's check.
func (r *Record) moved() (calls []Call) {
	for _, e := range r.Replicas[0].Ledger {
		if e.Request.Op != "move" {
			continue
		}
		when := r.Second.Moves[e.Request.ID]
		c := Call{Worker: -1000, Host: "the first group", Request: e.Request.abroad(), Stable: true,
			Began: when.from, Ended: when.to, Code: e.Told.Code}
		if c.Code != codes.OK {
			c.Outcome, c.Err = outcomeOf(c.Code), status.Error(c.Code, e.Told.Said)
		} else if err := json.Unmarshal([]byte(e.Told.Said), &c.Reply); err != nil {
			c.Outcome, c.Err = Foreign, err
		}
		calls = append(calls, c)
	}
	return calls
}

// both holds two groups against each other: the second one has executed what the first one's
// handlers were told, once, and no money is lost or made.
func (v *verdict) both(patience time.Duration) {
	one, two := v.rec, v.rec.Second
	two.Calls = append(two.Calls, one.moved()...)
	for _, f := range Check(two, patience) {
		v.find("the second group: %s", f)
	}
	for what, n := range two.Coverage.Counts() {
		one.Coverage.add(what, n)
	}
	if len(two.Replicas) == 0 {
		return
	}
	money, arrived := int64(0), map[string]bool{}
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
		if !arrived[e.Request.abroad().ID] { // refused, as the handler was told
			one.Coverage.add(notMoved, 1)
			money += e.Request.B
		}
	}
	if had := int64(2 * opening * len(Cells{})); money != had && !two.Loss.May {
		v.find("both groups had %d, and have %d", had, money)
	}
}

// abroadOf is that of the replica on a host; nil for a client.
func (r *run) abroadOf(host string) *abroad {
	if !strings.HasPrefix(host, "replica") {
		return nil
	}
	return r.abroad(number(host))
}

// with adds the second group's record to the first one's.
func (r Record) with(second *Record) Record {
	r.Second = second
	for _, m := range second.Trace {
		r.Trace = append(r.Trace, Moment{m.At + second.Began.Sub(r.Began), "second: " + m.What})
	}
	slices.SortStableFunc(r.Trace, func(a, b Moment) int { return cmp.Compare(a.At, b.At) })
	return r
}
