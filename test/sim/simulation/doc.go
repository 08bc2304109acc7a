// Package simulation runs replica groups under random faults in virtual time, and checks the
// results against the library's guarantees. A seed determines the faults and their timing.
//
//	make simulate SEEDS=2000     # run many seeds, from the repository root
//	make simulate SEED=17        # replay one seed and print its trace
//
// [Draw] generates a [Plan] from a seed: a level, replicas, clients, a workload and faults. [Run]
// executes it in a testing/synctest bubble, with real replicas and clients on grpc-go, an in-memory
// network and an in-memory election store. [Check] verifies the resulting [Record], including the
// linearizability of the client history.
//
// Faults stay within what the library promises to survive: the state of at least one in-sync
// replica always remains, in memory or on disk.
package simulation
