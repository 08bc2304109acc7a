// Package member is what a replica is in its group: all of its state that isn't the application's,
// under one lock, which nobody else ever takes.
//
// A [Member] has one role at a time: it joins, follows, takes over or leads. It is driven by those
// who have streams, RPCs and etcd. They tell it what has come, and it returns what is to be sent or
// done next. It starts no goroutine; where a method waits, it says so. Each exported method is one
// step: what it does is done at once for everybody else, unless it waits.
//
//	Request       a call, or a stream's message, at the primary     request.go
//	Attachment    a source's stream                                 session.go, attach.go
//	Upstream      the stream to the primary                         upstream.go
//	Follower      the stream of a backup, or a joiner               follower.go
//	TakingOver    who was elected, until it leads (R12)             takeover.go
//	Leading       the primary, in its reign                         primary.go, tracker.go
//
// Inside, whoever changes something says what has moved, and Member.after alone knows who waits for
// that.
//
// The lock is never held while something is sent, executed, or asked of the store. Turns are taken
// before it. Methods that aren't exported are called with it, but for the few that take it
// themselves, and say so; those that wait give it up meanwhile. Who panics may never give it up.
package member
