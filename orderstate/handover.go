package orderstate

import "fmt"

// The atomic handover rule changes the primary without collecting logs:
//
//	primary                 etcd                        successor
//	HandoverPoint ────────► records the successor ────► AcceptHandover, Complete
//	Demote ◄─────────────── and the epoch's start
//
// The start is stored in etcd so that it survives a crash of either replica. While the result of
// the transaction is unknown, the primary must not order anything.

// HandoverPoint returns the first order number of the next epoch. ok reports whether all entries
// are stable, as a handover requires. The result is valid until another entry is ordered.
func (p *Primary) HandoverPoint() (first OrderNum, ok bool) {
	// The successor does not ask the clients what they hold, and this primary may exit at once. An
	// entry that the backups lack would be lost, although a client has accepted its result.
	allStable := p.ReadyToServe() && p.stable == p.Last()
	return p.Last() + 1, allStable || without(r14Stable)
}

// Demote turns the primary into a backup of the same epoch, after a handover that has or may have
// committed. The backup takes ownership of the history, leaving p without entries or sessions.
// Demote fails unless HandoverPoint succeeds.
func (p *Primary) Demote() (*Backup, error) {
	if _, ok := p.HandoverPoint(); !ok {
		return nil, fmt.Errorf("orderstate: demote: epoch %d has entries up to %d, but is stable only to %d", p.epoch,
			p.Last(), p.stable)
	}
	return p.demote(p.Last())
}

// Resign is like Demote for a log that need not be stable. No handover can follow it, because the
// other replicas may lack entries. The backup may call BeginTakeover if it is elected again.
func (p *Primary) Resign() (*Backup, error) { return p.demote(p.stable) }

func (p *Primary) demote(stable OrderNum) (*Backup, error) {
	b, err := NewBackup(p.h, p.epoch, p.first)
	if err != nil {
		return nil, err
	}
	b.executed = b.Last()
	b.stable = stable
	b.stableIn = p.epoch

	// The backup owns the log now. Give p an empty one, so that p cannot change the other.
	if p.h, err = NewHistory(b.Last(), b.h.lastTime, b.h.epochs.clone().starts, nil); err != nil {
		return nil, err
	}
	clear(p.reflected)
	clear(p.held)
	clear(p.declared)
	clear(p.attached)
	return b, nil
}

// AcceptHandover begins a takeover of epoch e, whose start the former primary recorded in etcd. All
// in-sync peers hold every earlier entry, so [Takeover.Complete] may be called at once. An error
// changes nothing. The caller can then fall back to BeginTakeover, unless the error is a
// [FencedError] or [DivergedError]. b.started means that the start of the former primary's epoch is
// known.
func (b *Backup) AcceptHandover(e Epoch, first OrderNum, peers []Replica) (*Takeover, error) {
	in := b.acknowledged
	last := b.Last()

	// The successor collects no logs, so it must already have exactly the former primary's.
	hasWholeLog := b.started && last+1 == first
	if !hasWholeLog && !without(r14Stable) {
		return nil, fmt.Errorf("orderstate: handover starts epoch %d at %d, but the local log ends at %d",
			e, first, last)
	}

	t, err := b.BeginTakeover(e, nil, false)
	if err != nil {
		return nil, err
	}

	// A primary hands over only once its whole log is stable.
	b.stable = last
	b.stableIn = in
	for _, r := range peers {
		t.inSync[r] = true
	}
	return t, nil
}
