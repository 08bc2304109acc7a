package simulation

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	callbackArrived    = "a callback was executed"
	nestedReadAccepted = "a nested read was accepted"
	crashedTogether    = "replicas of both groups crashed at the same instant"
	tookOverForGroup   = "a group whose only client is another group failed over"
	deadlockBroken     = "a deadlock between the groups failed a call"
)

// mutualEvents lists the events of groups that call each other that a long run must cover.
var mutualEvents = []string{
	callbackArrived, nestedReadAccepted, crashedTogether, tookOverForGroup, "fault: " + isolateWithCaller,
}

// callbacks reconstructs the committed callbacks from the second group's ledger, in its order. As a
// part of the first group's history, they let checkLedger find one that was executed twice, or
// although its handler did not commit.
func (r *Record) callbacks() (calls []Call) {
	if r.Second == nil || len(r.Second.Replicas) == 0 {
		return nil
	}

	for _, e := range r.Second.Replicas[0].Ledger {
		if e.Move != queued {
			continue
		}
		request := e.Request.callback()
		sent := r.Moves[request.ID].from
		c := Call{Worker: -1000, Host: "the second group", Request: request, Stable: true, Began: sent, Ended: sent}
		c.setResult(queued)
		calls = append(calls, c)
	}
	return calls
}

// checkMutual checks the effects of calls in both directions. Both groups must have recovered.
func (v *verifier) checkMutual() {
	v.checkCallbacks()
	v.checkCallerIsNotAwaited()

	one := v.rec
	two := v.rec.Second
	for _, a := range one.Disconnects {
		isSimultaneous := slices.ContainsFunc(two.Disconnects, func(b disconnect) bool {
			return a.peer == "" && b.peer == "" && one.Began.Add(a.at).Equal(two.Began.Add(b.at))
		})
		one.Coverage.add(crashedTogether, boolToInt(isSimultaneous))
	}

	// A deadlock needs handlers in both groups that wait. A callback must never cause one.
	for _, c := range slices.Concat(one.Calls, two.Calls) {
		if !c.brokeDeadlock() {
			continue
		}
		one.Coverage.add(deadlockBroken, 1)
		if !two.Plan.hasLookups() {
			v.failf("deadlock: no handler of the second group waits for the first: %v", c)
		}
		if c.Code == codes.Unknown && !v.mayHaveEarlierAttempt(c) {
			v.failf("deadlock: the outcome is unknown, although no earlier attempt can have written: %v", c)
		}
	}
}

// mayHaveEarlierAttempt reports whether c is a write of the first group that may have had an
// attempt without an answer: one that was lost, or one of that group's former primary.
func (v *verifier) mayHaveEarlierAttempt(c Call) bool {
	two := v.rec.Second
	if c.Worker == lookupWorker { // the other nested calls that wait are the first group's moves
		return false
	}

	wasLost := slices.ContainsFunc(two.LostAttempts, func(at time.Duration) bool {
		return c.Began <= at && at <= c.Ended
	})
	wasInherited := slices.ContainsFunc(v.rec.Failovers, func(f replica.Failover) bool {
		return c.Began <= f.ServingAt.Sub(two.Began) && f.ElectedAt.Sub(two.Began) <= c.Ended
	})
	return wasLost || wasInherited
}

// checkCallbacks checks that every committed callback was executed, and those of one cell in order.
func (v *verifier) checkCallbacks() {
	two := v.rec.Second
	excused := v.checkDeadLetters(two, v.rec)

	for _, e := range two.Replicas[0].Ledger {
		// A new primary must reach a sharded service before it accepts one-way calls for it.
		wasRefused := e.Move != queued && e.Move != MoveResult{}
		if wasRefused && v.rec.Plan.Shards == nil {
			v.failf("callbacks: the outbox refused the callback of %+v", e)
		}
	}

	var latest [len(Cells{})]int // by cell, the ledger index of the last callback
	for _, c := range v.rec.callbacks() {
		at := v.index[c.Request.ID]
		cell := c.Request.Cell
		v.rec.Coverage.add(callbackArrived, boolToInt(at > 0))

		switch {
		case at == 0 && excused[c.Request.ID]:
		case at == 0:
			v.failf("callbacks: the %s was never executed", c.Request.ID)
		case at < latest[cell]:
			v.failf("callbacks: the %s overtook an earlier one", c.Request.ID)
		}
		latest[cell] = max(latest[cell], at)
	}
}

// checkCallerIsNotAwaited checks that no takeover waits for a session of a calling group, whose
// primary may have failed too. It applies if the second group has no other client.
func (v *verifier) checkCallerIsNotAwaited() {
	two := v.rec.Second
	if two.Plan.Clients > 0 {
		return
	}

	for _, f := range two.Failovers {
		v.rec.Coverage.add(tookOverForGroup, 1)

		// A journal does not record which sessions belong to calling groups.
		if slices.Contains(two.Recovered, f.Epoch) && two.Plan.Disks != journal.InMemory {
			continue
		}

		// Below Stable, a takeover waits for any session whose ordered request it lacks.
		if two.Plan.Level == understudy.Stable && f.SessionsAwaited > 0 {
			v.failf("second group: takeover: epoch %d waited for %d sessions of the first group",
				f.Epoch, f.SessionsAwaited)
		}
	}
}

// brokeDeadlock reports whether c is a nested call that the groups have failed because each waited
// for the other. Its code is Unknown if an earlier attempt may still arrive, which checkMutual
// verifies.
func (c Call) brokeDeadlock() bool {
	hasCode := c.Code == codes.Aborted || c.Code == codes.Unknown
	return hasCode && strings.Contains(fmt.Sprint(c.Err), "deadlock between groups")
}
