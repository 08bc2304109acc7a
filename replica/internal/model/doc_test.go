// Package model is an explicit-state model checker for the replica's lifecycle. It has only tests,
// and is here because it imports internal packages.
//
// # What runs
//
// Every decision is made by the library: package record changes the store, lifecycle decides
// starts, campaigns and takeovers, membership decides what a primary waits for, and lease whether
// it may reply. The model replaces packages node and member, which carry out those decisions, and
// reduces a log to the set of writes in it. Package test/model/modelcheck checks the logs.
//
// A [scope] bounds the replicas, the writes and the faults. The group runs at Stable with synced
// journals. A fault is a crash, a power failure of all replicas, a partition of the replicas and
// the client, the loss of one disk or one machine, or the rollback of one volume. Replicas restart
// from their journals, except after the fault [halt].
//
// In every reachable state the tests check that
//
//   - a write is on MinInSync disks when it is acknowledged;
//   - every member that has not restarted has every acknowledged write, as has every new primary;
//   - so has every journal that can be elected, except one where the disk quorum rule permits it,
//     and all of them have every write whose side effect has run;
//   - the in-sync set has MinInSync members, and one of them can be elected, apart from the
//     exceptions of the in-sync floor;
//   - a former primary has no lease while its successor serves;
//   - a primary that the client reaches is deposed only if it is below the floor;
//   - without further faults, the group can acknowledge all writes.
//
// With quorum commit, the member with that one journal may also lack those writes in memory, and
// those whose side effects have run. The tests then also check that a former primary can confirm no
// read round while its successor serves, and that a candidate which reaches no peer deposes no
// running primary.
//
// In some scopes, the write that admits a joiner or adopts a restarted peer has an unknown outcome.
// The tests then also check that the primary knows every member that the store lists.
//
// After a rollback, the checks of the copies give way to these: no epoch starts without an
// acknowledged write while a running replica's journal proves the rollback, no primary replies
// while it lacks a stable write of such a journal, and no joiner overwrites one. The group may then
// wait for an operator, but only if no intact replica can be elected.
//
// TestReattach explores a second state space, in which the store is lost instead; see
// [reattachState]. TestReadLease explores a third, with clocks and messages in transit; see
// [readLeaseState].
//
// # Simplifications
//
//   - Every replica reaches the store, and reads its current record. Only additions to the
//     in-sync set can have an unknown outcome.
//   - A timeout can expire whenever the awaited process is unreachable, and only then.
//   - A backup receives the primary's whole log in one step, and the primary sees a stream end at
//     once. An election and an eviction are decided in one step, and commit in a later one.
//   - A joiner copies the primary's state, or in some scopes that of a backup.
//   - A primary renews its lease, runs side effects and replies as early as it may.
//
// The flag -full selects the larger scopes, as make explore does. The mutants are in
// test/model/mutants.
package model
