//go:build mutants

package main

const (
	topic        = "topic.go"
	broadcast    = "internal/live/broadcast.go"
	clientStream = "internal/client/streaming.go"

	movesAndFailovers = savedPlan + "subscribers-follow-moves-and-failovers"
	slowBackup        = savedPlan + "subscribers-wait-for-a-slow-backup"
)

func init() { patches = append(patches, subscriberPatches...) }

// subscriberPatches has a mutant for each guarantee of live reads that the simulation checks.
var subscriberPatches = []patch{
	{"subscribers: stable updates: an update waits for its snapshot's entry", simulation, slowBackup, []edit{
		{frontend + "/stream_readonly.go", "err = c.send(r.ctx, &o)", `if MUTANT { o.OrderNum = 1 }`}}},
	{"subscribers: monotonic updates: a client delivers its oldest update first", simulation, movesAndFailovers, []edit{
		{clientStream, "o = st.outputs[0]", `if MUTANT && st.request.ReadOnly { slices.Reverse(st.outputs) }`}}},
	{"subscribers: continuity: a subscription leaves with its slot", simulation, movesAndFailovers, []edit{
		{executor + "/stream_readonly.go", "r.m.app.tables.Refresh(tx)",
			`if MUTANT { r.m.app.tables.Refresh(tx); return r.m.lastVisible(tx.Keys()) }`}}},
	{"subscribers: event order: a handler resumes after the last update", simulation, movesAndFailovers, []edit{
		{"follow.go", "return t.Live.Follow(", `if MUTANT { last = nil }`}}},
	{"subscribers: event order: an expired event is not skipped", simulation, movesAndFailovers, []edit{
		{topic, "return t.next(ctx, key, after, counter)",
			`if MUTANT && after < counter.Value { after = t.firstKept(ctx, key, after, counter) - 1 }`}}},
	{"subscribers: out of range: the oldest kept event is sent", simulation, movesAndFailovers, []edit{
		{topic, "if isValid && isKept {", `if MUTANT && last-after == t.keep {} else`}}},
	{"subscribers: out of range: only expired events are deleted", simulation, movesAndFailovers, []edit{
		{topic, "var rows []string", `if MUTANT { end++ }`}}},
	{"subscribers: lost updates: a session depends on the updates that it accepts", simulation,
		savedPlan + "subscribers-see-writes-that-are-lost", []edit{
			{clientStream, "s.order.LearnStable(h.SourceEpoch, h.Stable)",
				`if MUTANT && c.isReadOnly() { h.OrderNum = 1 }`}}},
	{"subscribers: lost updates: a subscription reports a restore", simulation,
		savedPlan + "subscribers-outlive-a-restore", []edit{
			{clientStream, "case v == verdictNewSession && st.call.isReadOnly():",
				`case MUTANT && st.request.ReadOnly && errors.Is(err, errRecovered):
					st.client.mu.Lock(); st.client.loss = nil; st.client.mu.Unlock()
					return errorf(Down, "understudy: the session has ended")`}}},
	{"subscribers: unique positions: numbers jump after a loss", scenario, "TestPositionOfALostEventIsRefused", []edit{
		{"internal/numbering/numbering.go", "if c.Value == 0 {", `if MUTANT { used = 0 }`}}},
	{"subscribers: staleness: a primary without a lease confirms nothing", scenario,
		"TestStalenessOfASubscriberIsBounded", []edit{
			{member + "/client_reply.go", "return pr.serving && pr.lease.IsValid(", `if MUTANT { return true }`}}},
	{"subscribers: staleness: a detached session waits for a read round", "test/sim/stock",
		"TestReadStreamOfADetachedSessionNeedsTheBackups", []edit{
			{member + "/client_reply.go", "if o.round > 0 &&", `if MUTANT && o.round > 0 { return false }`}}},
	{"subscribers: stable updates: a shared batch has its evaluator's entry", "internal/live",
		"TestSharedBatchFitsEachSubscribersLimit", []edit{
			{broadcast, "f.entry = max(f.entry, shared.entry)", `if MUTANT { return }`}}},
	{"subscribers: monotonic updates: an older shared batch is rejected", "internal/live",
		"TestSubscriberRejectsAnOlderSharedBatch", []edit{
			{broadcast, "defer b.leave(shared)", `if MUTANT { evaluationsBefore = 0 }`}}},
	{"subscribers: convergence: a position in the future is refused", simulation, slowBackup, []edit{
		{topic, "if after == last {", `if MUTANT && after > last { return none, nil }`}}},
	{"subscribers: convergence: a write wakes its listeners", simulation, movesAndFailovers, []edit{
		{"internal/tables/listener.go", "for _, l := range all.lengths {", `if MUTANT { return }`}}},
}
