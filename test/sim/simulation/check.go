package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// maxLatencyBackupFault bounds a call's latency while one backup is faulty. It includes the
// primary's idle interval.
const maxLatencyBackupFault = 100 * time.Millisecond

// maxLatencyHostile bounds a call's latency while a hostile client is active. It allows for backups
// fetching the requests that the client withholds.
const maxLatencyHostile = 500 * time.Millisecond

// verifier checks a Record and collects violations, each prefixed with the violated property.
type verifier struct {
	rec        *Record
	violations []string
	order      []Entry                  // the ledger that all replicas must agree on
	state      []Cells                  // state[i] is the state after i ledger entries
	index      map[string]int           // 1-based ledger index by request ID
	dataLossAt map[string]time.Duration // when each client last received DataLoss
	outputs    []Call                   // stream outputs, represented as replies to calls
	miscounted map[int]*Call            // by cell, the legacy request that a replay has changed
}

// Check verifies a run against the library's guarantees and returns the violations. timeout limits
// porcupine's linearizability search.
func Check(rec *Record, timeout time.Duration) []string {
	v := &verifier{
		rec: rec, violations: slices.Clone(rec.Problems), index: map[string]int{},
		dataLossAt: map[string]time.Duration{},
	}
	if n := rec.Coverage.Counts()[tooLarge]; n > 0 {
		v.failf("header limit: %d headers were too large", n)
	}
	if n := rec.Coverage.Counts()[mismatched]; n > 0 && rec.Plan.Upgrade == nil {
		v.failf("replay: %d mismatches were reported, although the code never changed", n)
	}
	if len(rec.Replicas) == 0 {
		v.failf("liveness: the group did not recover")
		return v.violations
	}
	rec.Calls = append(rec.Calls, rec.callbacks()...)
	v.checkAgreement()
	v.checkReinterpreted()
	v.checkRuns()
	v.checkLedger()
	kept := v.checkCalls()
	v.checkChain()
	v.checkStreams()
	v.checkSubscriptions()
	v.checkRefusals()
	v.checkProgress()
	if rec.Plan.hasAdditions() {
		v.checkAudits()
	}
	if rec.Plan.Keys != nil {
		v.checkTables()
		v.checkTasks()
		v.checkConflictOrder(slices.Concat(kept, v.outputs))
	} else {
		v.checkRealTime(slices.Concat(kept, v.outputs))
		v.checkLinearizable(kept, timeout)
	}
	if n := rec.LeakedHandlers; n > 0 {
		v.failf("stream expiry: %d handlers are still running after their callers left", n)
	}
	v.checkMemory()
	v.checkInvariants()
	v.checkHealthyPrimary()
	v.checkOutage()
	v.checkEpochs()
	v.checkCopies()
	v.checkStaleStore()
	v.checkLiveness()
	v.checkLatency()
	v.checkHostileImpact()
	v.checkShares()
	if rec.Second != nil {
		v.checkSecondGroup(timeout)
	}
	return v.violations
}

const maxViolations = 20 // reported per run

func (v *verifier) failf(format string, args ...any) {
	if len(v.violations) < maxViolations {
		v.violations = append(v.violations, fmt.Sprintf(format, args...))
	}
}

// checkAgreement checks that all replicas executed the same requests with the same time, randomness
// and result, and have the same state.
func (v *verifier) checkAgreement() {
	v.order = v.rec.Replicas[0].Ledger
	for i, s := range v.rec.Replicas[1:] {
		for k := range max(len(s.Ledger), len(v.order)) {
			if k >= len(s.Ledger) || k >= len(v.order) || s.Ledger[k] != v.order[k] {
				v.failf("agreement: replica 0 has %d entries, replica %d has %d; first mismatch at entry %d: %v, %v",
					len(v.order), i+1, len(s.Ledger), k+1, entryAt(v.order, k), entryAt(s.Ledger, k))
				break
			}
		}
		if s.Cells != v.rec.Replicas[0].Cells {
			v.failf("agreement: replica 0 has cells %v, replica %d has %v", v.rec.Replicas[0].Cells, i+1, s.Cells)
		}
	}
}

