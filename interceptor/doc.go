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
//	  replica.WithReplicatedUnaryInterceptor  each execution, on every replica
//
// Put server-side authentication, rate limiting and logging after ServerOptions. No interceptor may
// change the request, because backups execute the bytes that the client sent, or drop the
// understudy-bin metadata, which carries the order information.
//
// A streaming call uses a new RPC after each failover or reconnect. A server interceptor in either
// position sees each of these RPCs that the primary admits, with the application's messages, so a
// message in flight during a failover may be seen on two servers. An interceptor after DialOptions
// also sees each RPC, but with encoded messages interleaved with protocol messages.
package interceptor
