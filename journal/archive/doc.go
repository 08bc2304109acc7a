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
package archive
