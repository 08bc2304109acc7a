package node

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// A poison entry kills every process that executes it. To find one, a replica records in its
// journal which execution it is running, and the next process reads that record. The record cannot
// distinguish a crash from kill -9, so the replica only reports the entry and delays the next
// attempt. Skipping is an operator's decision. It is stored in etcd, so it also applies to replicas
// that are down, are passive, or replay the entry much later.
const (
	poisonCrashes  = 2           // consecutive crashes in one execution before it is reported
	minPoisonDelay = time.Second // the delay quadruples with each further crash
	maxPoisonDelay = time.Minute
)

// A record for each call would take a fifth of a replay's time. A poison entry is normally near the
// end of the log, because it has also killed the primary. The *early* calls before that therefore
// share one record. After a crash with any record, the next process records every call.
const (
	lateEntries = 1024    // the entries at the end of a recovered log whose calls are not early
	earlyID     = "early" // stands for the ID of every early call
)

// crashHistory is a process's access to the crash record of one journal.
type crashHistory struct {
	recorder journal.CrashRecorder       // nil if the journal has none
	crashed  bool                        // the previous process died during an execution
	previous atomic.Pointer[PoisonEntry] // the execution in which the previous process died, until it completes

	// horizon is the time, in microseconds since 1970, after which calls get no crash record. Later
	// calls cannot have killed the previous process, and recording would slow them down.
	horizon atomic.Int64
}

// loadCrashHistory reads which execution, if any, the previous process was running when it died.
// now becomes the horizon: later calls cannot have caused that crash.
func loadCrashHistory(j journal.Journal, now time.Time) *crashHistory {
	h := new(crashHistory)
	h.horizon.Store(now.UnixMicro())
	h.recorder, _ = j.(journal.CrashRecorder)
	if h.recorder == nil {
		return h
	}
	var e PoisonEntry
	if _, err := fmt.Sscan(string(h.recorder.CrashRecord()), &e.ID, &e.Crashes); err == nil {
		h.previous.Store(&e)
		h.crashed = true
	}
	return h
}

// record saves the running execution's ID and the crash count to report if the process dies during
// it.
func (h *crashHistory) record(id string, crashes int) {
	h.recorder.SetCrashRecord(fmt.Appendf(nil, "%s %d", id, crashes))
}

func (h *crashHistory) clearRecord() {
	if h.recorder != nil {
		h.recorder.SetCrashRecord(nil)
	}
}

func (h *crashHistory) isLooping() bool {
	e := h.previous.Load()
	return e != nil && e.Crashes >= poisonCrashes
}

// poisonGuard implements executor.Guard for one incarnation.
type poisonGuard struct {
	in      *incarnation
	history *crashHistory
	skipped atomic.Pointer[skipList]
	delayed atomic.Pointer[PoisonEntry] // nil unless Enter is waiting

	lastEarly   atomic.Uint64 // the calls up to this entry are early
	inEarlyPart atomic.Bool   // from the first early call until the last has ended; written under mu

	mu           sync.Mutex    // guards the fields below and the crash record
	running      []PoisonEntry // the recorded executions; the crash record names the last
	runningEarly int           // the early calls that have not ended
}

// cover enables crash recording for the calls of a recovered log. The time of its last entry can be
// in the future if the primary's clock was ahead. Unless the previous process died in an execution,
// all but the last lateEntries share one record, which speeds up the replay.
func (g *poisonGuard) cover(rec *member.Recovery) {
	h := g.history
	h.horizon.Store(max(h.horizon.Load(), rec.LastTime()))
	if h.recorder != nil && !h.crashed {
		g.lastEarly.Store(max(uint64(rec.Last()), lateEntries) - lateEntries)
	}
}

// skipList holds the IDs of executions to skip, by order number, which is cheaper to check than an
// ID.
type skipList map[uint64][]string

