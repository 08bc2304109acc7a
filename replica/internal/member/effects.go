package member

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// errHandoverDuringEffect ends an incarnation whose handler starts a side effect after a handover.
var errHandoverDuringEffect = status.Error(codes.Canceled,
	"understudy: replica handed over while a handler was waiting to run a side effect")

// AwaitEffect implements executor.EffectLog.
func (m *Member) AwaitEffect(ctx context.Context, turns []executor.Entry, replaying bool) ([]executor.Entry, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	defer func() {
		if pr := m.primary(); pr != nil {
			pr.effectWithheld = false
		}
	}()
	for sent := false; ; {
		if replaying {
			if more := m.takeEntries(turns, len(turns)+1, true); len(more) > len(turns) {
				return more, nil
			}
		}
		pr, quarantined := m.primary(), m.Quarantined()
		if withheld := replaying && quarantined; pr != nil && pr.effectWithheld != withheld {
			pr.effectWithheld = withheld
			m.notify(changes{state: true})
		}
		switch {
		case m.ctx.Err() != nil: // run no effect after shutdown: only this replica's handler may have requested it
			return turns, m.effectWaitError(ctx)
		case pr == nil && !replaying:
			m.end(errHandoverDuringEffect)
			return turns, errHandoverDuringEffect
		case pr == nil || pr.Handover.offered || !pr.state.ReadyToServe() || quarantined:
			m.awaitsEffect = true
			err := m.awaitSignal(ctx, m.signals.changed, m.signals.work)
			if m.awaitsEffect = false; err != nil {
				return turns, m.effectWaitError(ctx)
			}
			continue
		case pr.Tracker.mayRunEffect():
			m.inEffect = true
			return turns, nil
		case !sent: // send the entry to the backups now instead of batching it
			sent = true
			pr.Tracker.sendNewest()
		}
		pr.Tracker.effectWaiting = true
		m.notify(changes{acked: !pr.serving}) // a joiner may be admitted now
		err := m.awaitProgress(ctx, func() bool {
			return pr.isOver() || pr.Handover.offered || pr.Tracker.mayRunEffect()
		})
		pr.Tracker.effectWaiting = false
		if err != nil {
			return turns, m.effectWaitError(ctx)
		}
	}
}

// effectWaitError returns the error for an interrupted wait for a side effect's result.
func (cm *common) effectWaitError(ctx context.Context) error {
	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	return status.Error(codes.Canceled, "understudy: this replica is no longer a member of the group")
}

// OrderEffect implements executor.EffectLog.
func (m *Member) OrderEffect(payload []byte) (executor.Entry, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	pr := m.primary()
	if pr == nil {
		return executor.Entry{}, ErrNotPrimary
	}
	logged := m.Message(orderstate.MessageID{Session: orderstate.Session(pr.state.Last() + 1)}, 0, "", payload)
	info, ch := pr.state.OrderEffect(logged.Digest, logged.Body, logged.Size, pr.now())
	pr.Tracker.sendControl(info)
	m.notify(changes{Changes: ch})
	return executor.Entry{Ordered: orderstate.Ordered{OrderInfo: info, Epoch: pr.Epoch}, Logged: logged}, nil
}

// AbandonEffect implements executor.EffectLog. It permanently stops m from sending replies and
// taking checkpoints, because its state may differ from that of the other replicas.
func (m *Member) AbandonEffect() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.effectAbandoned = true
}

// EffectQuota implements executor.EffectLog.
func (m *Member) EffectQuota() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.Memory.LogLimit() / 2
}

// Group implements executor.EffectLog.
func (m *Member) Group() uint64 { return m.group }

// EpochContext implements executor.EffectLog.
func (m *Member) EpochContext() (context.Context, uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr := m.primary(); pr != nil {
		return pr.Ctx, uint64(pr.Epoch)
	}
	return m.ctx, 0 // m.ctx is already cancelled
}

// InSideEffect reports whether the current turn has started a side effect or a nested call here.
func (m *Member) InSideEffect() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.inEffect
}
