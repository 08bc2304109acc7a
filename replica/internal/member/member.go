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
	bells   bells
	role    role

	view    election.State // the newest that is believed; what was, not what is
	suspect error          // why the store isn't believed now; nil: it is

	leader   election.Member // of the acknowledged epoch
	fence    int64           // as the leader has read it since its election (pb.NewEpoch)
	upstream *Upstream       // to the primary; nil without one

	suspicion *Suspicion // of the primary; nil while its messages arrive
	stopping  bool       // a graceful stop has begun

	keeper   keeper
	sources  sources
	anew     uint64           // the group whose place an operator has this replica take; 0: none
	giving   int              // snapshots that wait for streaming calls whose handlers can't be entered again
	acting   bool             // the primary's turn has begun to find something out, and orders it
	settling bool             // a turn of the group's own, which counts as executed, lets handlers go on
	strays   bool             // a turn has gone on without what it was to learn: nothing that is said may leave
	taken    []executor.Entry // from messageOrder, and not executed yet; the executor's

	awaitsEffect bool // the executor waits for the primary to order the result of a side effect
}

// New returns a member without a state. Its life is ctx, which end ends, with the reason.
func New(ctx context.Context, end context.CancelCauseFunc, c Config) *Member {
	if c.Quarantine == nil {
		c.Quarantine = new(Quarantine)
	}
	m := &Member{common: &common{Config: c, ctx: ctx, end: end}, role: joining{}}
	m.bells = bells{changed: make(chan struct{}), progress: make(chan struct{}), work: make(chan struct{}, 1)}
	m.keeper, m.sources = newKeeper(m.common), newSources(m)
	if c.Standby != Executes {
		m.standby = &standby{common: m.common}
	}
	return m
}

// Close ends the member's role. Its life must have ended.
func (m *Member) Close() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for h := m.role.history(); m.keeper.lacks(h); { // who begins anew with the journal has it
		m.keeper.writes(h)
	}
	m.keeper.writeChecksums()
	m.keeper.closed = true
	m.role = ended{m.role}
	m.Machine.Close()
	m.after(moved{rare: true})
}

// moved is what an event has moved: in the protocol's state, and besides. Whoever changes something
// says so, and after alone knows who is to be told, or waits for it.
type moved struct {
	orderstate.Moved
	rare     bool // role, epoch, gate, authority, who is in-sync or answers, what is believed of the store
	executed bool // turns were
	member   bool // what a joiner has acknowledged
	begun    bool // what is held already may be executed
	kept     bool // what must be kept is less
}

// bells are what goroutines wait for.
type bells struct {
	changed  chan struct{} // closed, and made anew, at what is rare
	progress chan struct{} // closed, and made anew, at all that replies wait for, while somebody waits
	waiting  int           // for progress
	asking   int           // of these, for what the members acknowledge, too
	work     chan struct{} // capacity 1: there may be something to execute
}

// after does what follows when something has moved.
func (m *Member) after(what moved) {
	l := m.leading()
	if m.keeper.journal != nil && m.ctx.Err() == nil {
		m.keeper.keeps(m.role.history(), l != nil && l.Roster.peers.members() == 0)
	}
	if f := m.role.logs(); f != nil && (what.Grown > 0 || what.Lacks) {
		f.grows(what.Moved)
	}
	if what.Required && l != nil {
		l.tellRequired()
	}
	if what.executed || what.Stable || what.kept {
		m.forget()
	}
	m.sources.counts()
	if what.Stable && l != nil {
		for a := range l.asking {
			a.tellStable(l.primary)
		}
		clear(l.asking)
	}
	if (what.Stable || what.Gate) && l != nil && !l.gate { // that may open, or a reign end
		what.rare = true
	}
	if what.Push && l != nil {
		signal(l.push)
	}
	if what.begun || what.Grown > 0 {
		signal(m.bells.work)
	}
	if m.bells.waiting > 0 && (what.executed || what.Stable || what.Gate || what.Leave || what.member) {
		close(m.bells.progress)
		m.bells.progress = make(chan struct{})
	}
	if what.rare {
		close(m.bells.changed)
		m.bells.changed = make(chan struct{})
		if l != nil {
			l.missesWhoLeft()
		}
	}
}

