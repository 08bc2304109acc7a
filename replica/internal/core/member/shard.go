package member

import (
	"context"
	"math/rand/v2"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/orderstate"
)

// AbortMovingStreams orders the abort of each stream whose key is in slots, or which has no key.
// The caller must have locked all slots that they can access.
func (pr *Primary) AbortMovingStreams(slots *slot.Set) error {
	return pr.Reaper.abortEach(pr.m.Executor.RunningStreamsIn(slots), orderstate.SlotMoves)
}

// RetentionTime returns the current retention time in microseconds; see
// executor.Machine.RetentionTime.
func (pr *Primary) RetentionTime() int64 {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	return pr.m.Executor.RetentionTime(pr.now())
}

// InstallToken returns the value of GetShardResponse.install_token. It is random because epochs can
// repeat after a restore of the group or the store.
func (pr *Primary) InstallToken() uint64 {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	for pr.installToken == 0 {
		pr.installToken = rand.Uint64()
	}
	return pr.installToken
}

// FenceInstallations makes InstallToken return a new value.
func (pr *Primary) FenceInstallations() {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	pr.installToken = 0
}

// suspendSlots suspends the group's slots after a forced recovery, whose log may lack a move. It
// unlocks mu meanwhile.
func (pr *Primary) suspendSlots(ctx context.Context) error {
	pr.m.mu.Unlock()
	n, err := pr.m.Executor.SuspendSlots(ctx)
	pr.m.mu.Lock()
	if err == nil && n > 0 {
		pr.m.Log.Warn("suspended the group's slots after a forced recovery", "slots", n)
	}
	if err == nil && pr.isOver() {
		return ErrNotPrimary
	}
	pr.suspendedAt = pr.state.Last()
	return err
}

// AwaitSuspended waits until every future primary will have the suspension that StartServing has
// logged. It fails if the epoch ends first.
func (pr *Primary) AwaitSuspended() error { return pr.AwaitStable(pr.Ctx, pr.suspendedAt) }

// ClearForced records that the store no longer marks a forced recovery, which lets slots change.
func (pr *Primary) ClearForced() {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	pr.Forced = false
	pr.m.notify(changes{state: true})
}

// AwaitUnforced waits until the store does not mark a forced recovery. Until then the slots must
// not change, because a successor would suspend them again.
func (pr *Primary) AwaitUnforced(ctx context.Context) error {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	if pr.m.await(ctx, func() bool { return !pr.Forced || pr.isOver() }) != nil || pr.isOver() {
		return ErrNotPrimary
	}
	return nil
}
