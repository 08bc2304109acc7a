// Package interceptor provides the gRPC interceptors that replicate a service. With them, a call is
// neither lost nor executed twice when the replica that serves it fails.
//
// A server installs them with [ServerOptions], where r is its *replica.Replica, and a client with
// [DialOptions]:
//
//	s := grpc.NewServer(interceptor.ServerOptions(r)...)
//
//	options := append(interceptor.DialOptions(), grpc.WithTransportCredentials(creds))
//	conn, err := grpc.NewClient("replicated://127.0.0.1:2379/greeter", options...)
//
// # How a call is replicated
//
// All replicas execute the same requests in the same order. The primary chooses that order, and
// announces it in order entries, each of which gives one request its order number. This package
// only installs the interceptors. Package [transport] implements the client's, package replica the
// server's, and package [github.com/understudy-rpc/understudy/orderstate] makes the decisions of
// both. A unary call takes these steps:
//
//  1. The client interceptor fans the call out. It queues a copy of the request for every backup,
//     on a long-lived session stream (call.enqueue in internal/client/admission.go, which calls
//     session.fanOut), and sends an ordinary RPC to the primary (request.Invoke in
//     transport/attempt.go).
//  2. The server interceptor admits the request, gives it the next order number, and runs the
//     handler (call.process and call.order in replica/internal/core/frontend/unary.go).
//  3. The server interceptor attaches the order to the reply. The trailer understudy-bin carries
//     the order entries that the client lacks (call.respond in the same file; prepareHeader selects
//     them and sealHeader writes them, both in replica/internal/core/member/client_reply.go).
//  4. The client interceptor stores those entries, and returns the reply. At the default level it
//     first waits until the backups hold the request and its entry (call.handleResult and
//     call.decide in internal/client/call.go).
//  5. The client reflects the entries: it attaches them to its next messages to the backups
//     (Link.Take in internal/client/link.go). The primary sends the entries too, at the default
//     level at once. Each backup executes its copy of the request at that order number.
//
// With replica.WithOrdinaryHandlers, the primary runs the handler before it orders the request, and
// sends the backups its writes and its reply, which they apply instead of executing their copy.
//
// A busy primary saves CPU by batching: the client then multiplexes its calls on the session
// stream, and the primary relays the requests to the backups. [transport.WithFanOut] keeps the
// steps above at any load.
//
// # The patent's figures
//
// The method is that of the patent "Consistent Message Ordering for Semi-Active and Passive
// Replication". Its algorithms are in primary.go, source.go and backup.go of package orderstate:
//
//	FIG. 7   the primary orders a message  Primary.OrderWithTimeout and Primary.appendEntry
//	FIG. 8   the order is attached         Primary.Multicast (step 3), Source.Multicast (step 5)
//	FIG. 9   attached order is received    Primary.Receive (request), Source.Receive (reply)
//	FIG. 10  a backup follows the order    Backup.Receive
//
// The other figures show how replicas and clients interact:
//
//	FIG. 1      semi-active replication       Machine.Replay in replica/internal/core/executor
//	FIG. 2      passive replication           replica/internal/core/member/backup_passive.go
//	FIG. 3      a backup takes over           replica/internal/node/takeover.go
//	FIG. 4      takeover in a nested call     replica/internal/core/executor/effect.go
//	FIG. 5      the primary sends the order   Primary.SendNull in replica/internal/core/member
//	FIG. 6, 11  the client reflects it        steps 4 and 5 above
//
// The patent map, docs/internals/patent-map.md, has an executable scenario for each figure, and
// lists where the code departs from the figures.
//
// # Chaining with other interceptors
//
// gRPC runs interceptors in the order of their options. The position of another interceptor
// determines what it sees:
//
//	client
//	  before DialOptions                      each call once
//	  after DialOptions                       each attempt, and the session streams
//	server
//	  before ServerOptions                    each attempt, and the session streams
//	  after ServerOptions                     each attempt that the primary admits
//	  replica.WithReplicatedUnaryInterceptor  each execution, wherever the handler runs
//
// For a call with an ordinary handler, the library comes first in either position.
//
// Put server-side authentication, rate limiting and logging after ServerOptions. No interceptor may
// change the request, because backups execute the bytes that the client sent, or drop the
// understudy-bin metadata, which carries the order information.
//
// A streaming call uses a new RPC after each failover or reconnect. A server interceptor in either
// position sees each of these RPCs that the primary admits, with the application's messages, so a
// message in flight during a failover may be seen on two servers. An interceptor after DialOptions
// also sees each RPC, but with encoded messages interleaved with protocol messages.
//
// Client stream interceptors also see the session streams, which are bidirectional. List a stream
// retry interceptor before DialOptions, or it never retries a call.
//
// # Repeated attempts
//
// Suppose that a connection breaks before the reply of a write arrives. The client sends a second
// attempt, and the server interceptors run again. When they call their handler, they get the stored
// reply, and neither the replicated interceptors nor the service's handler runs. If the connection
// has broken before an ordinary handler returned, its writes were discarded, and it runs again.
//
// An interceptor can reject such an attempt, but cannot undo the call, so the caller must not
// receive a code that implies that nothing was executed. After Unavailable or ResourceExhausted,
// the client retries until it gets the stored reply or its context ends. After any other code it
// returns Unknown. A read has no effect, so its caller receives the interceptor's error unchanged.
//
// If an interceptor after Understudy's calls its handler and then fails a successful write,
// Unavailable and ResourceExhausted become Unknown, and other codes reach the caller. The primary
// cannot replace the error of an earlier interceptor. The client then retries Unavailable, and
// returns Internal for ResourceExhausted. If the write has an idempotency key, a refusal such as
// PermissionDenied becomes Unknown in any position, or a task could refund a payment that was made.
// So does a refusal that precedes the handler's return, unless the write can no longer commit.
//
// Three kinds of calls have attempts of their own:
//
//   - Interceptors after Understudy's see a one-way call only once the client's previous one has
//     been ordered, or can no longer be, so a slow interceptor cannot reorder them. The primary
//     rejects an attempt that it has held for 1 s, and the client sends another.
//   - They see a call that waits with understudy.RetryOnChange as one that fails with the handler's
//     error, and its next attempt as a new call. If they reject that, the wait ends without effect,
//     and the caller receives their error.
//   - After a failover they receive the request of a server-streaming call again, but not the
//     earlier messages of a client stream. If the new RPC has another principal, an ordered stream
//     fails with PermissionDenied, and a read-only one runs as the new principal.
//
// # Errors
//
// Server interceptors receive the Go error of an ordinary or read-only handler, so errors.Is and
// errors.As work. If they call the handler again, a read runs again, and so does an ordinary
// handler that has failed. One that has committed returns the same reply.
//
// A failed ordinary run is discarded at once. The group then logs what the interceptors return,
// without writes. A later attempt, or a call with the same idempotency key, still passes through
// them, but receives exactly that result if they admit it. These results are not logged as they
// are:
//
//   - Unknown and Internal get no entry, so a retry runs the handler again. A one-way call does get
//     one, because its sender would otherwise take the failure for a rejection.
//   - If they turn a temporary error of the last run into a reply, or for a one-way call into
//     Unknown or Internal, the log has only the handler's code. No idempotency key stores it.
//   - The error of understudy.RetryOnChange is never logged.
//
// The error of any other handler is logged first, and arrives as a status. Unknown without details
// arrives as a plain error, so that an interceptor which masks those still does.
//
// A replicated interceptor shares the transaction of its handler. If it calls a unary handler that
// can write to tables twice, or hides its error, the call fails with Internal, and nothing commits.
// Before protocol 5, that holds only for an ordinary handler.
//
// The library's own rejections reach the client whatever the interceptors return: the replica is
// not the primary or is stopping, the keys have moved to another shard, or the call was shed. The
// status of a shed call has a google.rpc.ErrorInfo with the domain "understudy", and the reason
// OVERLOAD, MEMORY_SHARE, KEY_QUOTA or STATE_QUOTA. The last is for a full replica.LogReplay. A
// write that exceeds the quota of the tables has no such detail, and passes a mask only if it is
// ordinary.
//
// # Panics
//
// The panic of an ordinary handler or of a unary read passes through the server interceptors, as in
// plain gRPC. If none recovers it, the call fails with Internal, and the process continues. In any
// other handler, and in a one-way call, the interceptors see only that error.
//
// # Requests, responses and headers
//
// Only read-only streams and the streams of stock clients pass an interceptor's change of a request
// to the handler. A stream interceptor may change or drop a response. If it adds or delays one, a
// read-only call or a library client's call fails with Internal.
//
// A unary handler's header leaves with the reply. If an interceptor has already sent a header, the
// handler's is dropped, and the handler gets no error, because it could not get one on a backup. A
// read-only stream's handler does get gRPC's error. To filter a handler's header and trailer, wrap
// the context's ServerTransportStream, or the methods SendHeader and SetTrailer of a stream. Only
// interceptors can call grpc.SetSendCompressor. It fails for a multiplexed call and for a stock
// client's read or ordinary write, and they should ignore that error.
//
// Replicated metadata, such as the keys of replica.WithIncomingMetadata, precedes the message of a
// unary request. If that could exceed a size limit, it travels in the metadata
// understudy-prefix-bin instead. A proxy must forward that key and understudy-bin, and leave about
// 3 KiB for the latter in headers and trailers.
//
// # Size limits
//
// Keep each header and trailer, with its status, below 16 MiB. A larger one fails the call, even if
// it was executed. Without [ServerOptions] or [transport.ConnOptions], set that limit yourself:
// grpc-go has announced a default of 8 KiB, above which it can close the connection.
//
// Set a stream's grpc.MaxCallRecvMsgSize on the call, on the connection or in an interceptor before
// Understudy's. A later interceptor cannot raise the limit. If it lowers the limit, an oversized
// response ends the stream before it is read. The size limits of a service config also apply to a
// stream's protocol headers and to the handler's header, so use call options for limits below 4
// KiB.
//
// If a stream's response exceeds a library client's limit, the caller receives ResourceExhausted.
// The client's stats handlers and later interceptors see how the RPC ended: Canceled if the handler
// was still running, or the handler's own error. If the handler has succeeded, they see
// ResourceExhausted, and so do the server's stats handlers.
//
// # Nested calls
//
// The client interceptors before Understudy's see a nested call on every replica that runs its
// handler. The later ones and the stats handlers see only the primary's attempts. Their context has
// the values of the handler's call, but no access to its tables. For one-way calls, see
// replica.WithCallees; all their deliveries appear under the span of the one canceled call that it
// describes.
//
// # Writes of stock clients
//
// A write with an ordinary handler is forwarded as a read is, with the same limits; see the next
// section. For any other write, the entry replica runs the server interceptors, which see one call
// however many attempts it makes. Before it repeats a unary write, it runs them and
// replica.WithSessionAuth again if the write has waited for a change, or was last admitted over a
// second ago. The first run is still in progress, and only that run affects the response. The
// handler of a later run returns Canceled.
//
// The call stops if a later run rejects it, yields another principal, or takes over 10 s. If an
// earlier attempt may have been executed, the client receives an unknown outcome instead of the
// rejection. During an outage, Unavailable and ResourceExhausted only delay the call.
//
// # Reads of stock clients
//
// A read-only handler may need the context values of the interceptors, and those cannot cross the
// network. The entry replica therefore forwards a read before any interceptor has run:
//
//	entry replica  TLS, size limits, tap handles, HTTP middleware, replica.WithSessionAuth
//	primary        server interceptors in any position, replica.WithPrincipal, the handler
//	both           stats handlers
//
// The interceptors run once for each attempt, so again after a failover or a wait. The peer, its
// certificates and the metadata in their context are the client's, but the connection and the
// server are those of the peer port. The client's tokens cross that port, and never enter the log.
// Until the interceptors admit a read, both replicas charge it to the memory share of the client's
// connection. A unary read stays on that share at the entry replica, so the callers behind one
// proxy connection compete for it. To reject a caller before anything is forwarded, use
// replica.WithSessionAuth, which must not depend on the interceptors' context values.
//
// The primary calls TagConn and TagRPC of each stats handler, so TagConn cannot keep a connection's
// state. It reports the read's header, beginning and end, but no messages. A read thus has two
// server spans, even if the entry replica is the primary. A panic in an interceptor, in
// replica.WithPrincipal or in a stats handler there fails only that read, with Internal. A
// goroutine that an interceptor starts must recover its own panics, including those of later
// interceptors.
//
// A forwarded read has these limits:
//
//   - The key material of the TLS connection is not forwarded.
//   - It fails with ResourceExhausted if its metadata and certificates exceed 1 MiB.
//   - Without a deadline it fails with Unavailable after 30 s. For a stream, that limits only the
//     time until the primary admits it.
//   - The interceptors of a server-streaming call start only after its request has arrived, because
//     the request can select the shard. They therefore never see one that exceeds the receive
//     limit.
//
// If the entry replica has unary or stream interceptors and the primary has none of that kind, the
// entry replica runs its own. The handler then receives the principal and the metadata, but no
// context values. An open stream can end with Unavailable when the primary role moves between such
// replicas. No other difference between the chains is detected.
//
// In three cases the primary could admit a caller whom the server's checks reject, so the entry
// replica runs the interceptors of every call:
//
//   - The server has other credentials than gRPC's TLS or plaintext, such as ALTS. Use TLS, or
//     identify callers in replica.WithPrincipal.
//   - Registrar receives anything but the *grpc.Server of Serve. Wrap the result of Registrar, and
//     not its argument.
//   - A tap handle or HTTP middleware, such as a router or a tracer, has added a context value.
//     With either, a value from TagConn counts too. Pass on the original context, put the value in
//     a header, and overwrite any that the client has sent.
//
// A read then fails with FailedPrecondition if an interceptor replaces the context or wraps the
// stream. So does an ordinary write, and in the third case it always does. A panic crashes the
// entry replica, as in plain gRPC. Wherever the entry replica runs the interceptors, they receive a
// status in place of a Go error, and the primary logs an ordinary handler's own status, unmasked.
// Whoever reads a journal, a snapshot or an archive then sees its text. No client does, because
// each retry passes the interceptors again. Unknown and Internal, and so a plain Go error, are
// logged only for a one-way call.
//
// # Codecs
//
// Replicated methods use the protobuf wire format, with proto2, proto3 or editions, and the open or
// the opaque Go API. Understudy encodes their messages itself, because replicas compare their
// replies byte for byte, so another codec speeds up only unreplicated services. A program may
// install that of vtprotobuf, or one named proto that falls back to google.golang.org/protobuf.
// With any other as the server's default, Serve fails. If a Go client selects another format, such
// as JSON, the call fails with Unimplemented. An etcd client that is not from election.Dial uses
// the program's codec.
package interceptor