// forget cuts the log at what is executed, stable, and not kept for a joiner. What the journal
// lacks isn't forgotten: it may be stable without a joiner's word.
func (m *Member) forget() {
	executed := m.Machine.Executed()
	if m.keeper.journal != nil {
		executed = min(executed, m.keeper.written.last)
	}
	if f := m.role.logs(); f != nil {
		f.backup.Executed(executed)
	}
	if l := m.leading(); l != nil {
		l.forget(executed)
	}
	if h := m.role.history(); h != nil {
		m.compactChecksums(h.CutAt())
	}
}

// await waits until cond holds, and says why it can't any more. It gives up mu while it waits.
// What cond says depends on what is rare.
func (m *Member) await(ctx context.Context, cond func() bool) error {
	for !cond() {
		if err := m.rings(ctx, m.bells.changed, nil); err != nil {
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
	m.bells.asking++
	defer func() { m.bells.asking-- }()
	m.role.others().wake()
	return m.awaitDisk(ctx, cond)
}

// awaitDisk is awaitProgress for what this replica's own disk decides: no member is asked.
func (m *Member) awaitDisk(ctx context.Context, cond func() bool) error {
	if cond() {
		return nil
	}
	m.bells.waiting++
	defer func() { m.bells.waiting-- }()
	if l := m.leading(); l == nil || !l.Roster.awaited { // otherwise the next null message flushes the journal
		m.keeper.wants(m.role.history())
	}
	for !cond() {
		if err := m.rings(ctx, m.bells.changed, m.bells.progress); err != nil {
			return err
		}
	}
	return nil
}

// awaitChange releases mu until bells.changed is signalled or the timeout expires.
func (m *Member) awaitChange(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return m.rings(ctx, m.bells.changed, nil)
}

// rings gives up mu until one of two bells has rung.
func (m *Member) rings(ctx context.Context, one, other <-chan struct{}) error {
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
	wasInSync() bool // has been in-sync in this life
	others() others  // the other replicas; nil for who doesn't need to know them

	// logs is what messages and order are logged to: by a backup, also while it takes over. The
	// primary has its messages from the RPCs.
	logs() *following
}

// Role names what a replica is in its group.
type Role int

// The roles, in the order in which a replica may come to them.
const (
	Joining Role = iota
	Following
	TakesOver
	Leads
	Ended
)

// joining is a replica without a state.
type joining struct{}

func (joining) public() Role                 { return Joining }
func (joining) epoch() orderstate.Epoch      { return 0 }
func (joining) history() *orderstate.History { return nil }
func (joining) stable() orderstate.OrderNum  { return 0 }
func (joining) wasInSync() bool              { return false }
func (joining) others() others               { return nil }
func (joining) logs() *following             { return nil }

// ended is what a member was.
type ended struct{ role }

func (ended) public() Role     { return Ended }
func (ended) others() others   { return nil }
func (ended) logs() *following { return nil }

// leading is this replica as primary, nil if it isn't.
func (m *Member) leading() *Leading {
	l, _ := m.role.(*Leading)
	return l
}

// ordering is this replica as a primary whose gate is open, nil if it isn't.
func (m *Member) ordering() *Leading {
	if l := m.leading(); l != nil && l.gate {
		return l
	}
	return nil
}

// following is this replica as a backup, nil if it isn't.
func (m *Member) following() *following {
	f, _ := m.role.(*following)
	return f
}

// own does the turn of an entry of the group's own. In a turn.
func (m *Member) own(o orderstate.OrderInfo) {
	if o.Kind == orderstate.Expire {
		m.sources.expired.record(m.role.history(), o.Session)
		delete(m.sources.known, o.Session)
		delete(m.sources.calls, o.Session)
	}
	m.Machine.Own(o)
	m.turned()
}

// turned: the primary has just executed a turn.
func (m *Member) turned() {
	m.Stats.Turns.Add(1)
	m.acting = false
	m.after(moved{executed: true})
}
