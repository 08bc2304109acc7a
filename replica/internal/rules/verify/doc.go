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
//
// # Limits
//
// The comparison of live replicas has these limits:
//
//   - It finds a mismatch after up to about 100 ms plus the backup's lag. Once a method's mismatch
//     has left the state equal, its later mismatches cause only a comparison of the states in the
//     background. A backup that is elected meanwhile serves the state that it has.
//   - Without tables, a difference in state is found only when it affects output.
//   - A comparison of the states omits the reply log, the handlers' stacks and the messages that
//     were already sent.
//   - Different builds may have different protobuf schemas, so they ignore what an encoder may
//     choose: the order of fields and map entries, packing, and whether zero or empty values are
//     present. That includes the order in a list of messages that set only the fields 1 and 2,
//     which is encoded like a map.
//   - If only the primary panics, the backups adopt its state.
//   - Without a journal, a restart clears the quarantine until the next mismatch.
//
// A checksum reaches backups and disks up to about 200 ms after the reply, so a crash can lose it.
// Such an entry is a mismatch only if its method is missing or another release returns an error,
// even if that was the original reply. The same bytes in a different order, from the same release,
// cause only a warning.
package verify