func entryAt(es []Entry, from int) []Entry { return es[min(from, len(es)):min(from+1, len(es))] }

// checkLedger checks that the ledger is consistent and contains only requests that clients sent.
func (v *verifier) checkLedger() {
	sent := map[string]Request{}
	for _, c := range v.rec.Calls {
		sent[c.Request.ID] = c.Request
	}
	cells := v.rec.Plan.initialCells()
	last := Entry{}
	var clock ledgerClock
	draws := map[int64]bool{}
	v.state = []Cells{cells}
	for k, e := range v.order {
		var result Result
		cells, result = v.undoMiscount(cells, e).Apply(e.Request)
		r, known := sent[e.Request.ID]
		gone := strings.HasPrefix(e.Request.ID, goneID)
		// A chat handler that was blocked executes all queued messages under one order number.
		at, lastAt := v.orderNum(e.seen()), v.orderNum(last.seen())
		follows := at > lastAt || (e.Request.Chat && at == lastAt)
		if v.rec.Plan.Shards != nil { // each group has its own order numbers and clock
			follows = true
			if e.Request.Cell != last.Request.Cell || v.hasClockJump() {
				clock = ledgerClock{}
			}
		}
		switch {
		case v.index[e.Request.ID] != 0:
			v.failf("at-most-once: %s was executed twice, as entries %d and %d",
				e.Request.ID, v.index[e.Request.ID], k+1)
		case strings.HasPrefix(e.Request.ID, hostileID) && v.rec.Plan.Hostile:
		case !gone && (!known || r != e.Request || r.Read):
			v.failf("ledger: no client sent %+v", e)
		case !follows:
			v.failf("order: %+v was executed after %+v", e, last)
		case e.Now < clock.earliest(e):
			v.failf("determinism: Now went backwards from %d to %+v", clock.earliest(e), e)
		case draws[e.Rand]:
			v.failf("determinism: %+v repeats the random value of an earlier entry", e)
		case result != e.Result:
			v.failf("order: got entry %+v, want result %+v", e, result)
		}
		v.index[e.Request.ID] = k + 1
		draws[e.Rand] = true
		last = e
		clock.advance(e)
		v.state = append(v.state, cells)
		if e.Request.Timer > 0 {
			sent[e.Request.timer().ID] = e.Request.timer()
		}
		if e.Request.Task {
			sent[e.Request.task().ID] = e.Request.task()
		}
	}
}

// checkCalls compares each call's outcome with the ledger. It returns the history for the
// linearizability check, which omits replies that were accepted and later lost.
func (v *verifier) checkCalls() (kept []Call) {
	rec := v.rec
	for _, c := range rec.Calls {
		if c.Code == codes.DataLoss {
			v.dataLossAt[c.Host] = max(v.dataLossAt[c.Host], c.Ended)
		}
	}
	for _, t := range rec.Streams {
		if t.Code() == codes.DataLoss {
			v.dataLossAt[t.Host] = max(v.dataLossAt[t.Host], t.Ended)
		}
	}
	for _, c := range rec.Calls {
		at := v.index[c.Request.ID]
		switch c.Outcome {
		case Accepted:
			if v.matchLedger(c) {
				v.checkNow(c)
				break
			}
			v.checkLostReply(c, at)
			if at == 0 || c.Request.Method != recordedDo {
				continue
			}
			// Only the result was lost, and a new primary has run the handler again.
			rec.Coverage.add("a recorded write was repeated after its reply was lost", 1)
			c.Outcome = Unknown
		case Rejected:
			rec.Coverage.add("a call was rejected", 1)
			if at != 0 {
				v.failf("rejected call %v was executed as entry %d", c, at)
			}
		case Unknown:
			if c.Code == codes.DataLoss && !v.mayLoseData() && !v.rec.Discarded.overlaps(0, c.Ended) {
				v.failf("data loss: a client received DataLoss although only replicas failed: %v", c)
			}
			if c.Request.Read {
				break
			}
			rec.Coverage.add("a call's outcome was unknown", 1)
			if at != 0 {
				rec.Coverage.add("a call of unknown outcome was executed", 1)
			}
		case Unexpected:
			v.failf("unexpected outcome: %v", c)
		}
		kept = append(kept, c)
	}
	return kept
}

