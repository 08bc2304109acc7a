// Package replica runs a gRPC service as one replica of a group. If the primary fails, a backup
// takes over. It obtains every call whose reply a caller has seen, from its own log or from the
// clients, executes those calls in the same order, and then serves new ones.
//
// On 127.0.0.1, a server needs four statements:
//
//	r, err := replica.New(ctx, "etcd://127.0.0.1:2379/greeter", replica.Tables(counts),
//		replica.WithOrdinaryHandlers())
//	s := grpc.NewServer(interceptor.ServerOptions(r)...)
//	greeterpb.RegisterGreeterServer(r.Registrar(s), greeter)
//	err = r.Serve(ctx, s, lis)
//
// The service keeps its state in [Tables] or implements [Snapshotter]. With tables it chooses
// [WithOrdinaryHandlers] or [WithDeterministic]. Without them its handlers must be deterministic.
// See docs/concepts/guarantees.md for the guarantees and their limits.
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
//
// # Production
//
// Use New of package server, which gives your own main and grpc.Server a journal, mutual TLS with
// renewals, probes, metrics and a graceful stop.
//
// On any address but loopback, [Replica.Serve] demands [WithJournal], and mutual TLS through
// [WithPeerListener], whose certificate must list the advertised host. Give that listener a fixed
// port, or a killed replica waits 2 to 3 s for its name. A server with interceptors also needs
// [WithSessionAuth] or [WithoutSessionAuth], because each client's session stream bypasses them.
// A program that calls this package's [New] must also remember the following:
//
//   - Pass [WithoutBootstrap], so that no replica creates a second group.
//   - List all members of etcd in the target, as in etcd://etcd-1:2379,etcd-2:2379/greeter. Append
//     ?prefix=/payments/ for another key prefix.
//   - Report readiness with [WithHealthServer], so that rollouts wait for each replica.
//   - Call [Replica.Stop] on SIGTERM, so that a primary hands over before it exits, and close the
//     journal after Serve has returned. With grpc.Server.ServeHTTP, call http.Server.Shutdown
//     first, because gRPC cannot drain such calls.
//   - Set GOMEMLIMIT to at most 90 % of the container, because that limit is soft and excludes the
//     program itself. Raise GOGC if the state is small.
package replica
