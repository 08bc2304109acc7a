// Package outbox model-checks the delivery of an outbox whose rows move between shards.
//
// The calls of one root are posted at whichever of two groups owns its slot. A group has the state
// of its primary and a stable state, to which a failover reverts it. A ticket that was ever sent
// can reach the callee at any time, and the callee executes or rejects it once. The search checks
// that
//
//   - the callee executes the calls in order, each exactly once, and
//   - in a confirmed save, each posted call is either in the outbox or executed.
//
// It does not model batches, dead letters or backups that lag. Each mutant removes one rule and
// must violate a property.
package outbox