// checkLostReply checks that the loss of an accepted reply was allowed and reported to its client.
func (v *verifier) checkLostReply(c Call, at int) {
	if !c.Buffered {
		v.checkFenced(c)
	}
	accepted := c.Ended
	if c.Buffered { // use the start time: the reply may have been buffered before DataLoss was reported
		accepted = c.Began
	}
	loss := v.rec.Loss
	discarded := v.rec.Discarded.overlaps(c.Began, c.Ended)
	switch {
	case !discarded && c.Stable && !(loss.Possible && loss.Damaged && v.rec.Plan.Disks == journal.Async):
		v.failf("data loss: Stable call %v is not in the ledger (entry %d: %v)",
			c, at, entryAt(v.order, at-1+len(v.order)*boolToInt(at == 0)))
	case !discarded && loss.Possible && loss.wasDurable(c.Ended) && !v.hasClientFault() && !c.Buffered:
		v.failf("durability: %v was accepted long before any power cut but is not in the ledger", c)
	case v.dataLossAt[c.Host] >= accepted && v.dataLossAt[c.Host] > 0:
		v.rec.Coverage.add("a lost reply was reported as DataLoss", 1)
	case !v.rec.Gone[c.Host]: // a client that has exited cannot receive DataLoss
		v.failf("silent loss: %v is not in the ledger (entry %d) and its client did not receive DataLoss", c, at)
	}
}

// matchLedger reports whether an accepted reply matches the final ledger. An ordered call must
// match its own entry. For a read, the last entry that it saw must be unchanged and be the last one
// up to the read's order number; if that entry survived, so did all earlier ones. matchLedger also
// records a violation if a matching read returned inconsistent or stale data.
func (v *verifier) matchLedger(c Call) bool {
	if v.rec.Plan.Keys != nil {
		return v.matchRows(c)
	}
	at := v.position(c) / 2
	reply := *c.Reply
	if at > len(v.order) {
		return false
	}
	e := Entry{}
	if at > 0 {
		e = v.order[at-1]
	}
	if !c.Request.Read {
		return at > 0 && reply == e.reply(at)
	}
	if reply.Saw != e.seen() || reply.OrderNum < e.OrderNum || at < len(v.order) &&
		reply.OrderNum >= v.order[at].OrderNum {
		return false
	}
	v.rec.Coverage.add("a read was accepted", 1)
	if _, result := v.state[at].Apply(c.Request); result != reply.Result || reply.Now < e.Now {
		v.failf("inconsistent read: %v saw entry %+v but not the resulting state %v", c, e, v.state[at])
	}
	if v.hasClockJump() {
		return true
	}
	if f, stale := missedEpoch(reply, v.rec.Failovers); stale {
		v.failf("stale read: %v ran after epoch %d (first order number %d) started serving at %v", c, f.Epoch,
			f.FirstOrderNum, f.ServingAt.Sub(v.rec.Began))
	}
	return true
}

// missedEpoch reports whether a read lacks entries of the last epoch that started serving before
// it ran, and returns that epoch's takeover. Earlier epochs do not count, because they start at a
// lower order number or were partly superseded. Now is rounded down to a microsecond, so a read may
// have run on either side of a takeover within that microsecond.
func missedEpoch(read Reply, failovers []replica.Failover) (replica.Failover, bool) {
	earliest := time.UnixMicro(read.Now)
	for _, f := range slices.Backward(failovers) {
		if f.ServingAt.Sub(earliest) >= time.Microsecond {
			continue
		}
		if read.OrderNum+1 >= f.FirstOrderNum {
			break
		}
		if !f.ServingAt.After(earliest) {
			return f, true
		}
	}
	return replica.Failover{}, false
}

