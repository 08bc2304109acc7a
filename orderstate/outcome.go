package orderstate

// OrderEffect orders an outcome (N1): what the present turn of a primary has learnt from outside, as a
// message of that size. The backups have it from this primary alone, which sends it at once. now is
// in microseconds since 1970.
func (p *Primary) OrderEffect(digest uint64, body any, size int, now int64) (o OrderInfo, moved Moved) {
	name := Session(p.Last() + 1)
	p.h.messages.keep(nil, Message{MessageID: MessageID{name, 0}, Digest: digest, Body: body, Size: size})
	return p.place(OrderInfo{Session: name, Kind: Outcome, Digest: digest}, now)
}

// unstableEffects are the places of the outcomes above a stable point.
func (h *History) unstableEffects(stable OrderNum) (outcomes []OrderNum) {
	for _, o := range h.Above(stable) {
		if o.Kind == Outcome {
			outcomes = append(outcomes, o.OrderNum)
		}
	}
	return outcomes
}

// OrderTimer orders a timer of the group's own that has run out.
func (p *Primary) OrderTimer(timer SeqNum, now int64) (OrderInfo, Moved) {
	return p.place(OrderInfo{SeqNum: timer, Kind: Timer}, now)
}
