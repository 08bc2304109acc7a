// Package understudy lets a stateful gRPC service survive the death of its process, with no extra
// message on the path of a call.
//
// It has what handlers of a replicated service call. A handler's effects may depend only on its
// state, its request, and these functions; then every replica that executes the same messages in
// the same order has the same state (the determinism contract):
//
//	func (s *server) Draw(ctx context.Context, req *pb.DrawRequest) (*pb.DrawReply, error) {
//		s.drawn = append(s.drawn, understudy.Rand(ctx).IntN(49))   // not math/rand
//		s.at = understudy.Now(ctx)                                 // not time.Now
//		...
//	}
//
// Package replica serves a replicated service, package interceptor has the options for
// grpc.NewServer and grpc.NewClient.
//
// # Streaming methods
//
// The handler of a streaming method takes one turn after the other. A turn lets it go on until it
// waits: in Recv for a message, in Send for a client that reads slowly, or in [Wait] for a change
// of the state. Whatever ends such a wait has its place in the order, so the handler does the same
// on every replica. Besides the contract above it keeps these rules:
//
//   - It waits in no other way. A channel, a select or a sleep would hold up the whole group.
//   - It holds no mutex while it waits. The next turn that wants the mutex would never end.
//   - It begins goroutines with [Go], and never with the go statement.
//   - It doesn't wait between runtime.LockOSThread and its end, and no interceptor of the server's
//     keeps its thread while it calls on. The runtime would end the process: a turn's goroutine and
//     a handler's go on in each other's thread.
//   - It doesn't send in a loop over a map, whose order differs on each replica.
//   - It calls [Local] first, so that replicas can join the group while the call is open.
//
// Its context ends when the call is over, as when the client cancels it or its deadline passes. The
// handler doesn't see the deadline itself.
//
// It may send on another client's stream, which never waits: if that client reads too slowly, its
// own call ends with ResourceExhausted. A unary handler can't: it changes the state, and handlers
// that [Wait] for that say it.
//
// # Read-only streaming methods
//
// These rules aren't for streaming methods with option idempotency_level = NO_SIDE_EFFECTS. The
// primary alone runs them, and they may wait as any Go code does. But they run while turns change
// the state. So a mutex must guard what they read, also in Restore, and they mustn't hold it while
// they send or wait. [Last] lets them go on at the next primary.
package understudy