// position returns an accepted call's sort key: twice the ledger index for an ordered call, and an
// odd number between two entries for a read. It is 0 if the call is not in the ledger.
func (v *verifier) position(c Call) int {
	if c.Request.Read {
		return 2*c.Reply.Index + 1
	}
	return 2 * v.index[c.Request.ID]
}

// checkFenced checks that a lost reply was accepted before the epoch that superseded it started
// serving. That epoch is the first later one that starts at or below the entry's order number. For
// a read, the entry is the last one that it saw, because a deposed primary may read at any time.
func (v *verifier) checkFenced(c Call) {
	if v.hasClockJump() || v.rec.Plan.Shards != nil { // a reply does not name its shard
		return
	}
	replied := c.Reply.seen()
	if c.Request.Read {
		replied = c.Reply.Saw
	}
	turn := time.UnixMicro(replied.Now).Sub(v.rec.Began) + time.Microsecond // Now is rounded down
	// Failovers are sorted by the time at which the new primary started serving.
	for _, f := range v.rec.Failovers {
		opened := f.ServingAt.Sub(v.rec.Began)
		if opened <= turn || f.FirstOrderNum > v.orderNum(replied) {
			continue
		}
		if c.Ended > opened {
			v.failf("primary lease: %v was accepted after epoch %d, which superseded it, started serving at %v",
				c, f.Epoch, opened)
		}
		return
	}
}

// hasClockJump reports whether a wall clock jumped, in which case Now is not the execution time.
func (v *verifier) hasClockJump() bool {
	behind, ahead := v.rec.Plan.clockOffsets()
	return behind != 0 || ahead != 0
}

// checkNow checks that the handler's Now lies within the call's duration, extended by the errors
// that the plan's wall clock jumps can cause.
func (v *verifier) checkNow(c Call) {
	firstEntry := c.Ended
	for _, other := range v.rec.Calls {
		if other.Reply != nil && other.Reply.Now != 0 {
			firstEntry = min(firstEntry, other.Ended)
			break
		}
	}
	behind, ahead := v.rec.Plan.timeErrors(firstEntry, c.Ended)
	now := time.UnixMicro(c.Reply.Now).Sub(v.rec.Began)
	if at := c.Ended + ahead; now > at {
		v.failf("time: %v has Now = %v, want at most %v", c, now, at)
	}
	if at := c.Began + behind - time.Microsecond; now < at {
		v.failf("time: %v has Now = %v, want at least %v", c, now, at)
	}
}

// checkStaleStore checks that no primary is elected while the store is stale, and counts the calls
// that waited for the store to be restored.
func (v *verifier) checkStaleStore() {
	for _, s := range v.rec.StalePeriods {
		for _, f := range v.rec.Failovers {
			if f.Epoch == s.epoch || f.Group != group {
				// This election committed before the store became stale. ElectedAt is when the
				// replica received the response, which can be later.
				continue
			}
			if at := f.ElectedAt.Sub(v.rec.Began); at > s.from && at < s.to {
				v.failf("stale store: epoch %d was elected at %v, while the store was stale from %v to %v", f.Epoch, at,
					s.from, s.to)
			}
		}
		for _, c := range v.rec.Calls {
			if c.Outcome == Accepted && c.Began > s.from && c.Began < s.to {
				v.rec.Coverage.add("a call made while the store was stale succeeded", 1)
			}
		}
	}
}

func boolToInt(cond bool) int {
	if cond {
		return 1
	}
	return 0
}

// mayLoseData reports whether the run's faults allow accepted writes to be lost: through disk
// faults or, below Stable, through client faults that coincide with a primary failure. A hostile
// client counts as a fault. Until a backup detaches its session, the requests that it withholds
// from that backup exist only on the primary, and all later writes are lost with them.
func (v *verifier) mayLoseData() bool { return v.rec.Loss.Possible || v.hasClientFault() }

