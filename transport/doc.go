// Package transport is the client's side of a replicated group: a call that was in flight when the
// group's primary died completes, once, and nothing that the caller has seen is undone.
//
// Users write a target and two words (package interceptor), and have the options of this package:
//
//	options := append(interceptor.DialOptions(), grpc.WithTransportCredentials(creds))
//	conn, err := grpc.NewClient("replicated://127.0.0.1:2379/greeter", options...)
//	reply, err := greeterpb.NewGreeterClient(conn).SayHello(ctx, req)
//
// A ClientConn sends each call to the primary as the RPC that it is, and the same bytes, in
// batches, on a stream to each other replica, which has the call should the primary die:
//
//	caller ── call ──┬── the RPC, with a header ──────────▶ primary
//	                 └── frame, in batches, on a stream ──▶ each other replica
//
// # What a caller can rely on
//
// A call is executed at most once, whatever dies. Unless a handler has returned the code itself:
//
//	the call ends as                was it executed?
//	Unavailable, ResourceExhausted  no, and it never will be: it may be made again
//	Canceled, DeadlineExceeded      perhaps; the text says whether it was sent
//	Unknown                         perhaps; a call without a deadline ends so after WithGiveUp
//	DataLoss                        perhaps; and something that this process was told is lost
//
// A reply that is too large to be sent is ResourceExhausted, too, and its text says that the call
// was executed. DataLoss takes two faults at once. Every call in flight ends with it, and the next
// one.
//
// A streaming call goes on at the next primary, and its ClientStream shows nothing of that. When it
// fails, the table doesn't hold: Unavailable and ResourceExhausted say nothing of the messages
// before: what the handler has sent says how far it has come. Without a deadline the call may stay
// open for ever; it ends as Unknown when no replica has carried it for as long as WithGiveUp says.
//
// Calls are never refused because no replica, or no etcd, can be reached: they wait, as if every
// call had grpc.WaitForReady.
//
// # One-way calls
//
// A call of a method with the option understudy.v1.one_way returns once it is in the connection's
// queue, which holds 8,192 calls or 16 MiB. Its context limits only the wait for room. Accepted
// calls are retried until the connection is closed, and are executed once and in order. Call
// [Flush] before Close to wait for them and to receive their failures. The first one-way call
// waits up to 1 s for the client to connect.
//
// # How it fits with other options of grpc.NewClient
//
// Interceptors that come before ours see a call once. Those behind ours see each attempt, and the
// stream to each replica; they must not change the request. Of streaming calls they see bytes. The
// proxy environment variables aren't followed (grpc.WithNoProxy). The authority of the connection,
// which TLS verifies, is the group's name unless grpc.WithAuthority or the credentials say
// otherwise. Timeouts of the service config hold for a call, not for each attempt. The header of
// the protocol, up to 2 KiB, travels in gRPC metadata and the trailer under understudy-bin, so the
// payload of a unary RPC is the caller's message. Each message of a streaming call has a header in
// front of it.
package transport

// A ClientConn has one client, which drives the source of one session on the multicast connection
// (internal/client). What the source knows, and decides, speaks no gRPC; here is what does:
//
//	call.go, attempt.go   one call, and one RPC of it
//	stream.go             one stream to one replica (Connection.Attach)
//	replicas.go           who the replicas are, from the group's election
//	client.go, life.go    from the first call of a ClientConn to its end
//	status.go             every gRPC status that a caller can have from this package
//	internal/route        the experimental part of gRPC: choosing a connection by the replica's name
