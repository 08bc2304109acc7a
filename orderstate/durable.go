package orderstate

// Where a group promises that nothing acknowledged is lost with the processes, an acknowledgement
// names durable state only (D3): the order with its messages, and where its epoch starts. That goes
// for the primary, too, which is a member like the others: what its own disk doesn't have isn't
// stable.

// durable is how much of a history is durable at this replica. The zero value is of one that
// promises nothing of the kind: all that is held counts as durable.
type durable struct {
	enabled bool
	epoch   Epoch    // the newest one whose start is
	upTo    OrderNum // the order, with its messages, is up to here
}

// order is up to where the order is durable, of one that ends at last.
func (d durable) order(last OrderNum) OrderNum {
	if !d.enabled || without(d3) {
		return last
	}
	return min(last, d.upTo)
}

// starts says whether it is durable where an epoch starts.
func (d durable) hasStart(e Epoch) bool { return !d.enabled || d.epoch >= e || without(d3) }

// learn takes what has become durable since.
func (d *durable) learn(e Epoch, k OrderNum) {
	*d = durable{true, max(d.epoch, e), max(d.upTo, k)}
}