// update loads the entries that an operator has chosen to skip, from a view of the store and from
// the snapshot file that is being restored.
func (g *poisonGuard) update(view election.State) {
	list := skipList{}
	for _, id := range slices.Concat(view.Skipped, g.in.plan.skipped) {
		if orderNum, err := election.ParseEntryID(id); err == nil {
			list[orderNum] = append(list[orderNum], id)
		}
	}
	g.skipped.Store(&list)
}

// isSkipped reports whether an operator has chosen to skip t. It looks up the order number first,
// which is cheaper than computing the ID.
func (g *poisonGuard) isSkipped(t executor.Execution) bool {
	list := g.skipped.Load()
	if list == nil {
		return false
	}
	ids := (*list)[uint64(t.OrderNum)]
	return len(ids) > 0 && slices.Contains(ids, t.ID())
}

// Enter implements executor.Guard. The executor calls it before each execution, such as a call, a
// timer or a migration, and passes id to Leave afterwards, unless it is empty.
//
// Enter detects an execution that kills every process that runs it. It writes t to the journal's
// crash record, which the next process reads (h.previous), and delays an execution that has crashed
// repeatedly. run is false if an operator has skipped t, or if the incarnation ends during the
// delay.
func (g *poisonGuard) Enter(t executor.Execution) (id string, run bool) {
	isCall := t.Kind == executor.CallExecution
	switch h := g.history; {
	case isCall && uint64(t.OrderNum) <= g.lastEarly.Load():
		// The call is early: far from the end of a journal that is being replayed. A fatal call is
		// normally near the end, so the early ones share one record, which speeds up the replay.
		id = earlyID
		g.enterEarly()
	case g.mustRecord(t): // normally false for calls that were ordered after the restart
		e := PoisonEntry{ID: t.ID(), Method: t.Method}
		if previous := h.previous.Load(); previous != nil && previous.ID == e.ID {
			e.Crashes = previous.Crashes
		}

		mustDelay := e.Crashes >= poisonCrashes && !g.isSkipped(t)
		if mustDelay && g.delay(t, e) != nil {
			g.in.machine.Abandon() // the incarnation has ended, and its state lacks the execution
			return "", false
		}

		// Count the crash in advance, because a dying process cannot. Leave removes the record.
		id = e.ID
		e.Crashes++
		g.push(e)
	}

	// Check only now, because the operator may have skipped t during the delay. The archive lists
	// the skipped executions, so that a replay of its log skips them too.
	if g.isSkipped(t) {
		g.in.log.Warn("skipped an entry at an operator's request", "entry", t.ID(), "method", t.Method)
		// The archive needs no such note for a migration, which logs nothing when it is skipped, or
		// during a restore (recovering), which replays the log of another group.
		if t.Kind != executor.MigrationExecution && !g.in.recovering.Load() {
			g.in.n.skipped.add(t.ID())
		}
		return id, false
	}
	return id, true
}

// mustRecord reports whether t needs a crash record of its own while it runs. The record tells the
// next process which execution was running at a crash. Calls after the horizon are too new to have
// killed the previous process. The early part is the start of a recovered log, whose calls share
// one record.
func (g *poisonGuard) mustRecord(t executor.Execution) bool {
	if g.history.recorder == nil {
		return false
	}

	// The log may have ended without an execution, so a new call must be able to end the early
	// part.
	return t.Kind != executor.CallExecution || t.Time <= g.history.horizon.Load() || g.inEarlyPart.Load()
}

// enterEarly counts an early call. Only the first one writes the crash record. Early calls are far
// from the end of a recovered log, and so are unlikely to crash the process. They share a record to
// speed up the replay.
func (g *poisonGuard) enterEarly() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.runningEarly++
	if !g.inEarlyPart.Load() {
		g.inEarlyPart.Store(true)
		g.publish()
	}
}

// push makes e the execution that a crash is attributed to.
func (g *poisonGuard) push(e PoisonEntry) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.remove(e.ID)
	g.running = append(g.running, e)
	g.publish()
}

