package main

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
)

// A notice tells an operator one fact about a group and, after a semicolon, any remedy. The command
// status and the status page both show the result of groupStatus.notices, and derive none of their
// own.
type notice struct {
	Severity severity
	Text     string
}

// severity says how prominently the status page shows a notice.
type severity string

const (
	severityProblem severity = "problem" // the group is not healthy because of it
	severityWarning severity = "warning" // it needs attention, but leaves the group healthy
	severityNote    severity = "note"    // it needs no action
	severityFigure  severity = "figure"  // the page has it in a card instead
)

type notices []notice

// add appends a notice of one line. The arguments may be untrusted.
func (n *notices) add(s severity, format string, args ...any) {
	*n = append(*n, notice{s, oneLine(fmt.Sprintf(format, args...))})
}

const downAdvice = `the group is down: all in-sync replicas have stopped or cannot reach etcd; start them;
if a journal refuses a new release, start the old one, and stop one replica at a time;
if none of them comes back, pass the newest journal (see inspect) or snapshot to snapshot restore;
only if neither is left, discard the data with understudyctl replace-group`

const downWithoutJournalsAdvice = `the group is down, and not all its replicas had journals;
if one still runs, let it reach etcd; otherwise pass the newest snapshot or journal to snapshot restore;
only if there is none, discard the data with understudyctl replace-group`

// taskKeysWarning is the threshold of the alert UnderstudyTaskKeysNearLimit, in percent.
const taskKeysWarning = 80

// notices returns everything that an operator should know about the group.
func (s *groupStatus) notices() notices {
	n := s.groupNotices()
	for _, text := range s.Problems {
		n.add(severityProblem, "%s", text)
	}
	n = append(n, s.serviceNotices()...)
	for _, r := range s.Replicas {
		if r.Status != nil {
			n = append(n, s.workNotices(r)...)
			n = append(n, s.replicaNotices(r)...)
		}
	}
	return append(n, s.archiveNotices()...)
}

// groupNotices describes the group as a whole, and needs no replica that responds.
func (s *groupStatus) groupNotices() (n notices) {
	switch {
	case s.Reserved:
		n.add(severityProblem,
			"the name is reserved for %s: start the replicas, and repeat that command if it has ended", s.reservedFor)
	case s.Down && s.Development:
		n.add(severityProblem, "the group is down; start its replicas again, which have -dev and so start empty")
	case s.Down && s.lacksJournals:
		n = append(n, notice{severityProblem, downWithoutJournalsAdvice})
	case s.Down:
		n = append(n, notice{severityProblem, downAdvice})
	case len(s.Replicas) > 0 && s.newest() == nil:
		// A registration outlives its process by seconds, so the record can still look healthy.
		n.add(severityProblem, "no replica responds, so only the store's record is known; start the replicas or, "+
			"if they run, check the network and the certificates for their peer ports")
	}

	if len(s.Skipped) > 0 {
		n.add(severityNote, "skipped entries: %s", strings.Join(s.Skipped, ", "))
	}
	isOld := func(r replicaStatus) bool { return r.Protocol <= s.Protocol }
	if len(s.Replicas) > 0 && !slices.ContainsFunc(s.Replicas, isOld) {
		n.add(severityWarning, "%s", s.upgradeAdvice())
	}
	return n
}

// upgradeAdvice returns the next step for a group whose replicas all support the next protocol.
func (s *groupStatus) upgradeAdvice() string {
	next := s.Protocol + 1
	// wire.Protocol is the newest one that this build supports. The replicas may be newer.
	isKnown := next <= wire.Protocol

	// Advise to upgrade the clients first, unless this build knows that they can stay as they are.
	// Clients have a protocol version of their own, which changes with only some of the group's.
	clients := "once all Go clients are upgraded,"
	if isKnown && wire.ClientProtocolOf(next) == s.ClientProtocol {
		clients = "the clients need no upgrade, so"
	}
	// shellWord quotes the name, so that the operator can paste the command.
	return fmt.Sprintf("all replicas support a newer protocol; %s run understudyctl finalize-upgrade %s",
		clients, shellWord(s.Group))
}

