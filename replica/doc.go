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
// deterministic, as described in package understudy, unless it has tables and
// [WithOrdinaryHandlers]. See docs/concepts/guarantees.md for the guarantees and their limits.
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
// The four lines above suffice on 127.0.0.1. On any other address, Serve also demands a journal and
// TLS between the replicas. Main of package server does all of the following, and a program that
// calls [New] must do it itself:
//
//   - Persist the state: pass the result of disk.Open(dir, disk.Sync) to [WithJournal], and close
//     it after Serve has returned. For a continuous backup, wrap it with archive.Wrap first.
//   - Pass [WithoutBootstrap], so that no replica creates a second group.
//   - Pass [WithPeerListener] with mutual TLS and a fixed port. A killed replica then reclaims its
//     name at once; at another address it waits 2 to 3 s. The certificate must list the host that
//     the peer port advertises. The client port's credentials go to grpc.NewServer, and those for
//     etcd to [WithEtcd].
//   - List all members of etcd in the target, as in etcd://etcd-1:2379,etcd-2:2379/greeter. Append
//     ?prefix=/payments/ for another key prefix. Clients use the scheme replicated.
//   - Pass [WithAdvertiseAddr] if the replica listens on a wildcard address.
//   - Report readiness with [WithHealthServer] or [Replica.Ready], so that rollouts wait for each
//     replica. For metrics, create an observer with understudyotel.New, pass its method Failover to
//     [WithFailoverHook], and call its method Replica.
//   - Call [Replica.Stop] on SIGTERM, so that a primary hands over before it exits.
//     [WithDrainDelay] lets load balancers notice the stop. With grpc.Server.ServeHTTP, call
//     http.Server.Shutdown first, because gRPC cannot drain such calls.
//   - Pass [WithStockClients] and [WithPrincipal], so that stock clients can call, and their
//     idempotency keys have a principal.
//   - Set GOMEMLIMIT to at most 90 % of the container, because that limit is soft and excludes the
//     program itself. Raise GOGC if the state is small, so that a busy replica collects garbage
//     less often.
//   - Call reflection.Register with the grpc.Server, so that tools such as grpcurl list its
//     services.
//   - Pass [WithShard] in a sharded service, with the same target in all shards.
package replica
