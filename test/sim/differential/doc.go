// Package differential checks that a group behaves like a plain gRPC server.
//
// A [Script] says what a client and a handler do: the messages that they send, their pauses, their
// metadata, their interceptors and their limits. [Generate] draws one from a seed. The suite runs
// it in fake time on plain grpc-go and on a group of three replicas, and compares what both sides
// observe. A hang or an unexplained delay is a difference, and so is a budget that does not return
// to its idle value.
//
// gRPC leaves some outcomes open, such as the number of messages that a sender gets rid of before
// it blocks. The suite therefore runs each script on plain gRPC twice: with the smallest
// flow-control windows on a fast network, and with huge windows on a slow one. If the two clients
// observe different things, gRPC does not define the script's outcome, and the suite draws another
// script for the seed.
//
// About one script in seven has live reads, which the suite compares with handlers that use a mutex
// and a condition variable. One in five has a generated server interceptor, which shows the client
// and the handler what it has seen of the call. One in three has per-RPC credentials, whose tokens
// rotate, and which may fail, block or require TLS. A burst of small calls or messages may add only
// 1 ms of fake time for every 64, so one commit for each is a failure.
//
// One script in eight has ordinary handlers. Like reads, they must see the values of interceptors,
// the peer, the metadata, the deadline and a cancellation, and a recovery interceptor must see
// their panics with the stack.
//
// One script in three has a chain of interceptors that translate, mask and wrap errors, time out
// and retry. Each can precede the library's interceptor, follow it, or be replicated.
//
// The differences that replication makes inevitable are listed in [Inherent], and those that a
// later release could remove in [Limits].
//
//	script.go        what a script can express
//	generate.go      scripts from seeds
//	client.go        the client's half of a script
//	service.go       the handlers' half
//	live.go          the handlers of live reads and of their publisher
//	ordinary.go      ordinary handlers, and what they and reads see of their RPC
//	interceptors.go  the interceptors that a script can name
//	program.go       generated server interceptors
//	chain.go         interceptors that act on errors
//	credentials.go   per-RPC credentials, and the server's check of their tokens
//	principals.go    the callers' identities
//	bandwidth.go     slow links, and the delay that they explain
//	run.go           a script on plain gRPC, and on a group
//	compare.go       the differences between two runs
//	inherent.go      the inherent differences, and the scripts that avoid all listed ones
//	limits.go        the other differences that are allowed
//	shrink.go        a smaller script that still fails
package differential
