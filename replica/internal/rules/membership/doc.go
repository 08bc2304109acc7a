// Package membership decides which replicas a primary waits for, admits, retains and evicts, and
// which may become primary or donate a checkpoint.
//
// # Members and joiners
//
// A member is a replica that the store may list as in-sync, and that can therefore be elected. The
// required set is the peers whose acknowledgements make an entry stable. Every member must be in it
// (the membership order rule). A joiner therefore becomes required before it is added in the store,
// and a member stops being required only after it was evicted there. See [Stage].
//
// A joiner first catches up: it stores the entries that arrive in a buffer, its spool, while it
// restores a checkpoint, and then replays them. Its receipts for those entries let the primary
// compact the log, but make nothing stable.
//
// # Slow peers
//
// A peer's backlog is the entries that it has yet to execute. A peer is paused while the service's
// Snapshot or Restore runs there. Before the primary gives up on a slow peer, it delays new calls:
//
//   - It paces itself to a backup, by limiting the backlog to a window; see [Tracker.Credit].
//   - It spares a backup whose log is full, and waits until that log has space.
//   - It throttles calls for a joiner that would otherwise never catch up.
//
// With quorum commit, it does none of that for a thin link, which carries less than the group
// writes, as long as replies and the floor can do without that peer. It evicts or drops the peer.
// The eviction follows once the backup is 2 s behind, or 0.5 s while a buffer fills. The primary
// still slows down for a backup that executes too slowly, because that one could rejoin only by
// slowing calls more.
//
// Two equal thin links do not keep their backups level, because each acknowledges only whole
// batches of a burst. One of them can thus be evicted, and with three replicas the floor protects
// the other. A joiner whose link almost carries the writes can pass its probation. Calls then wait
// once for its lag, for up to 1 s while both rates are steady. A link that carries a client's whole
// retry buffer within 0.5 s never lags enough for an eviction, so that client waits.
//
// A backup that is more than a failure timeout behind stays in-sync, but is not ready, and
// campaigns that much later than the others.
//
// Checkpoints can delay writes too. If a backup's log fills during its own Snapshot, new writes
// wait until that has run for 10 s. The last backup is not evicted for being slow: new writes wait
// while it makes progress, or for up to a minute of a checkpoint. Replicas take turns at
// checkpoints unless a log or a disk is filling up, so under heavy load all backups can be unready
// together.
//
// # A slow primary
//
// The primary is one end of every link that it measures, so it cannot tell that it is the slow one.
// The backups can (the slow primary rule). In a race, a backup pings the primary and the other
// backups, its rivals, at the same moment. If the primary keeps losing, the backup's verdict blames
// it; see [Races]. The primary is slow if a majority of the in-sync replicas blames it. With quorum
// commit it then hands over, unless a [Cooldown] shows that this does not help.
//
// # Failure
//
// A member has failed if it has stopped, has sent nothing within the failure timeout, has not
// reopened a broken stream in time, or sends heartbeats but has stopped executing or acknowledging.
// [Tracker.CheckMembers] finds failed members, and normally evicts them. A member that is only
// slow has not failed; [Tracker.Slow] reports it.
//
// # Retention
//
// The [Floor] is the minimum number of in-sync replicas. Failed members are evicted only if at
// least that many responsive replicas remain, counting the primary. A backup is responsive if it is
// in-sync, has not failed, is not retained, has no eviction with an unknown outcome, and has sent a
// message within half the failure timeout.
//
// Otherwise all failed members are retained: they stay in-sync and required. New calls are then
// refused, and nothing that a retained member lacks becomes stable. It thus stays fit for election,
// like an eligible leader replica in Kafka's KIP-966. Evicting it would allow replies with too
// few copies. A takeover retains a peer that does not answer, and an election retains the former
// primary, by the same calculation: [Floor.MustRetain].
//
// Below the floor, the primary closes the stream of a silent member, which might otherwise keep
// receiving heartbeats and never campaign.
//
// Retention ends when:
//
//   - The member resumes: it answers the takeover late, or is connected again and has acknowledged
//     the entries that precede the epoch.
//   - Enough other replicas become responsive, usually because a joiner was admitted, and the
//     member is evicted.
//   - A joiner with the member's name is admitted, and takes its place in the in-sync set.
//
// A lower floor ends retention only through that eviction. Until it commits, the member can be
// elected, so whatever protects the member's copy must ignore the present floor.
//
// Retention can deadlock: a joiner's snapshot waits for a handler, whose side effect waits for a
// retained member. After two seconds that member is revoked: it is removed from the store's in-sync
// set, so that the side effect may run, but stays required, so that the reply still waits.
//
// # The quorum point
//
// The stable point needs every disk. The quorum point is the last entry that all required replicas
// hold in memory, and that all but one have synced. It runs ahead only if the others still make up
// a floor of at least two. At most one member's journal therefore lacks an acknowledged entry.
//
// Quorum commit drops the first condition, so that member may also lack the entry in memory. Side
// effects and read rounds then do not wait for it either.
//
// An eviction must preserve that, so it waits until two remaining disks hold every acknowledged
// entry. The quorum point stands still meanwhile. A takeover cannot count disks, so it skips a peer
// that it would otherwise evict, and leaves the eviction to the Tracker.
//
// A member whose disk or link keeps falling behind is evicted if the floor permits it. It is
// required again only after it has kept up for a probation.
//
// # Purity
//
// The package uses no clock, lock, goroutine or I/O. Times are readings of a clock that stops while
// the process is paused, because the messages of a healthy peer may be waiting after a pause.
// Package lease has the only exception, the stamp in an echo.
package membership
