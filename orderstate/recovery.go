package orderstate

import "fmt"

// What a replica has kept of the order outlasts its process (D4): whoever reads it is the heir of
// the one that was, and holds what that has acknowledged. An heir has forgotten whom it had
// attached. So its takeover waits for every session (D7): no base is known to it.

// NewHeir returns a backup that holds what a replica had kept: h is as of a state that was stable
// (D1), and Replay adds what was ordered since. It has acknowledged epoch, and doesn't know where
// that starts: so it executes and acknowledges nothing before it is told, or elected. durably says
// that it may acknowledge only what is durable (D3).
func RecoverBackup(h *History, epoch Epoch, durably bool) (*Backup, error) {
	b, err := NewBackup(h, epoch, 0)
	if err == nil && durably {
		b.SetDurable(h.epochs.newest(), h.Last())
	}
	if without(d7) {
		b.base = 0
	}
	return b, err
}

// Replay adds to an heir what has followed: where epochs start, and a part of the order, with the
// messages of its entries. What is there already is compared: who has an entry that others have in
// its place has all that they have below. An error says that this can't be what a replica has held;
// a DivergedError, that it isn't what the group has ordered. Then the heir is of no use.
func (b *Backup) Replay(starts []Start, order []Ordered, messages []Message) error {
	h := b.h
	byID := make(map[MessageID]Message, len(messages))
	for _, m := range messages {
		byID[m.MessageID] = m
	}
	for _, o := range order {
		if o.OrderNum <= h.Last() {
			if mine, ok := h.at(o.OrderNum); ok && mine.OrderInfo != o.OrderInfo {
				return b.diverge(o.OrderNum)
			}
			continue
		}
		if err := h.restoreEntry(o, byID[o.Message()]); err != nil {
			return err
		}
	}
	if err := b.learn(starts...); err != nil {
		return err
	}
	if h.durable.enabled {
		b.SetDurable(h.epochs.newest(), h.Last())
	}
	return nil
}

// restoreEntry puts an entry at the end of the order, which was there before.
func (h *History) restoreEntry(o Ordered, m Message) error {
	switch {
	case o.OrderNum != h.Last()+1 || o.check() != nil || !h.canAppend(o.OrderInfo):
		return fmt.Errorf("orderstate: after %d, %v can't have been ordered", h.Last(), o)
	case o.Kind.HasMessage() && (m.MessageID != o.Message() || m.Digest != o.Digest):
		return fmt.Errorf("orderstate: the message of %v was kept as %v", o, m)
	case o.Kind == EffectResult:
		h.messages.add(nil, m)
	case o.Kind == Open:
		h.messages.add(nil, m)
		if !h.canAppend(o.OrderInfo) { // its nonce has a session
			return fmt.Errorf("orderstate: %v opens a session again", o)
		}
	case o.Kind == Request && !h.log(m):
		return fmt.Errorf("orderstate: %v was answered before it was ordered", o)
	}
	h.append(o)
	return nil
}

// Adopt lets a takeover wait for a peer's heir in that one's place.
func (t *Takeover) ReplacePeer(peer, recovered Replica) {
	if t.peers[peer] {
		delete(t.peers, peer)
		t.peers[recovered] = true
	}
}
