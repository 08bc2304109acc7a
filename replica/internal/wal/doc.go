// Package wal writes and reads a replica's write-ahead log: the records in its journal.
//
// A journal holds a checkpoint and the records that follow it. Most records hold order entries with
// their requests, and the starts of their epochs. Others hold the primary's checksums, the
// quarantine, the newest store version, or the result of a side effect that a recovery performed.
//
// An entry is written once it is in a record, and durable once the journal has confirmed that
// record. A record of entries is in flight between those two moments.
//
// With journal.Async, a durable record has only reached the operating system. It is synced once it
// would survive a power failure. An epoch start is the first order number of an epoch.
//
// A [Writer] appends every record, and tracks what is durable. [Read] summarizes a journal.
package wal
