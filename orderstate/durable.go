package orderstate

// durable tracks how much of a history is on disk, for the durable acknowledgement rule: backups
// acknowledge only durable state, and an entry is not stable until it is on the primary's disk too.
// The zero value treats everything as durable.
type durable struct {
	enabled bool
	epoch   Epoch    // the newest epoch whose start is durable
	upTo    OrderNum // the last entry that is durable with its message
}

// order returns the last durable entry of a log that ends at last.
func (d durable) order(last OrderNum) OrderNum {
	if !d.enabled || without(d3) {
		return last
	}
	return min(last, d.upTo)
}

// hasStart reports whether the start of epoch e is durable.
func (d durable) hasStart(e Epoch) bool { return !d.enabled || d.epoch >= e || without(d3) }

// learn enables tracking and advances the durable epoch and order number.
func (d *durable) learn(e Epoch, k OrderNum) {
	*d = durable{true, max(d.epoch, e), max(d.upTo, k)}
}
