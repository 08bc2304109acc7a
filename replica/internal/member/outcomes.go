package member

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/machine"
)

// outcomes gives places to what turns learn from outside the group. They follow their turn's own at
// once, as nothing is ordered but in a turn.
type outcomes struct{ m *Member }

// OutcomesOf is where the machine of a member has outcomes from.
func OutcomesOf(m *Member) machine.Outcomes { return outcomes{m} }

// errActs ends a life in which a turn goes on that was handed over.
var errActs = status.Error(codes.Canceled,
	"understudy: this replica has handed over in the middle of a turn that calls outside its group")

// Await implements machine.Outcomes.
func (o outcomes) Await(ctx context.Context, turns []machine.Entry, replays bool) ([]machine.Entry, error) {
	m := o.m
	m.mu.Lock()
	defer m.mu.Unlock()
	defer func() {
		if l := m.leading(); l != nil {
			l.effectWithheld = false
		}
	}()
	for sent := false; ; {
		if replays {
			if more := m.next(turns, len(turns)+1, true); len(more) > len(turns) {
				return more, nil
			}
		}
		l, quarantined := m.leading(), m.Quarantined()
		if withheld := replays && quarantined; l != nil && l.effectWithheld != withheld {
			l.effectWithheld = withheld
			m.after(moved{rare: true})
		}
		switch {
		case m.ctx.Err() != nil: // the handler may be on an error path that no other replica takes
			return turns, m.gaveUp(ctx)
		case l == nil && !replays:
			m.end(errActs)
			return turns, errActs
		case l == nil || l.Succession.offers || !l.primary.Held() || quarantined:
			m.awaitsEffect = true
			err := m.rings(ctx, m.bells.changed, m.bells.work)
			if m.awaitsEffect = false; err != nil {
				return turns, m.gaveUp(ctx)
			}
			continue
		case l.Roster.mayRunEffect():
			m.acting = true
			return turns, nil
		case !sent: // nobody else does it so soon
			sent = true
			l.Roster.sendNewest()
		}
		l.Roster.effectWaiting = true
		m.after(moved{member: !l.gate}) // a joiner may be admitted now
		err := m.awaitProgress(ctx, func() bool { return l.over() || l.Succession.offers || l.Roster.mayRunEffect() })
		l.Roster.effectWaiting = false
		if err != nil {
			return turns, m.gaveUp(ctx)
		}
	}
}

// gaveUp is why an outcome isn't waited for any more.
func (e *common) gaveUp(ctx context.Context) error {
	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	return status.Error(codes.Canceled, "understudy: this replica isn't a member of the group any more")
}

// Order implements machine.Outcomes.
func (o outcomes) Order(payload []byte) (machine.Entry, error) {
	m := o.m
	m.mu.Lock()
	defer m.mu.Unlock()
	l := m.leading()
	if l == nil {
		return machine.Entry{}, ErrNotPrimary
	}
	logged := m.Message(orderstate.MessageID{Session: orderstate.Session(l.primary.Last() + 1)}, 0, "", payload)
	info, what := orderstate.Learn(l.primary, logged.Digest, logged.Body, logged.Size, l.now())
	l.Roster.sendOwn(info)
	m.after(moved{Moved: what})
	return machine.Entry{Ordered: orderstate.Ordered{OrderInfo: info, Epoch: l.Epoch}, Logged: logged}, nil
}

// Strays implements machine.Outcomes.
func (o outcomes) Strays() {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	o.m.strays = true
}

// Room implements machine.Outcomes.
func (o outcomes) Room() int {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	return o.m.Memory.ForLog() / 2
}

// Group implements machine.Outcomes.
func (o outcomes) Group() uint64 { return o.m.group }

// Reign implements machine.Outcomes.
func (o outcomes) Reign() (context.Context, uint64) {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	if l := o.m.leading(); l != nil {
		return l.Reign, uint64(l.Epoch)
	}
	return o.m.ctx, 0 // which has ended
}

// InSideEffect reports whether the current turn has started a side effect or a nested call here.
func (m *Member) InSideEffect() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.acting
}