// remove and publish require g.mu.
func (g *poisonGuard) remove(id string) (e PoisonEntry, ok bool) {
	i := slices.IndexFunc(g.running, func(e PoisonEntry) bool { return e.ID == id })
	if i >= 0 {
		e = g.running[i]
		g.running = slices.Delete(g.running, i, i+1)
	}
	return e, i >= 0
}

// publish writes the crash record, which tells the next process what was running if this one dies:
// the latest execution, or else the early calls of a replay, which share one ID.
func (g *poisonGuard) publish() {
	switch n := len(g.running); {
	case n > 0:
		g.history.record(g.running[n-1].ID, g.running[n-1].Crashes)
	case g.inEarlyPart.Load():
		g.history.record(earlyID, 0)
	default:
		g.history.clearRecord()
	}
}

// Resume implements executor.Guard.
//
// It attributes a crash to the execution that continues, instead of the one that started last.
func (g *poisonGuard) Resume(id string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if e, ok := g.remove(id); ok {
		g.running = append(g.running, e)
		g.publish()
	}
}

// Leave implements executor.Guard. The executor calls it when an execution has ended, with the id
// that Enter returned. It removes the execution from the journal's crash record, which tells the
// next process what was running if this one dies.
func (g *poisonGuard) Leave(id string) {
	g.mu.Lock()
	defer g.mu.Unlock()

	// To speed up the replay of a journal, the calls up to entry lastEarly share one record,
	// earlyID. It stays (inEarlyPart) until the replay has reached that entry and none of them is
	// running.
	if id == earlyID {
		g.runningEarly--
	}
	// Add 1, because Executed does not include the entry of this execution yet.
	if g.runningEarly == 0 && uint64(g.in.machine.Executed())+1 >= g.lastEarly.Load() {
		g.inEarlyPart.Store(false)
	}
	if id == earlyID && g.inEarlyPart.Load() {
		return
	}

	g.remove(id)
	g.publish()

	// If this execution killed the previous process, the crash loop is over. That does not follow
	// once the incarnation has ended, which may have interrupted the execution.
	h := g.history
	if previous := h.previous.Load(); previous != nil && previous.ID == id && g.in.ctx.Err() == nil {
		h.previous.Store(nil)
	}
}

// Isolates implements executor.Guard.
//
// After a crash, the entries that may have caused it run one at a time, so that the record of the
// next crash names the right one.
func (g *poisonGuard) Isolates(time int64) bool {
	return g.history.crashed && time <= g.history.horizon.Load()
}

// delay reports a poison entry and waits until an operator skips it or the next attempt is due. It
// returns an error if the incarnation ends first.
func (g *poisonGuard) delay(t executor.Execution, e PoisonEntry) error {
	wait := minPoisonDelay
	for n := poisonCrashes; n < e.Crashes && wait < maxPoisonDelay; n++ {
		wait = min(4*wait, maxPoisonDelay)
	}
	g.push(e) // a restart while waiting neither counts nor resets the count
	g.in.log.During(logs.Outage).Error(
		"crash loop: the process died repeatedly while executing one entry", "entry", e.ID,
		"method", e.Method, "crashes", e.Crashes, "retry_in", wait, "remedy", g.remedy(e))
	g.delayed.Store(&e)
	defer g.delayed.Store(nil)
	for ; wait > 0 && !g.isSkipped(t); wait -= member.PollInterval {
		if err := g.in.pause(member.PollInterval); err != nil {
			return err
		}
	}
	return nil
}

func (g *poisonGuard) remedy(e PoisonEntry) string {
	if strings.HasPrefix(e.ID, string(executor.MigrationExecution)) {
		return fmt.Sprintf("deploy a corrected function; to pause the migration until then, "+
			"run: understudyctl skip %s %s --force", g.in.n.group, e.ID)
	}
	return fmt.Sprintf("to keep all data, restart with a fixed handler or more memory; to drop only this entry, "+
		"run: understudyctl skip %s %s", g.in.n.group, e.ID)
}