func (v *verifier) hasClientFault() bool {
	p := v.rec.Plan
	isAffected := p.Hostile || v.rec.ClientsCutOff || slices.ContainsFunc(p.Faults, Fault.affectsClients)
	return p.Level != understudy.Stable && isAffected
}

// checkRealTime checks that a call that returned before another began is ordered before it. A read
// therefore sees every call that returned before it began, and none that began after it returned.
func (v *verifier) checkRealTime(kept []Call) {
	var done []Call
	for _, c := range kept {
		if c.Outcome == Accepted {
			done = append(done, c)
		}
	}
	byEnd := slices.Clone(done)
	slices.SortFunc(done, func(a, b Call) int { return cmp.Compare(a.Began, b.Began) })
	slices.SortFunc(byEnd, func(a, b Call) int { return cmp.Compare(a.Ended, b.Ended) })
	var latest *Call
	for _, c := range done {
		for byEnd[0].Ended < c.Began {
			if e := byEnd[0]; latest == nil || v.position(e) > v.position(*latest) {
				latest = &e
			}
			byEnd = byEnd[1:]
		}
		if latest != nil && v.position(c) < v.position(*latest) {
			v.failf("real-time order: %v was ordered before %v, which had already returned", c, *latest)
		}
	}
}

// checkEpochs checks that at most one takeover was reported per epoch.
func (v *verifier) checkEpochs() {
	seen := map[string]string{}
	for _, f := range v.rec.Failovers {
		epoch := fmt.Sprint(f.Group, " ", f.Epoch)
		if other, twice := seen[epoch]; twice {
			v.failf("single primary: %s and %s were both primary in epoch %d", other, f.To, f.Epoch)
		}
		seen[epoch] = f.To
	}
}

// checkLiveness checks that the final calls succeed and, in a liveness run, that every call does
// once the faults have ended. DataLoss is allowed, because it may report an earlier loss.
func (v *verifier) checkLiveness() {
	p := v.rec.Plan
	for _, c := range v.rec.Calls {
		if c.Overrun || c.Reinterpreted || c.Request.Method == oneWay {
			continue
		}
		ended := cmp.Or(c.FirstFailed, c.Ended)
		must := c.Final || p.Liveness && ended > max(p.HealAt, v.rec.Alive) && !v.rec.Gone[c.Host]
		if v.rec.Disaster.overlaps(c.Began, c.Ended) && c.Outcome == Rejected {
			continue // the group was down
		}
		if p.MinInSync > 1 && c.Outcome == Rejected && !c.Final {
			continue // the group is still below MinInSync
		}
		lacksSpace := c.Code == codes.ResourceExhausted || isLateQuotaError(c.Err)
		if p.hasQuota() && lacksSpace && !c.Final && c.Began < v.rec.QuotaLifted {
			continue
		}
		excused := c.Code == codes.DataLoss || c.Code == codes.Canceled || v.isPoison(c) || c.brokeDeadlock()
		if must && !c.wasAnswered() && !excused && !c.Withheld {
			v.failf("liveness: all faults ended at %v: %v", p.HealAt, c)
		}

		since := max(c.Began, p.HealAt)
		if disaster := v.rec.Disaster; c.Waits && disaster.overlaps(c.Began, c.Ended) {
			since = max(since, disaster.from) // until then it had no reason to return
		}
		if took := ended - since; took > recoveryTimeout {
			v.failf("liveness: all faults ended at %v: %v took %v", p.HealAt, c, took)
		}
	}
}

