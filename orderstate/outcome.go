package orderstate

// The primary runs an ordinary handler before it orders the request, and the entry's message has
// the outcome of that run (the outcome rule). Clients still send their copies of the request to the
// backups, but those have another digest, and the primary's message replaces them.

// OrderOutcome is like [Primary.Order] for a request whose message m has its outcome. Only the
// primary has that message, so the caller must send it to the backups at once, with the entry.
func (p *Primary) OrderOutcome(m Message, now int64) (o OrderInfo, v Verdict, changes Changes) {
	o, v, changes = p.orderRequest(m, OrderInfo{HasOutcome: true}, now)
	changes.Push = v == Fresh
	return o, v, changes
}

// SetLevelStable records that every call of this epoch has the level Stable. It must be called
// before the first entry is ordered.
func (p *Primary) SetLevelStable() { p.isLevelStable = true }

// holdsReplies is like History.holdsReplies, and also covers the entries that have an outcome.
func (p *Primary) holdsReplies(o OrderInfo) bool {
	// Below Stable, a client accepts a reply because it could give a successor every earlier entry.
	// It cannot give an outcome, so the successor's log would end there, and lose that reply. At
	// Stable no client accepts a reply before the backups have those entries, so holding the reply
	// would only add a hop.
	isOrderedAtStable := p.isLevelStable && o.OrderNum >= p.first
	if o.HasOutcome && !isOrderedAtStable && !without(r21Replies) {
		return true
	}
	return p.h.holdsReplies(o)
}

// PendingOutcome returns the order number of a request's entry, if that has an outcome and waits
// for its message. The request's client cannot supply that message. Otherwise it returns 0.
func (b *Backup) PendingOutcome(id MessageID) OrderNum {
	if o, ok := b.pendingEntry(id); ok && o.HasOutcome {
		return o.OrderNum
	}
	return 0
}