// serviceNotices describes the service's work that stays undone. Each cause has an alert, and its
// repair may be a new release or more memory.
func (s *groupStatus) serviceNotices() (n notices) {
	// All replicas have the same state, so one status suffices: that from the latest epoch,
	// preferably the primary's. It is nil if no replica has responded.
	st := s.newest()
	if st == nil {
		return nil
	}

	// A service without tables has no enforced quota.
	if st.State.Enforced && st.State.Bytes >= st.State.Quota {
		n.add(severityWarning, "the state has reached its quota, so calls that grow it fail; "+
			"delete rows, or add memory")
	}
	// The group keeps the idempotency keys of the calls that tasks make to it for 24 hours, and
	// each caller gets a share of that space.
	if percent := st.State.TaskKeyPercent; percent >= taskKeysWarning {
		n.add(severityWarning, "a caller uses %d %% of its space for the idempotency keys of tasks, beyond which "+
			"its calls fail; see docs/runbooks/rejected-calls.md", percent)
	}
	// The counts of timers include tasks, which have a notice of their own in taskNotices. So add
	// this one only if a timer that belongs to no task is being retried. Failing counts those that
	// have failed at least 8 times.
	if st.Timers.Failing > 0 && retryingTimers(st) > 0 {
		n.add(severityWarning, "%s", s.describeFailing(st))
	}
	// Dead letters are no longer retried, and wait for an operator. The outbox holds the one-way
	// calls to other groups.
	if st.Timers.Dead > 0 || st.Outbox.Dead > 0 {
		n.add(severityWarning, "%s and %s have failed; run understudyctl dead-letters list %s",
			count(st.Timers.Dead, "timer", "timers"), count(st.Outbox.Dead, "one-way call", "one-way calls"),
			shellWord(s.Group))
	}

	// After a rollback, the group stores (carries) the timers that only the newer release declares,
	// but cannot fire them.
	if c := st.Carried; c != nil && c.OverdueTimers > 0 {
		n.add(severityWarning, "%s overdue in carried tables; deploy a release that declares them",
			count(c.OverdueTimers, "timer or task is", "timers or tasks are"))
	}
	for _, m := range st.Migrations {
		// Before the start, Blocked only names what the migration waits for, which workNotices
		// reports. Afterwards it says why the conversion fails.
		if m.Started && m.Blocked != "" {
			n.add(severityWarning, "migration %s is failing: %s; correct the row, or deploy a release that converts it",
				m.Name, m.Blocked)
		}
	}
	return n
}

// workNotices describes the migrations, tasks and timers that a replica runs.
func (s *groupStatus) workNotices(r replicaStatus) (n notices) {
	st := r.Status
	// A migration converts the rows of a table for a new release. Until it starts, Blocked says
	// what it waits for.
	for _, m := range st.Migrations {
		switch {
		case m.Done || r.Name != s.Primary: // report each migration once; only the primary sets Blocked
		case m.Started:
			n.add(severityNote, "migration %s has converted %s", m.Name, count(m.Rows, "row", "rows"))
		case m.Blocked != "":
			n.add(severityNote, "migration %s is %s", m.Name, m.Blocked)
		}
	}
	// A replica keeps (carries) the tables of another release, as after a rollback.
	if st.Carried != nil {
		n.add(severityNote, "%s carries rows that its release does not declare: %s",
			r.Name, strings.Join(st.Carried.Tables, ", "))
	}
	for _, t := range st.Tasks {
		n = append(n, s.taskNotices(t)...)
	}
	if retrying := retryingTimers(st); retrying > 0 {
		n.add(severityWarning, "%s being retried, of %d pending; %s",
			count(retrying, "timer is", "timers are"), st.Timers.Pending, searchLogAdvice(st))
	}
	// Lag is the time since the oldest unfired timer was due.
	if st.Timers.Lag > time.Minute {
		n.add(severityWarning, "timers fire up to %v late; look for blocked keys and slow handlers",
			st.Timers.Lag.Round(time.Second))
	}
	return n
}

