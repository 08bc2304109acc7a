// Package interceptor provides the gRPC interceptors that replicate a service. With them, a call is
// neither lost nor executed twice when the replica that serves it fails.
//
//	s := grpc.NewServer(interceptor.ServerOptions(r)...)                                          // server
//	conn, err := grpc.NewClient("replicated://127.0.0.1:2379/greeter", interceptor.DialOptions()...)  // client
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
