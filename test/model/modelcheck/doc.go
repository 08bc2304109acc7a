// Package modelcheck is an explicit-state model checker that runs the real orderstate code. It
// checks safety and liveness for the interleavings of messages, losses and crashes in small groups.
//
// A [Scope] bounds the replicas, clients, calls and faults. A state consists of the protocol roles,
// the packets in transit, the record in etcd, and the executed and accepted calls. [Search] is
// breadth first, so it reports a shortest trace. Traces name replicas S1…, clients C1…, and the
// second call of C1 c1.2.
//
// The model simplifies the following; everything else can be delayed indefinitely.
//
//   - A reset stream reconnects at once. Fetching a message or missing entries is a single step.
//   - A streaming call has one output in flight, reopens atomically, and cannot be resumed from a
//     snapshot.
//   - Without Scope.Attaching, all sessions attach as soon as a backup learns the epoch's start.
//     That omits delayed replies and skipped sessions, but allows the most replies to be sent.
//
// Two reductions preserve all relevant states. An acknowledgement replaces one directly before it
// on the same link, because delivering that one commutes with sending the next. A takeover
// completes in the step that ends its last wait, because completing later is equivalent to delaying
// that step.
package modelcheck
