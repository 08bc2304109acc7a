// Package replica runs a gRPC service as one replica of a group. If the primary fails, a backup
// takes over. It obtains every call whose reply a caller has seen, from its own log or from the
// clients, executes those calls in the same order, and then serves new ones.
//
// A server needs four lines:
//
//	r, err := replica.New(ctx, "etcd://127.0.0.1:2379/greeter", replica.Tables(counts))
//	s := grpc.NewServer(interceptor.ServerOptions(r)...)
//	greeterpb.RegisterGreeterServer(r.Registrar(s), greeter)
//	err = r.Serve(ctx, s, lis)
//
// The service keeps its state in [Tables] or implements [Snapshotter]. Its handlers must be
// deterministic, as described in package understudy. See docs/concepts/guarantees.md for
// the guarantees and their limits.
//
// Handlers run in turns, one at a time for each key (see [WithKey]). A turn executes one request,
// such as a unary call or a stream message.
// A replica is in-sync if it is up to date and therefore eligible for election.
//
// # Lifecycle
//
// [New] validates the options and sends nothing. [Replica.Serve] registers the replica in etcd,
// then joins or creates the group. [Replica.Ready] waits until the replica is in-sync, and
// [Replica.Status] reports its role and progress. [Replica.Stop] shuts it down; a primary first
// hands over to a backup, as [Replica.Handover] does.
package replica