// isPoison reports whether the client abandoned a call because three primaries crashed during it.
// Plans with disks often crash that many. In other plans, a fault must have disconnected the client
// from each of them: a client cannot distinguish a crash from a reset followed by a new epoch.
func (v *verifier) isPoison(c Call) bool {
	if c.Code != codes.Unknown {
		return false
	}
	before, _, found := strings.Cut(c.Err.Error(), " crashed in succession")
	if !found || v.rec.Plan.Disks != journal.InMemory {
		return found
	}
	_, primaries, _ := strings.Cut(before, "primaries ")
	for primary := range strings.SplitSeq(primaries, ", ") {
		if !slices.ContainsFunc(v.rec.Disconnects, func(d disconnect) bool {
			return c.Began <= d.at && d.at <= c.Ended &&
				(d.host == primary && (d.peer == "" || d.peer == c.Host) || d.host == c.Host && d.peer == primary)
		}) {
			return false
		}
	}
	return true
}

// checkHostileImpact checks that a hostile client neither fails nor noticeably delays other
// clients' calls. It applies to plans without other faults.
func (v *verifier) checkHostileImpact() {
	p := v.rec.Plan
	if !p.Hostile || len(p.Faults) > 0 {
		return
	}
	for _, c := range v.rec.Calls {
		if took := c.Ended - c.Began; took > maxLatencyHostile && !c.OpensSession {
			v.failf("hostile client: another client's call took %v: %v", took, c)
		}
		if !c.wasAnswered() && !missedDeadline(c.Err) && c.Code != codes.Canceled && !c.Overrun {
			v.failf("hostile client: another client's call failed: %v", c)
		}
	}
}

// missedDeadline reports whether a call has timed out, or was shed because it was about to.
func missedDeadline(err error) bool {
	s := status.Convert(err)
	return s.Code() == codes.DeadlineExceeded ||
		s.Code() == codes.ResourceExhausted && strings.Contains(s.Message(), "too long to finish before its deadline")
}

// checkLatency checks that, below Stable, one faulty backup does not delay calls.
func (v *verifier) checkLatency() {
	p := v.rec.Plan
	if p.Scope != Backup || p.Level == understudy.Stable {
		return
	}
	limit := maxLatencyBackupFault
	if slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == "crash" }) {
		// Sessions are detached at a restarted backup until their clients reconnect. Their replies
		// wait for the backup's acknowledgement, over a link that may be slow.
		for _, f := range p.Faults {
			limit = max(limit, maxLatencyBackupFault+2*f.Extra)
		}
	}
	for _, c := range v.rec.Calls {
		awaitsBackups := c.Stable || c.OpensSession || c.hasReplyNearLimit()
		if took := c.Ended - c.Began; took > limit && !awaitsBackups && !v.mayAwaitSpace(c) {
			v.failf("slow-backup isolation: with one faulty backup a call took %v: %v", took, c)
		}
	}
}

// mayAwaitSpace reports whether a request for space may have delayed c. Only the primary has its
// decision, so later replies wait for the backups, as they do after a side effect (the output
// commit rule).
//
// Only unary writes ask for space, and under a small quota any of them may. The reply to that write
// waits too, so the write overlaps c, which may be the write itself. A stream's backlog may last a
// little longer.
func (v *verifier) mayAwaitSpace(c Call) bool {
	return v.rec.Plan.hasQuota() && slices.ContainsFunc(v.rec.Calls, func(w Call) bool {
		isUnaryWrite := strings.HasPrefix(w.Request.ID, "w") && !w.Request.Read
		return isUnaryWrite && w.Began < v.rec.QuotaLifted && w.Began <= c.Ended &&
			c.Began <= w.Ended+maxLatencyBackupFault
	})
}

// checkLinearizable checks the history that the clients observed.
func (v *verifier) checkLinearizable(calls []Call, timeout time.Duration) {
	switch Linearizable(v.rec.Plan, calls, v.position, timeout) {
	case porcupine.Ok:
		v.rec.Coverage.add("the client history was linearizable", 1)
	case porcupine.Illegal:
		v.failf("linearizability: the client history is not linearizable")
	default:
		v.rec.Coverage.add("the linearizability check timed out", 1)
	}
}
