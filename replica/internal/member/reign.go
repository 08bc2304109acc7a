package member

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has what a primary does by itself, step by step.

// Found makes this replica the first primary of a group that it has made.
func (m *Member) Found(group election.Group, secret []byte, e orderstate.Epoch) (*Leading, error) {
	origin := m.Machine.Origin()
	history, err := orderstate.NewHistory(origin.Executed, origin.LastTime, nil, origin.Sessions)
	if err != nil {
		return nil, err
	}
	primary, err := orderstate.NewPrimary(history, e, origin.Executed, nil, m.pendingMax())
	if err != nil {
		return nil, err
	}
	if m.keeper.journal != nil {
		primary.Durable(0, origin.Executed)
	}
	m.Machine.Begin(secret)
	m.mu.Lock()
	defer m.mu.Unlock()
	created := election.State{
		Group: group, Primary: m.Self, InSync: []election.Member{m.Self}, Replicas: m.view.Replicas,
		Epoch: uint64(e), Fence: int64(e),
	}
	if !isOlder(created, m.view) { // the watch has not delivered the new group yet
		m.view = created
	}
	m.recorded(group)
	m.keeper.startAt(history)
	m.group, m.secret, m.seal, m.fence = group.ID, secret, wire.NewSeal(secret), int64(e)
	return newLeading(m, primary, nil, others{}), nil
}

// Open opens the gate when R12.4 allows, and returns the first place of the epoch, and what was to
// be done before. After ErrQuarantined the primary may hand over, or call Open again.
func (l *Leading) Open(ctx context.Context) (first orderstate.OrderNum, before CatchUp, err error) {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	err = l.m.await(ctx, func() bool {
		replayed := l.m.Machine.Executed() >= l.primary.First()-1
		return l.primary.Held() && (replayed || l.effectWithheld && l.m.Quarantined())
	})
	if err != nil {
		return 0, before, err
	}
	if l.withheld = l.effectWithheld || l.m.Quarantined(); l.withheld {
		return 0, before, ErrQuarantined
	}
	l.served = true
	l.m.Quarantine.Clear()
	l.m.saveQuarantine(false)
	l.caughtUp.Replay += l.m.Machine.TurnTime()
	if s := l.m.standby; s != nil {
		l.caughtUp.Restore = s.took
	}
	l.gate = true
	l.start = proto.CloneOf(l.start) // the followers have the other one, and are sending it
	l.start.Stable = uint64(l.primary.Stable())
	l.m.after(moved{rare: true}) // requests that wait come before the news to sources, of whom there may be many
	set := l.required()
	for a := range l.m.sources.attached {
		a.lead(l.start, set)
	}
	return l.primary.First(), l.caughtUp, nil
}

// Extend gives authority for A from the start of a read that has named this primary (R10), unless
// it has lapsed, and the other replicas weren't heard since.
func (l *Leading) Extend(start time.Duration, heard bool) bool {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	lapsed := l.authority <= l.m.Clock()
	if lapsed && !heard {
		return false
	}
	l.authority = max(l.authority, start+Authority)
	l.m.after(moved{rare: lapsed})
	return true
}

// Left is for how long this primary has authority: may transmit, and change who is in-sync.
func (l *Leading) Left() time.Duration {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	return l.authority - l.m.Clock()
}

// Pushes tells when a null message is due.
func (l *Leading) Pushes() <-chan struct{} { return l.push }

// Null queues one null message for every follower, with the messages that are passed on. At Stable
// its own disk has the order after that: the others' disks are longer about it.
func (l *Leading) Null() {
	l.m.mu.Lock()
	l.Roster.passes = false
	r := l.primary.Null()
	l.m.mu.Unlock()
	var sealed *pb.Run
	if r.Count > 0 {
		sealed = wire.RunToProto(l.m.seal.Close(r), false)
	}
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	for _, p := range l.Roster.peers {
		f := p.stream
		switch {
		case f == nil:
		case f.sent+1 == r.First && sealed != nil && !f.joins():
			f.sendPassedOn(l.Roster)
			f.sent = r.Last()
			f.sayRun(sealed)
		default:
			l.Roster.catchUp(f)
		}
	}
	if l.Roster.awaited {
		l.Roster.awaited = false
		l.m.keeper.wants(l.m.role.history()) // it may have been deposed meanwhile
	}
}

// NullIfIdle is Null for an order that no null message has carried, if its oldest entry was there
// already when it was called the last time but one. An entry's recorded time wouldn't say how old
// it is: that is of a wall clock, perhaps another replica's, which leaps.
func (l *Leading) NullIfIdle() {
	l.m.mu.Lock()
	o, ok := l.primary.Unpushed()
	idle := ok && o.OrderNum <= l.ends[1]
	l.ends = [2]orderstate.OrderNum{l.primary.Last(), l.ends[0]}
	l.m.mu.Unlock()
	if idle {
		l.Null()
	}
}

// Overdue returns the sessions that have had no stream for too long (R11), for Expire. While an
// opening waits for one to end, that is not so long.
func (l *Leading) Overdue() []orderstate.Session {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	if !l.gate {
		return nil
	}
	now, limit := l.m.Clock(), sessionTimeout
	if l.crowded > 0 {
		limit = Authority
	}
	var over []orderstate.Session
	for s, since := range l.m.sources.absent {
		if now-since > limit {
			over = append(over, s)
		}
	}
	if l.crowded > 0 { // no more than are waited for
		slices.SortFunc(over, func(a, b orderstate.Session) int {
			return cmp.Compare(l.m.sources.absent[a], l.m.sources.absent[b])
		})
		over = over[:min(len(over), l.crowded)]
	}
	for _, s := range over {
		delete(l.m.sources.absent, s)
	}
	return over
}

// Expire orders the end of a session, unless its source has come back meanwhile. It waits for a
// turn.
func (l *Leading) Expire(s orderstate.Session) {
	_, _ = l.ownTurn(l.m.ctx, func(at int64) (orderstate.OrderInfo, bool) {
		if l.m.sources.bySession[s] != nil {
			return orderstate.OrderInfo{}, false
		}
		o, v, moved := l.primary.Expire(s, at)
		if v == orderstate.Fresh {
			l.m.own(o)
		}
		return o, moved.Push
	})
}

// Outrun ends a primary that executes nothing, for as long as it wouldn't bear of a backup,
// while one has got further: whoever was elected, or called, waits for a handler that hangs here
// only. Nobody loses anything when it ends: the others hold all that it has ordered.
func (l *Leading) Outrun() bool {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	ahead := false
	for _, p := range l.Roster.peers {
		if p.stage.isMember() && p.stream != nil && p.stream.executed > l.m.Machine.Executed() {
			ahead = ahead || !l.Roster.idles(p.stream) // one that is has a state to restore, as this one may have
		}
	}
	now := l.m.Clock()
	if !ahead || l.m.Machine.Executed() != l.stoodAt {
		l.stoodAt, l.stoodSince = l.m.Machine.Executed(), now
	}
	if now-l.stoodSince <= executeSilence || l.primary.Stable() < l.primary.Last() {
		return false
	}
	l.m.end(errHangs)
	return true
}
