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
//	ordinary_    running a handler before its entry, and applying its outcome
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
// A turn is open from [Turn.Begin] until its handler has returned. Its scope is what it locks:
// keys of the tables, the whole state of a service without tables, or nothing. A turn or a step is
// replayed if another primary has ordered its entry. A parked turn is interrupted if it will get no
// result, for example because the replica replaces its state. Its handler then continues with an
// error outside any step, and must commit nothing, because no other replica does the same.
//
// An ordinary handler runs only at the primary, while its turn has its keys but no entry yet. Such
// a run is not an open turn. The entry has its outcome, which every replica applies in one step.
//
// A primary-only handler runs as one side effect of its turn. The logged result has its writes and
// its reply, which the backups apply without running the handler.
//
// # Streams
//
// A stream's inputs are the client's messages, each of which is a log entry. Its outputs are the
// handler's header, messages and status. Each direction has a flow control window. The handler, and
// each function that it passes to understudy.Go, is a coroutine. A runtime runs the coroutines of
// all streams with the same key one at a time, and is idle while no turn uses it. The primary
// orders a Resume entry to provide a turn when a handler can continue without an input.
//
// A checkpoint cannot hold a stack, so a restore starts each handler again. The handler is resuming
// until it blocks where it did before, and must not repeat its outputs, writes or side effects. If
// it fails to get there, a replica can keep the stream without a handler, as an unresumed stream.
//
// # Verification
//
// The output of a step is its messages, status codes, writes and requests for side effects. Live
// replicas compare its digest, and a replay compares its checksum with the primary's. A defect is a
// reason why a step cannot match whatever its output, such as a missing method. [Machine.Verify]
// receives checksums and defects, and a mismatch quarantines the replica.
//
// A poison entry is one whose handler crashes the process. The [Guard] records which user code is
// running, and skips it at an operator's request.
//
// # State quota
//
// A turn's growth is the bytes that its writes add to the state. Its entry has an allowance, the
// growth that needs no permission. For more, the turn requests space from the primary, which grants
// or refuses it. A request is late if it follows a side effect. Package quota has the rules.
//
// # Commands
//
// An entry that the primary creates itself holds a command, such as the result of a side effect or
// an update of the slots. Every replica applies it in applyCommand (command.go). The packages under
// duty decide when to propose most commands, and read the state through access.go.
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
