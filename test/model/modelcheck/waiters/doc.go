// Package waiters model-checks the protocol that wakes the calls of understudy.RetryOnChange.
//
// Producers add jobs to one row. Each client makes one call, which takes a job, only looks for one,
// or ignores them all. A reply and a notice travel separately, so either can arrive first. A client
// can lose a reply, reconnect or die unnoticed, and the primary can fail. Calls have no timeout,
// which would hide a lost wake-up. The search checks that, once nothing is bound to happen any
// more, no live client sleeps although the row differs from what its last attempt read.
//
// That search lets calls run in any order, because claims can expire. A second one checks order:
// clients take a lock repeatedly, all are in time, and none may overtake one with a lower rank.
//
// Neither models the acceptance of replies, which package modelcheck covers, or moves, which end a
// wait like a failover does. Each mutant removes one rule and must violate a property.
package waiters
