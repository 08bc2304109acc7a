// Package disk keeps a replica's state in a directory, as package journal describes it. It is a
// module of its own, so that who keeps states in memory doesn't link a storage engine.
//
// The directory is one replica's. It holds the group's secret, so only its owner may read it:
//
//	UNDERSTUDY    what makes the directory ours: nothing is touched in one that has files and not this
//	LOCK          held by the process that uses the directory; HOLDER says which one that is
//	GROUP         whose it is: written once
//	log/          the records after the cut, and which cut that is, in Pebble
//	cuts/         the cut
//	MARK          up to which record log/ was durable, 50 ms later
//	EXECUTING     the entry that the replica is executing, to detect crash loops; never synced
//	BALLAST       room that is given up when the disk is full
//	damaged-…/    what couldn't be trusted any more, and was put aside; nothing here reads it
//	ahead-…/      a journal with entries that the group does not have; see [Journal.SetAside]
//
// Do not restore an older copy of a directory: it is missing writes that the replica acknowledged.
// The group repairs such a replica only if an intact one takes part in the recovery.
//
// An open journal fails when its directory, or a file that it needs, is deleted, renamed, replaced,
// unmounted or overwritten. It checks the files that it has written before it reports records as
// durable, and all files every 250 ms. Damage in the middle of a file is found by the next Open.
package disk
