// Package disk implements journal.Journal in a directory. It is a separate module, so that
// in-memory services do not link a storage engine.
//
// A directory belongs to one replica. It contains the group's secret, so only its owner may read
// it. Its files are:
//
//	UNDERSTUDY    marks a journal; Open rejects a non-empty directory without it
//	LOCK          locked by the process that uses the directory, which HOLDER names
//	GROUP         the owning group and replica; written once
//	log/          a Pebble database with the records and a reference to the checkpoint
//	checkpoints/  the checkpoint
//	DURABLE       the highest durable record number, at most 50 ms behind
//	EXECUTING     the entry that the replica is executing, to detect crash loops; never synced
//	BALLAST       reserved space that is freed when the disk is full
//	corrupt-…/    files that were quarantined after corruption; never read again
//	ahead-…/      a journal with entries that the group does not have; see [Journal.SetAside]
//
// Do not restore an older copy of a directory: it is missing writes that the replica acknowledged.
// The group repairs such a replica only if an intact one takes part in the recovery.
//
// With cgo and glibc, importing the package fixes the process's M_MMAP_THRESHOLD (see mallopt(3))
// at its initial 128 KiB, so that the memory of Pebble's freed buffers returns to the system.
//
// An open journal fails when its directory, or a file that it needs, is deleted, renamed, replaced,
// unmounted or overwritten. It checks the files that it has written before it reports records as
// durable, and all files every 250 ms. Corruption inside a file is found by the next Open.
package disk
