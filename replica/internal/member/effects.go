package member

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// errActs ends a life in which a turn goes on that was handed over.
var errActs = status.Error(codes.Canceled,
	"understudy: this replica has handed over in the middle of a turn that calls outside its group")

// AwaitEffect implements machine.Outcomes.
func (m *Member) AwaitEffect(ctx context.Context, turns []executor.Entry, replays bool) ([]executor.Entry, error) {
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

// OrderEffect implements machine.Outcomes.
func (m *Member) OrderEffect(payload []byte) (executor.Entry, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	l := m.leading()
	if l == nil {
		return executor.Entry{}, ErrNotPrimary
	}
	logged := m.Message(orderstate.MessageID{Session: orderstate.Session(l.primary.Last() + 1)}, 0, "", payload)
	info, what := l.primary.OrderEffect(logged.Digest, logged.Body, logged.Size, l.now())
	l.Roster.sendOwn(info)
	m.after(moved{Moved: what})
	return executor.Entry{Ordered: orderstate.Ordered{OrderInfo: info, Epoch: l.Epoch}, Logged: logged}, nil
}

// AbandonEffect implements machine.Outcomes.
func (m *Member) AbandonEffect() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.strays = true
}

// EffectQuota implements machine.Outcomes.
func (m *Member) EffectQuota() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.Memory.ForLog() / 2
}

// Group implements machine.Outcomes.
func (m *Member) Group() uint64 { return m.group }

// Reign implements machine.Outcomes.
func (m *Member) Reign() (context.Context, uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if l := m.leading(); l != nil {
		return l.Reign, uint64(l.Epoch)
	}
	return m.ctx, 0 // which has ended
}

// InSideEffect reports whether the current turn has started a side effect or a nested call here.
func (m *Member) InSideEffect() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.acting
}
