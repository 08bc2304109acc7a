// Package orderstate implements the replication protocol as pure state machines: FIG. 7 to 10 of
// the patent, plus takeover. It ensures that replicas execute messages at most once, in the same
// order and without silent loss. See docs/internals/replication.md for the specification.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
//
// Programs do not import this package. The interceptors of package interceptor drive it, and the
// comment of that package follows one call through the code. docs/internals/patent-map.md maps the
// patent's terms and figures.
//
// The primary gives each message the next order number ([Primary.Order]), and attaches the
// resulting order entries to its replies ([Primary.Multicast]). The client stores those entries
// ([Source.Receive]), and reflects them to the backups ([Source.Multicast]). A backup executes a
// message once it has the message, its entry and all earlier entries ([Backup.Receive]).
//
// There is one type per role:
//
//	Source    a client or calling group; reflects the order   FIG. 8, 9
//	Primary   orders messages and announces the order         FIG. 7, 8, 9
//	Backup    executes messages in the announced order        FIG. 10
//	Takeover  an elected backup, until its epoch starts
//
// A [History] passes from Backup to Takeover to Primary, and back to Backup after a handover.
// Methods return [Changes] that the caller must act on. An entry is stable (committed) once every
// required backup holds it and its message.
//
// These terms recur:
//
//   - An entry names a message, such as a request, but travels apart from it. At a backup, an entry
//     is pending until it can be appended to the log. A message is waiting until its entry is in
//     the log, and is early if the entry that opens its session is not there yet.
//   - An epoch's start is the first order number that its primary assigns. That primary inherits
//     the entries before it. Entries of older epochs from there on are superseded.
//   - A replica has diverged if its log has a superseded or conflicting entry. It must join again.
//   - A session's low-water mark is the sequence number up to which its client retries no call.
//   - To compact an entry is to discard it once the application's state includes its effect.
//
// The package has no goroutines, clocks, locks or I/O, so the model checker runs the production
// code. Callers must serialize access to each value. AppendTo, Clone and Valid exist for tests.
// Calls to without(rule) are hooks for mutation testing and are false in normal builds.
package orderstate
