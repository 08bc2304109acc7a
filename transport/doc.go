// Package transport connects a gRPC client to a replicated group. If the primary fails, calls in
// flight are retried at the new primary and take effect at most once.
//
// Dial a replicated:// target with interceptor.DialOptions, which takes this package's options:
//
//	options := append(interceptor.DialOptions(), grpc.WithTransportCredentials(creds))
//	conn, err := grpc.NewClient("replicated://127.0.0.1:2379/greeter", options...)
//	reply, err := greeterpb.NewGreeterClient(conn).SayHello(ctx, req)
//
// A replica of server.Main answers PermissionDenied unless the client passes the result of
// [CertificatePrincipal] to [WithPrincipal], as Dial of package server/client does.
//
// Each call is a plain RPC to the primary, and the client sends the backups a copy of the request.
// While the primary is busy, calls are multiplexed on one stream instead, and the primary relays
// the requests (see [WithFanOut]). The comment of package interceptor follows one call through the
// code.
//
// # Errors and retries
//
// Unless the handler itself returned the status, its code means:
//
//	Unavailable, ResourceExhausted  not executed, and safe to retry
//	Canceled, DeadlineExceeded      possibly executed; the message states whether it was sent
//	Unknown                         possibly executed; see WithDefaultTimeout
//	DataLoss                        possibly executed, and an earlier result has been lost
//
// The exception is a reply that exceeds 64 MiB or a size limit of the client or the server. As in
// gRPC it is ResourceExhausted, with a message that the call was executed. The client may not have
// learned that the backups hold such a write; the message then adds that a failover can undo it.
//
// Unknown also replaces another code in these cases:
//
//   - A failover has run a primary-only handler again, and the call has no idempotency key.
//   - The connection broke during a write, and the primary rejects the retry, for example with
//     Unauthenticated. The first attempt may still execute. After Unavailable or ResourceExhausted,
//     the client keeps retrying instead.
//   - The client's process was frozen until its session expired. Its first write can then fail even
//     with an idempotency key, because a freeze can outlast the key.
//
// DataLoss follows crashes or partitions that the group's level does not tolerate, or a recovery or
// replacement of the group. Calls in flight and the next call get it.
//
// A streaming call resumes transparently at the next primary. If it fails, its code does not
// indicate which earlier messages were processed; only the handler's responses do. Without a
// deadline it may stay open indefinitely, but fails with Unknown once no replica has served it for
// the default timeout.
//
// While the replicas or etcd are unreachable, calls wait as if they had grpc.WaitForReady.
//
// The group recognizes the client's retries for as long as the connection's session lasts: until
// the ClientConn is closed, or has been disconnected for 30 s. That shrinks to 1 s once a user's
// sessions fill much of its share of memory.
//
// # One-way calls
//
// A call of a method with the option understudy.v1.one_way returns once it is in the connection's
// queue, which holds 8,192 calls or 16 MiB. Its context limits only the wait for queue capacity.
// Accepted calls are retried until the connection is closed, and are executed once and in order.
// Call [Flush] before Close to wait for them and to receive their failures. The first one-way call
// waits up to 1 s for the client to connect.
//
// A call that has failed is not retried. For the result of one call, pass it grpc.OnFinish. A
// failed call was executed if its handler returned the error. It was not if it exceeds the server's
// size limit or an interceptor has rejected it, unless that interceptor admits an earlier attempt
// that arrives late. Its outcome is unknown if the connection was closed, the group lost data or
// was replaced, three primaries crashed during it, or its session expired and the primary has no
// record of it.
//
// A temporary rejection, such as Unavailable from an interceptor, is retried for 24 hours, and
// later calls wait. That includes ResourceExhausted for a request that needs too much memory once
// it is decoded, so limit the number of its elements. If an earlier attempt was executed, the limit
// is 30 s, or 100 ms for a final rejection, and the call then ends as Unknown. An outage has no
// limit, and neither has Unavailable from a proxy or from the credentials.
//
// Per-RPC credentials should therefore return Unavailable while their token server is down. Any
// other error, apart from a timeout, fails each queued call in turn. A token that an interceptor
// adds before Understudy's is not renewed while the call waits. A timeout in the service config
// applies to each attempt. [Monitor] counts the queued and the failed calls.
//
// # Other gRPC options
//
// Interceptors installed before Understudy's see each call once. Those installed after it see every
// attempt and the session's stream to each replica. They must not modify the request, and they see
// streamed messages as raw bytes.
//
// Proxy environment variables are ignored (grpc.WithNoProxy). TLS verifies the group's name, unless
// grpc.WithAuthority or the credentials override it. A timeout in the service config covers all
// attempts of a call together.
//
// The protocol header, up to 2 KiB, is sent in the metadata and trailer key understudy-bin, so the
// payload of a unary RPC is the caller's message. Each streamed message is prefixed with a header.
package transport
