// Package executor runs the user's service on one replica. It executes log entries, retains their
// output for retries, and takes and restores snapshots. It does not decide the order and does not
// communicate with other replicas.
//
// An [App] holds the service's methods and state for the lifetime of the process. A [Machine] holds
// the execution state of one incarnation: open turns, replies and streams.
//
// # Files
//
//	turn_        locking, running and replaying one entry
//	stream_      the handlers of streaming calls
//	effect_      side effects and nested calls
//	checkpoint_  saving and restoring the state
//	verify_      the digests with which replicas compare their outputs
//
// # Turns and steps
//
// A [Turn] executes one request, timer or control entry, and holds its keys throughout. The primary
// locks the keys before it orders the entry (FIG. 7), so the outcome equals serial execution in log
// order. A backup runs the same Turn from [Machine.Replay]. In a service without tables every call
// locks the whole state.
//
// A turn is parked while it waits for a side effect or a nested call, whose result is another log
// entry. A step is the work that one entry causes: the handler runs until it parks or returns.
// Steps begin in log order and run in parallel. [Machine.Executed] is the prefix of the log whose
// steps have ended, so a parked turn delays neither a failover nor log compaction.
//
// A processor is a token of package locks, which limits how many handlers run at the same time.
//
// # Commands
//
// An entry that the primary creates itself holds a command, such as the result of a side effect or
// an update of the slots. Every replica applies it in applyCommand (command.go). The packages under
// task decide when to propose most commands, and read the state through access.go.
//
// # Locks
//
// In lock order:
//
//	App.locks  the keys, for a whole turn
//	App.turns  a state that the service manages itself: exclusive for a turn, shared for a read
//	App.locks  a processor, for a step or a read
//	App.steps  shared for a step
//
// [Machine.LockState] takes App.turns and App.steps exclusively, to capture or replace the state.
// A Machine runs neither user code nor its callbacks while it holds a mutex.
package executor