// taskNotices describes a task that has pending or failed operations. A task is a kind of
// background operation on the outside world, which the primary runs and retries.
func (s *groupStatus) taskNotices(t replica.TaskStatus) (n notices) {
	counts := fmt.Sprintf("task %s: %d running, %d waiting, %d being retried",
		t.Name, t.Running, t.Waiting, t.Retrying)
	// Lag is the time since the oldest waiting operation was due. It is shown in whole seconds.
	if t.Lag >= time.Second {
		counts += fmt.Sprintf(", up to %v late", t.Lag.Round(time.Second))
	}
	if t.Running+t.Waiting+t.Retrying > 0 {
		n.add(severityFigure, "%s", counts)
	}
	if t.LastError != "" {
		n.add(severityFigure, "task %s last failed for %s: %s", t.Name, describeKey(t.LastErrorKey), t.LastError)
	}

	if t.Retrying > 0 {
		n.add(severityWarning, "%s", s.describeFailingTask(t))
	}
	return n
}

// describeFailingTask says when a failing task is retried, where to find its errors, and how to
// retry it now. The delay grows to two hours, so an operator who has repaired the cause would
// otherwise see the old error for that long.
func (s *groupStatus) describeFailingTask(t replica.TaskStatus) string {
	retry := "retries by itself"
	if !t.NextRetryAt.IsZero() {
		retry += ", next at " + clockTime(t.NextRetryAt)
	}

	details := "for its errors, " + s.listPendingAdvice()
	// Only the replica that made the failed attempt has the text of its error. After a change of
	// the primary, the list thus has only the error's code until the next attempt.
	if !t.HasErrorText && !t.NextRetryAt.IsZero() {
		details = "only a former primary had the text of its error"
	}
	return fmt.Sprintf("task %s is failing, and %s; %s; to retry it now, run "+
		"understudyctl dead-letters retry %s --pending --table %s",
		t.Name, retry, details, shellWord(s.Group), shellWord(t.Name))
}

// replicaNotices describes a replica that has responded.
func (s *groupStatus) replicaNotices(r replicaStatus) (n notices) {
	st := r.Status
	riskSeverity := severityWarning
	if s.Development { // it is meant to lose its state
		riskSeverity = severityNote
	}
	figureSeverity := severityNote
	if r.Name == s.Primary { // the page's cards have only the primary's figures
		figureSeverity = severityFigure
	}
	// A risk is a way to lose acknowledged writes, such as running with one copy or without disks.
	for _, risk := range st.Risks {
		n.add(riskSeverity, "%s", risk)
	}

	if p := st.Restart; p != nil {
		n.add(severityNote, "%s has been restarting for %v: %s",
			r.Name, p.Elapsed.Round(time.Second), describeRestart(p))
	}
	// A joining replica receives a checkpoint of the state from the primary, and then replays the
	// log entries that have arrived meanwhile.
	if t := st.Transfer; t != nil {
		n.add(severityNote, "%s is joining: %s, %.1f MiB of state received, %s to replay",
			r.Name, t.Phase, float64(t.CheckpointBytes)/(1<<20), count(t.Backlog, "entry", "entries"))
	}
	// A live read is a read-only stream that follows changes. A long queue shows that such streams
	// need too much CPU time.
	if l := st.LiveReads; l.Open > 0 {
		n.add(figureSeverity, "%s serves %s, of which %s for a processor",
			r.Name, count(l.Open, "live read", "live reads"), count(l.Queued, "waits", "wait"))
	}
	// The primary marks a distant backup for which the group's calls must wait.
	for _, b := range st.Backups {
		if b.DelaysCalls {
			n.add(severityNote, "calls wait for %s, whose round trips take %v",
				b.Name, b.RoundTrip.Round(time.Millisecond))
		}
	}
	if st.ThrottledBy != "" {
		n.add(severityNote, "%s delays calls so that %s can catch up", r.Name, st.ThrottledBy)
	}
	if c := st.Certificate; c != nil && c.Expiring {
		n.add(severityWarning, "%s has a peer certificate that expires at %s; renew it",
			r.Name, c.NotAfter.Format(time.RFC3339))
	}
	// The group's problems already show NotReadyReason. Add the quarantine only if another reason
	// hides it there. A replica is quarantined if its output has differed from the primary's.
	if st.Quarantine != "" && !strings.Contains(st.NotReadyReason, st.Quarantine) {
		n.add(severityWarning, "%s is quarantined: %s", r.Name, st.Quarantine)
	}
	// Ineligible says why the replica may not become primary, such as "marked never-primary".
	if st.Ineligible != "" {
		n.add(severityNote, "%s is %s", r.Name, st.Ineligible)
	}
	// A handler locks its keys while it runs. Holder is its method, and Fetch would unlock them
	// during the I/O.
	for _, k := range st.BlockedKeys {
		n.add(figureSeverity, "%s: %s holds %s; %s waited up to %v; shorten the handler, or move its I/O into "+
			"understudy.Fetch", r.Name, k.Holder, describeKey(k.Key),
			count(k.Waiters, "call has", "calls have"), k.Waited.Round(time.Millisecond))
	}
	if p := st.LastWarning; !p.At.IsZero() {
		n.add(severityNote, "last warning of %s at %s: %s", r.Name, clockTime(p.At), p.Text)
	}
	return n
}

