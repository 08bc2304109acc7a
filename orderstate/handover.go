package orderstate

import "fmt"

// A handover (R14) ends an epoch without a takeover's questions, and without anybody's death:
//
//	primary                    store                          successor
//	HandoverPoint: all is stable
//	nothing is ordered ──────► epoch e is the successor's, ──► AcceptHandover, Fix
//	Demote ◄────────────────── and starts at first
//
// What the primary has promised stands in the store, where the successor looks: so it holds,
// whoever dies. The primary may not know for a while whether that has taken place. It orders
// nothing before it is certain that it hasn't, and never will.

// HandoverPoint returns where the next epoch may start, if its primary needn't ask anybody: all of the
// order is stable. That holds as long as nothing is ordered.
func (p *Primary) HandoverPoint() (first OrderNum, ok bool) {
	return p.Last() + 1, p.ReadyToServe() && p.stable == p.Last() || without(r14Stable)
}

// Demote makes a backup of a primary that may have handed over. It follows the same epoch, which
// nobody leads any more, until it is asked by who leads the next one, or is elected itself. It owns
// the history: this primary has nothing to say any more, and knows no session.
func (p *Primary) Demote() (*Backup, error) {
	if _, ok := p.HandoverPoint(); !ok {
		return nil, fmt.Errorf("orderstate: epoch %d has ordered up to %d, and only %d is held by all", p.epoch,
			p.Last(), p.stable)
	}
	b, err := NewBackup(p.h, p.epoch, p.first)
	if err != nil {
		return nil, err
	}
	b.executed, b.stable, b.stableIn = b.Last(), b.Last(), p.epoch
	if p.h, err = NewHistory(b.Last(), b.h.lastTime, b.h.epochs.clone().starts, nil); err != nil {
		return nil, err
	}
	clear(p.reflected)
	clear(p.held)
	clear(p.declared)
	clear(p.attached)
	return b, nil
}

// AcceptHandover begins a takeover in epoch e, which the former primary has handed over to this
// replica: in the store, with the epoch's first orderNum. There is nobody to wait for: whatever
// anybody has seen is below that, and held here, as it is by the peers, who are in-sync. Fix may
// follow at once. An error changes nothing; Elected, which asks everybody, is always right instead,
// but for a FencedError or a DivergedError, which it returns, too.
func (b *Backup) AcceptHandover(e Epoch, first OrderNum, peers []Replica) (*Takeover, error) {
	in, last := b.acknowledged, b.Last()
	if (!b.started || last+1 != first) && !without(r14Stable) {
		return nil, fmt.Errorf("orderstate: epoch %d was handed over at %d, and this replica holds the order up to %d",
			e, first, last)
	}
	t, err := b.BeginTakeover(e, nil, false)
	if err != nil {
		return nil, err
	}
	b.stable, b.stableIn = last, in
	for _, r := range peers {
		t.inSync[r] = true
	}
	return t, nil
}
