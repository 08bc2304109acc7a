package orderstate

// A ReadRound is a number that a primary sends to its backups, and that they return while they
// follow it. Once every required backup has returned a round or a later one, the round is
// confirmed: no other primary had served a call when it began (the read index rule). That proof
// needs no log entry, disk or clock. Rounds count from 1 in each epoch.
type ReadRound uint64

// BeginRound begins the round for a read that has just arrived. The caller must send it, or a later
// one, to every backup. An earlier round does not suffice, because a backup may have returned it
// and then taken over.
func (p *Primary) BeginRound() ReadRound {
	if without(r18) && p.round > 0 {
		return p.round
	}
	p.round++
	return p.round
}

// LastRound returns the newest round that has begun, or 0.
func (p *Primary) LastRound() ReadRound { return p.round }

// AcknowledgeRound records that backup r has returned a round while it acknowledged the given
// epoch. It ignores other epochs, replicas outside the required set, and rounds that have not
// begun. Changes.Replies is set if ConfirmedRound has advanced.
func (p *Primary) AcknowledgeRound(r Replica, epoch Epoch, round ReadRound) Changes {
	// A round must prove that a backup which could be elected still followed this primary after a
	// read arrived. An answer in another epoch, or to a round that has not begun, does not.
	a, isRequired := p.members[r]
	isNew := a.round < round && round <= p.round
	if !isRequired || epoch != p.epoch || !isNew {
		return Changes{}
	}

	before := p.ConfirmedRound()
	a.round = round
	p.members[r] = a
	return Changes{Replies: p.ConfirmedRound() > before}
}

// AcknowledgedRound returns the newest round that required backup r has returned, or 0.
func (p *Primary) AcknowledgedRound(r Replica) ReadRound { return p.members[r].round }

// ConfirmedRound returns the newest round that every required backup has returned. A majority would
// not suffice, because any one of them can be elected. A change of the required set can raise or
// lower the result.
func (p *Primary) ConfirmedRound() ReadRound {
	confirmed := p.round
	for _, a := range p.members {
		confirmed = min(confirmed, a.round)
	}
	return confirmed
}
