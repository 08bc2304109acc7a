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

	// LastError is the start of the error of the task's latest failed attempt, with each URL
	// reduced to its host. It is only the name of the status code if another replica made that
	// attempt. It is empty if Retrying and Dead are 0, or if this replica has seen no failure since
	// it loaded its state.
	LastError    string    `json:",omitempty"`
	LastErrorKey string    `json:",omitempty"` // of that attempt's operation, which may have ended since
	LastErrorAt  time.Time `json:",omitzero"`  // in the group's time
	// HasErrorText is set if this replica has made that attempt, and so has more than its code.
	HasErrorText bool `json:",omitempty"`

	// NextRetryAt is when the delay of the first failed operation ends, in the group's time. It is
	// zero if none has a delay, or if 1,000 operations of other tasks are due before it.
	NextRetryAt time.Time `json:",omitzero"`
}
