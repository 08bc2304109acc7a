// Package member holds the protocol state of a replica under a single private mutex.
//
// A [Member] has one role at a time: joining, backup, taking over or primary. Packages frontend and
// node drive it: they pass in the messages and etcd updates that they receive, and it returns the
// messages to send. It starts no goroutines. Each exported method is atomic unless it is documented
// to wait.
//
//	Request       a call or a stream message at the primary   client_request.go
//	ClientStream  a client's session stream                   client_session.go, client_stream.go
//	Upstream      a backup's stream to the primary            backup_upstream.go
//	BackupStream  the primary's end of that stream            primary_backup_stream.go
//	Takeover      an elected backup, until its epoch starts   takeover.go
//	Primary       the primary of one epoch                    primary.go, primary_backups.go
//
// The packages under task add entries of their own through the methods in primary_propose.go.
//
// Code that modifies the state describes the change to Member.notify, which wakes the waiters.
//
// The mutex, mu, is never held during a network send, a handler or a store request. The executor's
// turn (the exclusive right to run a handler) is acquired before mu. Unexported methods require mu
// unless documented otherwise, and release it while they wait. A panic may leave mu locked.
package member
