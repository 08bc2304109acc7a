// Package reattach model-checks the protocol that moves a live group to an empty etcd.
//
// The model has three replicas and three stores: the old one, which may return at any time, and two
// empty ones. Every request may go to any store. A read returns later than it executes, elections
// commit whether or not the candidate is fenced, and any replica may start to re-attach the group,
// also concurrently or after an attempt that failed. The search checks that
//
//   - the epochs in which a primary serves form one history, in increasing order,
//   - a new primary holds every acknowledged write, and
//   - no store renews a primary's lease after a successor has taken over.
//
// It does not model joins, restarts, lease renewal by backups or restored snapshots. Each mutant
// removes one rule and must violate a property. The flag -full selects larger bounds.
package reattach
