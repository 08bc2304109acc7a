// Package record defines a group's record, its encoding, and the rules for changing it.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
//
// The *record* is the one value that a store holds for a group: the group's settings, its primary,
// its in-sync set, and a few items that replicas and operators share. Beside it, the store holds a
// *registration* for each running replica, which expires unless the replica renews it. A [State]
// is a view of both.
//
// A *transition* is a function from a State to a [Change], such as [Elect]. To apply one, a caller
// reads the record, calls the function, and writes the result with a compare-and-swap; package
// election does this. Every write therefore invalidates all delayed ones. Otherwise a removed
// member could be added back and elected although it is missing acknowledged writes.
//
// A group's *revision* is the store's revision plus an offset in the record. The offset is 0 until
// [Repair] must continue above the revisions of a lost store. A transition's revision is one more
// than that of the State that it read, and an epoch is the revision of the transition that started
// it. Epochs therefore increase across restarts, and jump if an operator raises the store's
// revision after a restore.
//
// The package is pure: it uses no clock, lock, goroutine or I/O. Its functions do not modify their
// arguments, but a result may share slices with them.
package record
