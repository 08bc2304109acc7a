package member

import (
	"context"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// Member is what a replica is in its group, in one life: all that one lock guards.
type Member struct {
	*common
	mu      sync.Mutex
	standby *standby // nil: it executes while it follows
	signals signals
	role    role

	view     election.State // the newest that is believed; what was, not what is
	storeErr error          // why the store isn't believed now; nil: it is

	knownPrimary election.Member // of the acknowledged epoch
	fence        int64           // as the leader has read it since its election (pb.NewEpoch)
	upstream     *Upstream       // to the primary; nil without one

	suspicion *Suspicion // of the primary; nil while its messages arrive
	stopping  bool       // a graceful stop has begun

	writer           journalWriter
	clients          clients
	replaceGroup     uint64           // the group whose place an operator has this replica take; 0: none
	blockedSnapshots int              // snapshots that wait for streaming calls whose handlers can't be entered again
	inEffect         bool             // the primary's turn has begun to find something out, and orders it
	settling         bool             // a turn of the group's own, which counts as executed, lets handlers go on
	effectAbandoned  bool             // a turn has gone on without what it was to learn: nothing that is said may leave
	taken            []executor.Entry // from messageOrder, and not executed yet; the executor's

	awaitsEffect bool // the executor waits for the primary to order the result of a side effect
}

// New returns a member without a state. Its life is ctx, which end ends, with the reason.
func New(ctx context.Context, end context.CancelCauseFunc, c Config) *Member {
	if c.Quarantine == nil {
		c.Quarantine = new(Quarantine)
	}
	m := &Member{common: &common{Config: c, ctx: ctx, end: end}, role: joining{}}
	m.signals = signals{changed: make(chan struct{}), progress: make(chan struct{}), work: make(chan struct{}, 1)}
	m.writer, m.clients = newJournalWriter(m.common), newClients(m)
	if c.Standby != SemiActive {
		m.standby = &standby{common: m.common}
	}
	return m
}

// Close ends the member's role. Its life must have ended.
func (m *Member) Close() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for h := m.role.history(); m.writer.hasUnwritten(h); { // who begins anew with the journal has it
		m.writer.writeRecord(h)
	}
	m.writer.writeChecksums()
	m.writer.closed = true
	m.role = stopped{m.role}
	m.Executor.Close()
	m.notify(changes{state: true})
}

// moved is what an event has moved: in the protocol's state, and besides. Whoever changes something
// says so, and after alone knows who is to be told, or waits for it.
type changes struct {
	orderstate.Changes
	state       bool // role, epoch, gate, authority, who is in-sync or answers, what is believed of the store
	executed    bool // turns were
	acked       bool // what a joiner has acknowledged
	runnable    bool // what is held already may be executed
	compactable bool // what must be kept is less
}

// bells are what goroutines wait for.
type signals struct {
	changed    chan struct{} // closed, and made anew, at what is rare
	progress   chan struct{} // closed, and made anew, at all that replies wait for, while somebody waits
	waiting    int           // for progress
	ackWaiters int           // of these, for what the members acknowledge, too
	work       chan struct{} // capacity 1: there may be something to execute
}

// after does what follows when something has moved.
func (m *Member) notify(ch changes) {
	pr := m.primary()
	if m.writer.journal != nil && m.ctx.Err() == nil {
		m.writer.schedule(m.role.history(), pr != nil && pr.Tracker.peers.members() == 0)
	}
	if bk := m.role.asBackup(); bk != nil && (ch.Appended > 0 || ch.Missing) {
		bk.handleLogGrowth(ch.Changes)
	}
	if ch.Required && pr != nil {
		pr.broadcastRequired()
	}
	if ch.executed || ch.Stable || ch.compactable {
		m.compactLog()
	}
	m.clients.updateBudget()
	if ch.Stable && pr != nil {
		for a := range pr.stableWaiters {
			a.sendStable(pr.state)
		}
		clear(pr.stableWaiters)
	}
	if (ch.Stable || ch.Ready) && pr != nil && !pr.serving { // that may open, or a reign end
		ch.state = true
	}
	if ch.Push && pr != nil {
		signal(pr.push)
	}
	if ch.runnable || ch.Appended > 0 {
		signal(m.signals.work)
	}
	if m.signals.waiting > 0 && (ch.executed || ch.Stable || ch.Ready || ch.Replies || ch.acked) {
		close(m.signals.progress)
		m.signals.progress = make(chan struct{})
	}
	if ch.state {
		close(m.signals.changed)
		m.signals.changed = make(chan struct{})
		if pr != nil {
			pr.signalDepartures()
		}
	}
}

