// Package archive copies a group's log to an object store, from which an operator can list past
// calls and restore the state as of any entry. A slow or unavailable store never delays a call.
//
// Every replica passes its journal to [Wrap], and the result to replica.WithJournal. A [Reader]
// needs only the [Store]; it exports ordinary snapshot files.
//
// An archive consists of timelines. A timeline is one history of a group, without gaps. Its
// segments hold the stable entries, and its bases are checkpoints at which a restore can start:
//
//	segments  (0, 40] (40, 95] (95, 130] (130, 170]
//	bases     0                   110
//
// A primary starts a new timeline if its log does not continue the latest one: after a restore, a
// rollback, or an outage of the store that has outlasted the buffer. The old timeline stays.
//
// Every few minutes the primary audits the store: it checks that a base and a log lead to its own
// state. If not, it reports that and uploads a base; see [WithAuditInterval].
//
// The objects contain whole requests and the group's secret; see [WithRecipients].
// docs/internals/archive.md describes the format.
//
// # Reading the code
//
// A record passes from journal.go to the memory of buffer.go, from which the uploader in upload*.go
// writes it to the store. reader*.go reads it back. Both sides use names.go for the names of the
// objects, and object.go and records.go for their content. The code uses these terms:
//
//	position  an entry's order number and time; a rollback reuses numbers, but at other times
//	head      the last segment of a timeline, or that segment's last entry
//	chain     the segments that lead to the head, without duplicates and discarded branches
//	hole      entries that the chain of one timeline lacks, because a segment is missing
//	gap       entries that were never uploaded, between two timelines
//	flush     a backup's upload of the entries that the timeline lacks
//	meta      the objects that are neither segments nor bases: releases and skipped tasks
package archive
