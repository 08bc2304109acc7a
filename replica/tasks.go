package replica

import "time"

// TaskStatus describes the operations of one understudy.Task. Only the primary reports it.
// [TimerStatus] counts them too, except in its Lag.
type TaskStatus struct {
	Name string
	// Waiting counts the operations that are due, and wait for a place; see [WithConcurrencyLimit].
	Waiting int
	// Running counts the places in use. An attempt has one until its result is logged and its
	// function run has returned.
	Running int
	// Retrying counts the pending operations that have failed. Those whose delay has ended are also
	// in Waiting or Running.
	Retrying int
	Dead     int           // dead letters, which wait for an operator
	Lag      time.Duration // since the oldest operation was due that waits for a place or for its keys
}
