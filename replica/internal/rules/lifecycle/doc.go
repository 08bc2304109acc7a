// Package lifecycle decides what a replica does next when it is not simply a primary or a backup.
// It has four decisions:
//
//   - [Start]: whether a starting replica creates the group, recovers its journal or joins.
//   - [Candidate]: whether a backup that has lost its primary runs for election.
//   - [PeerWait]: how long an elected replica waits for a peer before it continues without it.
//   - [Rollback]: whether an elected replica may serve, given what other journals prove.
//
// The package is pure: it uses no clock, lock, goroutine or I/O. Each decision is a struct of
// inputs, whose method Next returns an action. Package node performs the action, updates the
// inputs, and asks again.
//
// # Terms
//
// Package record defines the group's record, registrations and eligibility. The named rules are in
// docs/internals/failover.md and recovery.md, and all other terms in docs/concepts/glossary.md.
//
// A replica joins by copying the state of a running replica. It recovers by restoring its own
// journal, which lets it take the place in the in-sync set of the incarnation that wrote it.
//
// A poll asks other replicas who they are and what they know. Only a response is evidence: a
// timeout or a refused connection does not show that a replica has stopped.
//
// A witness is a replica or a client that responds to a candidate, and has lost the primary too.
//
// A proof names an entry that some journal has recorded as stable. A log without that entry is
// stale: it has lost acknowledged writes.
//
// A takeover prepares each in-sync peer: the peer stops accepting older epochs, and shows its log.
// The takeover adopts a peer that has recovered, by replacing the former incarnation in the in-sync
// set. It is forced if an operator lets it continue without a log that it needs.
package lifecycle
