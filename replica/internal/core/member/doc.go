// Package member holds the protocol state of a replica under a single private mutex.
//
// A [State] has one role at a time: joining, backup, taking over or primary. Packages frontend and
// node drive it: they pass in the messages and etcd updates that they receive, and it returns the
// messages to send. It starts no goroutines. Each exported method is atomic unless it is documented
// to wait.
//
//	Request       a call or a stream message at the primary   client_request.go
//	SessionStream  a client's session stream                   client_session.go, client_stream.go
//	Upstream      a backup's stream to the primary            backup_upstream.go
//	BackupStream  the primary's end of that stream            primary_backup_stream.go
//	Takeover      an elected backup, until its epoch starts   takeover.go
//	Primary       the primary of one epoch                    primary.go, primary_backups.go
//
// The packages under duty add entries of their own through the methods in primary_propose.go.
//
// # Terms
//
// These supplement docs/concepts/glossary.md. A comment that names a rule, such as "the fencing
// rule", refers to docs/internals/replication.md and the pages that it lists.
//
//   - The epoch start is the first order number that an epoch's primary assigns. It supersedes the
//     entries of older epochs from there on. Prepare is the request with which a takeover fences a
//     peer and collects its log.
//   - The stable point is the last stable entry.
//   - A view is a copy of the group's record and the registrations, as read from the store.
//   - A hello is the first message on a stream, and a welcome accepts it.
//   - A seqNum numbers a request within its session. Retries reuse it, and reads have 0.
//   - A frame is a request on a session stream: a backup's copy, or a multiplexed call.
//   - A command is an entry whose message only the primary has, such as a side effect's result.
//   - A forwarding session carries the calls of stock clients from their entry replica. A calling
//     group is a client that is itself a replicated group.
//   - A tick is a client's numbered heartbeat. The primary's heartbeats have a stamp, its clock
//     reading, which a backup echoes to renew the lease.
//   - A read round is a number that the backups return, to show that none had taken over when a
//     read arrived.
//   - A user is the principal, host or session to which memory is charged, and its share is its
//     limit; see package admission.
//   - A witness is a client or a peer that confirms, in a backup's pre-vote, that it has lost the
//     primary too.
//   - A proof names a stable entry in some journal. A log without it has lost acknowledged writes,
//     and is refuted.
//   - A resync compares a backup's state with the primary's after a mismatch, or replaces it. A
//     promotion is an operator's decision to make a quarantined replica the primary.
//   - A joiner's spool holds the primary's messages until the joiner can apply them.
//   - The prefix is the part of a recovered log that stays on disk until it is executed.
//   - The run time is a clock that stops while the process is paused.
//
// # Files
//
// A file's prefix names the role that it serves. The other files are common to all roles.
//
//	client_      sessions and their calls, on any replica
//	primary_     replication to the backups, their eviction, the lease and handovers
//	backup_      receiving and executing the log, catching up, and suspecting the primary
//	takeover_    collecting the log for a new epoch
//	recovery_    starting from a journal
//	checkpoint_  capturing the state
//	journal_     writing the log to disk
//	store_       what the replica knows of the group's record
//
// # A call
//
// [State.Admit] tells a new request from a repeated one, and [Request.PrepareAndOrder] locks its
// keys, runs its handler if that is ordinary, and orders it (client_request.go). The entry travels
// to the backups (primary_backups.go), which log and execute it (backup_upstream.go,
// backup_replay.go). [Request.Reply] holds the reply until the call's level allows it to be sent
// (client_reply.go).
//
// Request.classify decides whether the primary may order a new request now.
// [Primary.AwaitWritable] decides that for a duty.
//
// # The lock
//
// Code that modifies the state describes the change to State.notify, which wakes the waiters.
//
// The mutex, mu, is never held during a network send, a handler or a store request. The executor's
// turn (the exclusive right to run a handler) is acquired before mu. Unexported methods require mu
// unless documented otherwise, and unlock it while they wait. A panic may leave mu locked.
package member