// describeKey names a stored key in a sentence. The empty key stands for all keys.
func describeKey(key string) string {
	if key == "" {
		return "all keys"
	}

	// Say so if the key is shortened. Its start may be the key of another row, as when #1234
	// becomes #1. Show returns the readable form, in which #1234 is an integer. The quotes let the
	// operator paste it into a command.
	shown := keytext.Show(key)
	if start := fmt.Sprintf("%.80s", shown); start != shown {
		return "a key that starts with " + quoteForShell(start)
	}
	return "key " + quoteForShell(shown)
}

func searchLogAdvice(st *replica.Status) string {
	return fmt.Sprintf(`search the log of %s for "timer failed"`, st.Name)
}

// listPendingAdvice names the command that shows the errors of work that is still being retried.
func (s *groupStatus) listPendingAdvice() string {
	return fmt.Sprintf("run understudyctl dead-letters list %s --pending", shellWord(s.Group))
}

// describeFailing names the places that have the errors of the timers and tasks that keep failing.
func (s *groupStatus) describeFailing(st *replica.Status) string {
	subject := "timers"
	advice := searchLogAdvice(st)
	if retryingTimers(st) < st.Timers.Retrying {
		subject = "timers or tasks"
		advice = s.listPendingAdvice() + ", and " + advice
	}
	return fmt.Sprintf("%s have been failing for minutes (%d now); %s", subject, st.Timers.Failing, advice)
}

// retryingTimers returns the number of timers that are being retried, and belong to no task.
func retryingTimers(st *replica.Status) int {
	n := st.Timers.Retrying
	for _, t := range st.Tasks {
		n -= t.Retrying
	}
	return max(n, 0) // the two counts are from different moments
}

// describeRestart says how far a replica has got in restarting from its journal.
func describeRestart(p *replica.RestartStatus) string {
	switch p.Phase {
	case replica.RestartReading:
		return "reading its journal"
	case replica.RestartRefused:
		return "its journal refuses this release"
	case replica.RestartRestoring:
		return fmt.Sprintf("restoring its checkpoint, %.1f of %.1f MiB", float64(p.RestoredBytes)/(1<<20),
			float64(p.CheckpointBytes)/(1<<20))
	}
	// The other phases, "waiting" and "replaying", concern the log that follows the checkpoint.
	return fmt.Sprintf("%s, %d of %s replayed", p.Phase, p.Replayed, count(p.Entries, "entry", "entries"))
}
