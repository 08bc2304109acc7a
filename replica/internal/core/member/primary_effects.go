package member

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// AwaitEffect implements executor.EffectLog. It waits until this primary may perform a side effect
// that depends on the entries up to k.
func (m *State) AwaitEffect(ctx context.Context, k orderstate.OrderNum) error {
	return m.awaitEffect(ctx, k, true)
}

// AwaitTask is like AwaitEffect for a task, which has no open turn. No snapshot waits for a task,
// so its wait must not make the primary revoke a retained member.
func (m *State) AwaitTask(ctx context.Context, k orderstate.OrderNum) error {
	return m.awaitEffect(ctx, k, false)
}

func (m *State) awaitEffect(ctx context.Context, k orderstate.OrderNum, isInTurn bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	pr := m.primary()
	if pr == nil {
		return ErrNotPrimary
	}

	// Replicate the entries at once, and count the wait so that the membership tracker can break a
	// deadlock: below the floor this handler waits for a joiner, whose snapshot may in turn wait
	// for this handler to return.
	b := pr.Backups
	b.expedite(k)
	if isInTurn {
		b.waitingEffects++
		defer func() { b.waitingEffects-- }()
	}

	// refusesWrites means that the journal has failed and no other replica can take over. Entry k
	// then cannot become durable, so stop waiting.
	isLost := func() bool { return m.refusesWrites && !m.Journal.IsDurable(k) }
	err := m.awaitReplication(ctx, func() bool {
		if pr.isOver() || isLost() {
			return true
		}

		// A side effect cannot be undone. If the primary crashed before the backups had entry k,
		// the effect would remain although the group has no record of its call (the output commit
		// rule).
		if !b.tracker.MayRunEffect(k, m.Journal.IsDurable(k), b.input()) {
			return false
		}

		// During a handover the result could not be ordered, so the successor would repeat the
		// effect. A quarantined replica would act on a state that may be wrong.
		return !pr.isHoldingResults() && !m.Quarantined()
	})
	if err != nil || ctx.Err() != nil || pr.Ctx.Err() != nil {
		return m.effectWaitError(ctx)
	}
	if isLost() {
		return executor.ErrNotDurable
	}
	return nil
}

// effectWaitError returns the error for an interrupted wait for a side effect's result.
func (cm *common) effectWaitError(ctx context.Context) error {
	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	return status.Error(codes.Canceled, "understudy: this replica is no longer a member of the group")
}

// OrderCommand implements executor.EffectLog. It appends a command, such as the result of a side
// effect of session s, and calls apply with its order number while it holds mu.
func (m *State) OrderCommand(
	ctx context.Context, s orderstate.Session, payload []byte, apply func(orderstate.OrderNum),
) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	pr := m.primary()
	switch {
	case pr == nil || pr.Ctx.Err() != nil || ctx.Err() != nil:
		return ErrNotPrimary
	case pr.isHoldingResults():
		// The primary has promised a successor or a stopping backup that the log ends here.
		return executor.ErrPaused
	}

	// The command may move the group's time forward, to follow the replicas' wall clocks. Do that
	// first, so that its own entry has the new time.
	if step := executor.TimeStep(payload); step != 0 {
		pr.stepTime(pr.state.Last()+1, step)
	}
	o, ch := pr.orderCommand(payload, pr.now())

	// A shard command may block or unblock slots for a move. Clients cannot renew TTLs in a blocked
	// slot, so that time counts as an outage, which earns a grace period. Record it now, because a
	// whole move can fit between two periodic samples.
	if executor.PeekCommand(payload).GetShard() != nil {
		pr.sampleOutages()
	}
	apply(o.OrderNum)

	// No client has a copy of a command, so push it to the backups now. If the session is in a
	// batch of multiplexed calls, deferPush does so once at the end of the batch.
	ch.Push = !m.clients.bySession[s].deferPush()
	m.notify(changes{Changes: ch, executed: true})
	return nil
}

// orderCommand appends a Command entry, whose message the next SendNull sends to the backups.
func (pr *Primary) orderCommand(payload []byte, now int64) (orderstate.OrderInfo, orderstate.Changes) {
	logged := pr.m.Message(orderstate.MessageID{Session: orderstate.Session(pr.state.Last() + 1)}, 0, "", payload)
	o, ch := pr.state.OrderCommand(logged.Digest, logged.Body, logged.Size, now)
	pr.Backups.expedited = o.OrderNum
	return o, ch
}

// AwaitLogSpace implements executor.EffectLog.
func (m *State) AwaitLogSpace(ctx context.Context) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr := m.primary(); pr != nil {
		_ = pr.awaitLogSpace(ctx, nil) // after a timeout the result is ordered anyway
	}
}

// EffectQuota implements executor.EffectLog.
func (m *State) EffectQuota() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.Memory.EffectLimit()
}

// Now implements executor.EffectLog.
func (m *State) Now() int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr := m.primary(); pr != nil {
		return pr.now()
	}
	return 0
}

// Group implements executor.EffectLog.
func (m *State) Group() uint64 { return m.group }

// expedite makes the entries up to k stable as soon as possible: the next SendNull sends their
// messages too. Backups would otherwise wait for the clients, which batch their copies.
func (b *Backups) expedite(k orderstate.OrderNum) {
	if k > b.pr.state.Stable() {
		b.expedited = max(b.expedited, k)
		signal(b.pr.push)
	}
}

// sendExpedited sends a backup the requests and commands of the entries up to b.expedited. Those
// entries must become stable quickly, for example because a side effect waits for them, and clients
// delay their own copies to batch them. It is called after the order entries up to bs.sent have
// been queued.
func (b *Backups) sendExpedited(bs *BackupStream) {
	p := b.pr.state

	// Skip the entries that an earlier call has covered (bs.expedited), and the stable ones.
	after := max(bs.expedited, p.Stable())
	upTo := min(b.expedited, bs.sent)
	if after >= upTo || bs.isJoining() { // a joiner receives all messages anyway
		return
	}

	bs.expedited = upTo
	for _, o := range p.History().Between(after, upTo) {
		// Only the primary has a command, so it always sends that. A request needs a copy only if
		// the backup expects it from the client; detached and relayed ones were sent already, and
		// so were outcomes. The copy merely saves time, so a full queue omits it.
		fromClient := o.Kind == orderstate.Request && !o.HasOutcome && p.AttachedAt(bs.peer.ID, o.Session) &&
			!b.m.clients.known[o.Session].shouldRelay(o.SeqNum)
		sendsCopy := fromClient && !bs.isBacklogged()
		if o.Kind == orderstate.Command || sendsCopy {
			b.sendMessage(bs, o.Message())
		}
	}
}
