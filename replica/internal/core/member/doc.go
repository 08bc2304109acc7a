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
// The packages under task add entries of their own through the methods in primary_propose.go.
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
// [State.Admit] tells a new request from a repeated one, and [Request.TakeTurn] locks its keys and
// orders it (client_request.go). The entry travels to the backups (primary_backups.go), which log
// and execute it (backup_upstream.go, backup_replay.go). [Request.Reply] holds the reply until the
// call's level allows it to be sent (client_reply.go).
//
// Request.classify decides whether the primary may order a new request now.
// [Primary.AwaitWritable] decides that for a task.
//
// # The lock
//
// Code that modifies the state describes the change to State.notify, which wakes the waiters.
//
// The mutex, mu, is never held during a network send, a handler or a store request. The executor's
// turn (the exclusive right to run a handler) is acquired before mu. Unexported methods require mu
// unless documented otherwise, and unlock it while they wait. A panic may leave mu locked.
package member
