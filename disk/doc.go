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
//
// Don't put an older copy of a directory back. It has forgotten what it has promised since, and if
// the replica hasn't started meanwhile, nothing can tell.
package disk
