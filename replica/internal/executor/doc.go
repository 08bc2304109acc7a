// Package executor runs the user's service on one replica. It executes log entries in order,
// retains their output for retries, and takes and restores snapshots between entries. It does not
// decide the order and does not communicate with other replicas.
//
// An [App] holds the service's methods and state for the lifetime of the process. A [Machine] holds
// the execution state of one incarnation: replies, streams, timers and the last executed entry.
//
// A turn is a period of exclusive access to the service's state. Between [Machine.AcquireTurn] and
// [Machine.ReleaseTurn], the caller does one of the following:
//
//	Execute       runs a request that this replica has just ordered (FIG. 7)
//	ApplyControl  applies a control entry, such as the opening of a session
//	Snapshot      captures the state
//	Restore       replaces the state
//
// [Machine.Replay] acquires the turn itself for a batch of entries. [Machine.Read] runs between
// turns.
//
// A Machine's mutexes are leaves in the lock order.
package executor
