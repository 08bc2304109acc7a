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
// docs/internals/storage.md describes the format.
//
// # Reading the code
//
// A record passes from journal.go to the memory of buffer.go, from which the uploader in upload*.go
// writes it to the store. reader*.go reads it back. Both sides use names.go for the names of the
// objects, and object.go and records.go for their content.
//
// Terms of the group and its log:
//
//	group name   names the group's directory in the store (Owner.Service, or a string group)
//	group ID     tells apart the groups of one name (Owner.Group, or a uint64 group); a restore
//	             creates a group with the same name and a new ID
//	epoch        numbers a primary's term; a primary is deposed once a later epoch has begun
//	lease        a primary's right to reply for a limited time; a deposed primary may still have it
//	verified     describes a primary whose backups or etcd have just shown that it has no successor
//	record       what a journal appends: entries, checksums of their outputs, or the stable point
//	seal         computes and checks the MACs of entries and messages, with the group's secret
//	stable       describes an entry that survives a failover; the stable point is the last one
//	rollback     a return of the group to an earlier state, which discards even stable entries
//	position     an entry's order number (its index in the log) and time; a rollback reuses order
//	             numbers, but at other times
//	release      an executable and its version; its build is a checksum of both
//	promotion    an operator's order that the group adopt the state of a replica that has
//	             diverged; replaying the log does not yield that state, so later points need a
//	             later base
//	skip         an operator's order not to run an execution (an entry's handler) that crashes replicas
//	shard        a group that owns some of a service's slots (hash buckets of keys)
//	move         an entry with which a shard gains or loses slots; a shard that is restored to an
//	             earlier point disagrees with the other shards about who owns those slots
//
// Terms of the archive:
//
//	segment      an object with the entries (after, last]; a timeline begins with an empty one
//	hour         a directory with the segments that end in one hour; the names sort by time
//	base         an object with a checkpoint; a restore loads it, and replays the later entries
//	meta         the other objects: each holds a release's method descriptors, or names a skip
//	footer       the length and the checksum that end every object, outside its encryption
//	recipient    a public key to which the objects are encrypted
//	fingerprint  a hash of an object's recipients, at the end of its name; from it a replica,
//	             which cannot decrypt, learns whether the object is for the current recipients
//	number       counts, from 1, the timelines of one group ID or the bases of one timeline
//	superseded   describes a timeline that has a successor: a later timeline of its group ID
//	leftover     a timeline without entries or bases, which remains when a deposed primary and the
//	             next primary have each started a timeline with the same number
//	head         the last segment of a timeline, or that segment's last entry
//	chain        the segments that lead to the head, without duplicates and without branches,
//	             which hold the discarded entries of a rollback or those of another writer
//	hole         entries that the chain of one timeline lacks, because a segment is missing
//	gap          entries that were never uploaded, between two timelines
//	point        the state after one entry, which a restore can ask for
//	range        consecutive points that can be restored, from a base up to a hole, a damaged
//	             segment, a promotion or the head; a shard's last move splits a range in two
//	replay range a range after which a shard has, or may have, a move; its points can be replayed,
//	             but Export refuses them by default, because restoring them is unsafe
//	problem      a damaged or missing object, as opposed to a failure of the store or the network
//
// Terms of the uploader:
//
//	step         one turn of the uploader's loop, which uploads the next segment, if any
//	job          a goroutine for slow work: the upload of a base, an audit or the retention
//	ready        describes a primary that has its lease, or a backup that is in sync
//	sealed       describes a segment whose entries are encoded with their MACs, but not encrypted
//	miss         a listing of the store that finds no timeline which the replica's log continues
//	flush        a backup's upload of the entries that the timeline lacks
//	lag          the age of the oldest entry that is not uploaded
//	repair       the base or the new timeline that the primary uploads after a failed audit
//	retention    the deletion of expired objects, which only old points need; see [WithRetention]
//
// A backup flushes once per epoch and when it stops, because a new primary may lack the entries
// that the timeline needs. It does so only after it has been ready. Until then, its journal may
// hold entries that a forced recovery has discarded.
//
// A replica's log continues a timeline if it has the timeline's head, and the replica's buffer has
// all later entries. Another writer is a process that uploads a different history under the group's
// ID, usually from a copy of the group's volumes.
package archive
