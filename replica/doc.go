// Package replica makes one process a replica of a group. When the primary dies, a backup goes on:
// it holds every call whose reply a caller has seen, or is told of it by the callers' processes. It
// executes these calls in the same order, and takes new ones.
//
// What the user writes:
//
//	r, err := replica.Join(ctx, "etcd://127.0.0.1:2379/greeter", replica.State(greeter))
//	s := grpc.NewServer(interceptor.ServerOptions(r)...)
//	greeterpb.RegisterGreeterServer(r.Registrar(s), greeter)
//	err = r.Serve(ctx, s, lis)
//
// where greeter's handlers keep the determinism contract of package understudy, which has rules for
// streaming methods, too; and greeter can write and read its state. docs/guarantees.md says what is
// promised, and what isn't.
//
// # Lifecycle
//
// [Join] validates the options and sends nothing. [Replica.Serve] registers the replica in etcd,
// then joins or creates the group. [Replica.Ready] waits until the replica is in-sync, and
// [Replica.Status] reports its role and progress. [Replica.Stop] shuts it down; a primary first
// hands over to a backup, as [Replica.Handover] does.
package replica
