// Package disk implements journal.Journal in a directory. It is a separate module, so that
// in-memory services do not link its dependencies. It uses Pebble's file layer and record format.
//
// A directory belongs to one replica. It contains the group's secret, so only its owner may read
// it. Its files are:
//
//	UNDERSTUDY    marks a journal; Open rejects a non-empty directory without it
//	LOCK          locked by the process that uses the directory, which HOLDER names
//	GROUP         the format, and the owning group and replica; written once
//	log/          the records, in segments of 16 MiB, and STATE, which names the checkpoint
//	checkpoints/  the checkpoint
//	DURABLE       the highest synced record number; the file itself is synced once a second
//	EXECUTING     the entry that the replica is executing, to detect crash loops; never synced
//	BALLAST       64 MiB that are freed when the disk is full
//	corrupt-…/    files that were quarantined after corruption; never read again
//	ahead-…/      a journal with entries that the group does not have; see [Journal.SetAside]
//
// Do not restore an older copy of a directory: it is missing writes that the replica acknowledged.
// The group repairs such a replica only if an intact one takes part in the recovery.
//
// An open journal fails when its directory, or a file that it needs, is deleted, renamed, replaced,
// unmounted or overwritten. It checks the files that it has written before it reports records as
// durable, and all files once a second.
//
// Corruption inside a file is found by the next Open, with one exception. If the power fails and a
// record of the last second is also corrupt, Open may take it for an unfinished write, and drop it
// and all later records.
//
// # Reading the code
//
// Append adds a record to the queue in queue.go. The goroutine Journal.writeLoop passes all queued
// records to the logWriter in log.go, which appends them to the last segment. After a sync, the
// durableIndex stores the number of the last synced record. The guard in guard.go then checks that
// the files are still in place, and only then do the records count as durable.
//
// Reset, AddIncarnation and the commit of a checkpoint change the metadata in head.go. Such a
// change passes through the same queue, so it is ordered with the records. open.go verifies a
// directory, and segment.go reads its log.
//
// The code uses these terms:
//
//   - The state is the metadata in STATE. It names the checkpoint, the last discarded record and
//     the incarnations, which are the runs of the replica that have written the journal. A journal
//     has no state before its first Reset. The type head holds the current state in memory.
//   - The owner is the replica to which the journal belongs. The first Reset stores it in GROUP.
//   - An entry of the queue is a record or a metadata change. Both share one sequence of numbers.
//   - A record is discarded once a checkpoint or a Reset has replaced it. The number of the last
//     such record is called compactedTo.
//   - The durable index is the number in DURABLE. Open treats a shorter log as corrupt.
//   - A record is synced once it survives a power loss. It is durable once it may be acknowledged:
//     at Sync when it is synced, and at Async as soon as the operating system has it.
//   - A write is torn if a crash or a power loss has left only a part of it.
//   - A segment is one file of the log. It is obsolete if it ends before the last discarded record,
//     and live otherwise.
//   - A sample is a copy of a few bytes of a file, with which the guard detects an overwrite.
//   - The ballast is the file BALLAST. The journal deletes it to keep writing to a full disk.
//   - A journal fails permanently when a write to its log or a check of its files fails.
package disk