// forget cuts the log at what is executed, stable, and not kept for a joiner. What the journal
// lacks isn't forgotten: it may be stable without a joiner's word.
func (m *Member) compactLog() {
	executed := m.Executor.Executed()
	if m.writer.journal != nil {
		executed = min(executed, m.writer.written.last)
	}
	if bk := m.role.asBackup(); bk != nil {
		bk.state.Compact(executed)
	}
	if pr := m.primary(); pr != nil {
		pr.compactLog(executed)
	}
	if h := m.role.history(); h != nil {
		m.compactChecksums(h.CompactedTo())
	}
}

// await waits until cond holds, and says why it can't any more. It gives up mu while it waits.
// What cond says depends on what is rare.
func (m *Member) await(ctx context.Context, cond func() bool) error {
	for !cond() {
		if err := m.awaitSignal(ctx, m.signals.changed, nil); err != nil {
			return err
		}
	}
	return nil
}

// awaitProgress is await for a condition that turns, the stable point or what a member has
// acknowledged decide, too: the members are asked to acknowledge at once.
func (m *Member) awaitProgress(ctx context.Context, cond func() bool) error {
	if cond() {
		return nil
	}
	m.signals.ackWaiters++
	defer func() { m.signals.ackWaiters-- }()
	m.role.peerSet().wake()
	return m.awaitDisk(ctx, cond)
}

// awaitDisk is awaitProgress for what this replica's own disk decides: no member is asked.
func (m *Member) awaitDisk(ctx context.Context, cond func() bool) error {
	if cond() {
		return nil
	}
	m.signals.waiting++
	defer func() { m.signals.waiting-- }()
	if pr := m.primary(); pr == nil || !pr.Tracker.flushPending { // otherwise the next null message flushes the journal
		m.writer.flush(m.role.history())
	}
	for !cond() {
		if err := m.awaitSignal(ctx, m.signals.changed, m.signals.progress); err != nil {
			return err
		}
	}
	return nil
}

// awaitChange releases mu until bells.changed is signalled or the timeout expires.
func (m *Member) awaitChange(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return m.awaitSignal(ctx, m.signals.changed, nil)
}

// rings gives up mu until one of two bells has rung.
func (m *Member) awaitSignal(ctx context.Context, one, other <-chan struct{}) error {
	m.mu.Unlock()
	select {
	case <-one:
	case <-other:
	case <-ctx.Done():
	case <-m.ctx.Done():
	}
	m.mu.Lock()
	if m.ctx.Err() != nil {
		return context.Cause(m.ctx)
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return nil
}

// role is what a replica is in its group now, with all that it knows as that, and not longer. It is
// guarded by the member's mu.
type role interface {
	public() Role                 // as Status has it
	epoch() orderstate.Epoch      // the acknowledged one; 0 without a state
	history() *orderstate.History // what is held; nil without a state
	stable() orderstate.OrderNum
	wasInSync() bool  // has been in-sync in this life
	peerSet() peerSet // the other replicas; nil for who doesn't need to know them

	// logs is what messages and order are logged to: by a backup, also while it takes over. The
	// primary has its messages from the RPCs.
	asBackup() *backup
}

// Role names what a replica is in its group.
type Role int

// The roles, in the order in which a replica may come to them.
const (
	RoleJoining Role = iota
	RoleBackup
	RoleTakingOver
	RolePrimary
	RoleStopped
)

// joining is a replica without a state.
type joining struct{}

func (joining) public() Role                 { return RoleJoining }
func (joining) epoch() orderstate.Epoch      { return 0 }
func (joining) history() *orderstate.History { return nil }
func (joining) stable() orderstate.OrderNum  { return 0 }
func (joining) wasInSync() bool              { return false }
func (joining) peerSet() peerSet             { return nil }
func (joining) asBackup() *backup            { return nil }

// ended is what a member was.
type stopped struct{ role }

func (stopped) public() Role      { return RoleStopped }
func (stopped) peerSet() peerSet  { return nil }
func (stopped) asBackup() *backup { return nil }

// leading is this replica as primary, nil if it isn't.
func (m *Member) primary() *Primary {
	pr, _ := m.role.(*Primary)
	return pr
}

// ordering is this replica as a primary whose gate is open, nil if it isn't.
func (m *Member) servingPrimary() *Primary {
	if pr := m.primary(); pr != nil && pr.serving {
		return pr
	}
	return nil
}

// following is this replica as a backup, nil if it isn't.
func (m *Member) backup() *backup {
	bk, _ := m.role.(*backup)
	return bk
}

// own does the turn of an entry of the group's own. In a turn.
func (m *Member) executeControl(o orderstate.OrderInfo) {
	if o.Kind == orderstate.Expire {
		m.clients.expired.record(m.role.history(), o.Session)
		delete(m.clients.known, o.Session)
		delete(m.clients.openStreams, o.Session)
	}
	m.Executor.ApplyControl(o)
	m.finishTurn()
}

// turned: the primary has just executed a turn.
func (m *Member) finishTurn() {
	m.Stats.Turns.Add(1)
	m.inEffect = false
	m.notify(changes{executed: true})
}
