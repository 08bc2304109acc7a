// Package verify decides whether a replica's output matches the primary's, and whether the replica
// is quarantined. It enforces the determinism rule. It has no clocks, locks or I/O, and none of its
// types is safe for concurrent use.
//
// The output of an entry is what its handler sends, writes and requests. A mismatch is an entry
// whose output differs between two replicas. There are two ways to find one:
//
//   - [Live] checks a backup that executes entries as they arrive. A [Digest] summarizes one entry,
//     and the primary sends only the running sum of its digests, so the cost does not depend on the
//     number of entries. The sum also reveals a mismatch that a joiner inherits from its donor.
//   - [Replay] checks entries that are executed long after a primary accepted them, possibly by
//     other code: those from a journal, and all those of a passive backup. The primary records a
//     checksum of each entry for this purpose.
//
// A build identifies a binary. A release is the build that accepted a range of entries.
//
// Both checks return a [Verdict], which the caller adds to the [Quarantine]. A mismatch is pending
// until the state has been compared with the primary's and found equal, or has been replaced.
package verify
