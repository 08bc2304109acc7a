// Package floor model-checks MinInSync, the minimum number of in-sync replicas, and the pre-vote.
//
// The model is abstract and runs no library code. It has three replicas with synchronous disks at
// level Stable, a client, two writes of which the first has a side effect, and a bounded number of
// faults: crashes, isolation of a backup from everything but etcd, and the loss of one disk or one
// machine. Timeouts are nondeterministic steps, except that a live primary detects a failed backup
// before that backup may campaign without witnesses. A takeover and an etcd transaction are single
// steps; package modelcheck and the simulation cover their interleavings.
//
// In every reachable state the tests check that
//
//   - a write has MinInSync copies when it is acknowledged;
//   - every eligible replica has every acknowledged write, and every write whose side effect ran;
//   - some replica is eligible, unless eligibility was revoked to let a side effect finish, or
//     from a peer whose log ends below the checkpoint of a new primary;
//   - no live primary is deposed;
//   - the group can acknowledge all pending writes without a lost machine.
//
// Each broken variant removes one rule, and must violate the property that the rule protects.
package floor
