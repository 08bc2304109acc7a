// Package moves model-checks the protocol that moves a slot between the shards of a service.
//
// One slot moves back and forth between two groups. A group has the state of its primary and a
// stable state, to which a failover reverts it. Every message that was ever sent can arrive again
// at any time, which covers retries and any number of movers that crash, stall or restart. Clients
// choose any group, which covers any shard map. A call with an idempotency key may be repeated as a
// new call at any time. The search checks that
//
//   - at most one group owns the slot,
//   - a call is executed at most once, and a timer fires exactly once,
//   - a group that serves the slot has every accepted write, and
//   - without further faults every move completes, and every call ends.
//
// It does not model streams, the eviction of idempotency records, or an operator's adoption of a
// slot. Each mutant removes one rule and must violate a property. The flag -full selects larger
// bounds.
package moves
