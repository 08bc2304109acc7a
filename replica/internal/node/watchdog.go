package node

import (
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// stuckTurnThreshold is how long a handler may block the replica before readiness fails.
const stuckTurnThreshold = 5 * time.Second

// warningPrunePeriods is the number of watchdog periods between two calls of PruneWarnings.
const warningPrunePeriods = 30

// slowHandler identifies a handler that blocks other calls. The zero value means that none does.
type slowHandler struct {
	method    string
	orderNum  orderstate.OrderNum // distinguishes keyed turns
	blocksAll bool                // the replica makes no progress until it continues
}

// watchdog reports slow handlers in the log and to clients, and fails readiness while one is stuck.
// It also reports the replica's faults to clients, watches the size of the state, and removes the
// warnings about faults that have ended.
func (in *incarnation) watchdog() {
	if methods := in.n.app.KeylessWrites(); len(methods) > 0 {
		in.log.Info("methods without a key wait for all other calls and block them", "methods", methods)
	}

	pollTurn := in.n.app.WatchTurns()
	var previous slowHandler
	var blocked time.Duration // counted in periods, so that a pause of the process does not add to it
	var fault string
	state := quotaWatch{in: in}
	for period := 1; in.awaitNextPeriod(slowTurnThreshold) == nil; period++ {
		if period%warningPrunePeriods == 0 {
			in.log.PruneWarnings(in.n.config.CurrentFaults())
		}

		state.check()
		fault = in.m.AnnounceFault(fault)

		// An empty method tells the clients that the slow handler has returned.
		slow := in.logSlowHandlers(pollTurn)
		if slow.method != "" || previous.method != "" {
			in.m.AnnounceSlowHandler(slow.method)
		}

		// Only one handler that keeps blocking counts as stuck, not a series of slow ones.
		if slow != previous {
			previous = slow
			blocked = 0
			in.stuck.Store(nil)
		}
		blocked += slowTurnThreshold
		if slow.blocksAll && blocked == stuckTurnThreshold {
			in.stuck.Store(new(fmt.Sprintf("a handler is stuck in %s; its stack is in the log", slow.method)))
			in.log.During(logs.Outage).Error("handler is stuck; failing readiness", "method", slow.method,
				"stack", executor.HandlerStacks())
		}
	}
}

// logSlowHandlers logs the handlers that have been running since the watchdog's previous check. It
// returns the one that blocks the most, with blocksAll set if the whole replica waits for it, or
// zero. pollTurn reports a slow method that has locked the whole state.
//
// It keeps the first handler with blocksAll, because a different result would restart the
// watchdog's timer, and readiness would pass although that handler is stuck.
func (in *incarnation) logSlowHandlers(pollTurn func() (string, bool)) (worst slowHandler) {
	if turns := in.machine.SlowTurns(); len(turns) > 0 {
		in.log.Warn("slow handler is blocking its keys", "method", turns[0].Method,
			"keys", keytext.ShowAll(turns[0].Keys), "in_side_effect", turns[0].Parked && !turns[0].IsOrdinary,
			"slow_handlers", len(turns))
		for _, t := range turns {
			// A handler that waits for a side effect (Parked) blocks only its keys, or all keys if
			// it has none. One that keeps running also prevents checkpoints and log compaction.
			all := !t.Parked || t.Keys == nil
			isWorse := all && !worst.blocksAll
			if worst.method == "" || isWorse {
				worst = slowHandler{t.Method, t.OrderNum, all}
			}
		}
	}

	// A slow read stops the replica only if a write is waiting for it.
	if methods, waiting := in.n.app.SlowReads(); len(methods) > 0 {
		in.log.Warn("slow read-only handler is blocking writes", "methods", methods,
			"threshold", slowTurnThreshold, "waiting", waiting)
		if !worst.blocksAll {
			worst = slowHandler{method: methods[0], blocksAll: waiting > 0}
		}
	}

	// Snapshot and Restore take time in proportion to the state, so they never count as stuck. With
	// tables they are the library's code, and a warning would send the user looking for a handler.
	method, isSlow := pollTurn()
	switch {
	case !isSlow:
	case executor.IsStateTransfer(method) && in.n.app.HasTables():
		in.log.Info("still saving or restoring the tables", "operation", method)
	default:
		in.log.Warn("slow handler is blocking other calls", "method", method, "threshold", slowTurnThreshold)
		if !worst.blocksAll {
			worst = slowHandler{method: method, blocksAll: !executor.IsStateTransfer(method)}
		}
	}
	return worst
}
