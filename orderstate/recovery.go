package orderstate

import "fmt"

// RecoverBackup returns a backup for a replica that restarts from its journal. h comes from a
// stable checkpoint, and Replay adds the later entries. If durably is set, the backup acknowledges
// only durable entries.
//
// The backup executes and acknowledges nothing until Start or a takeover. Such a takeover waits for
// every session, because the journal does not record which clients were connected.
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

// Replay adds epoch starts, entries and messages from a journal. Entries already in the log are
// compared; a match implies that all earlier entries match. It returns a [DivergedError] on a
// conflict, or another error if the input is inconsistent. After any error b must be discarded.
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

	// Everything that came from the journal is already on disk.
	if h.durable.enabled {
		b.SetDurable(h.epochs.newest(), h.Last())
	}
	return nil
}

// SkipStable discards the replayed entries up to k, as if the checkpoint included them. They must
// have been stable, and the caller must execute them before any entry that Next returns.
func (b *Backup) SkipStable(k OrderNum) {
	b.h.compact(k)
	b.executed = b.h.compacted
	b.validIn = b.h.epochs.newest()
}

// restoreEntry validates entry o and its message m, which were read from a journal, and appends
// them to the log.
func (h *History) restoreEntry(o Ordered, m Message) error {
	// A journal can be damaged, and append relies on its input.
	isNext := o.OrderNum == h.Last()+1
	if !isNext || o.check() != nil || !h.canAppend(o.OrderInfo) {
		return fmt.Errorf("orderstate: replay: entry %d cannot be followed by %v", h.Last(), o)
	}

	isOwnMessage := m.MessageID == o.Message() && m.Digest == o.Digest
	if o.Kind.HasMessage() && !isOwnMessage {
		return fmt.Errorf("orderstate: replay: entry %v does not match message %v", o, m)
	}

	// Store the message, which append expects to find.
	switch {
	case o.Kind == Command: // an entry of the primary itself, whose message has no session
		h.messages.add(nil, m)
	case o.Kind == Open:
		h.messages.add(nil, m)

		// The message has the client's random identifier, so canAppend can only now see whether
		// that client already has a session.
		if !h.canAppend(o.OrderInfo) {
			return fmt.Errorf("orderstate: replay: entry %v opens a session twice", o)
		}
	case o.Kind == Request && !h.log(m):
		// h.log stores the request. It cannot fail while canAppend rejects the same cases:
		// a session that is not open, and a call that its client has finished.
		return fmt.Errorf("orderstate: replay: entry %v is at or below its session's low-water mark", o)
	}

	h.append(o)
	return nil
}

// ReplacePeer records that peer has restarted as recovered, and waits for that incarnation instead.
func (t *Takeover) ReplacePeer(peer, recovered Replica) {
	if t.peers[peer] {
		delete(t.peers, peer)
		t.peers[recovered] = true
	}
}
