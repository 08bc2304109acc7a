package orderstate

import "maps"

// The session tracking rule lets a backup take over without waiting for clients that it cannot
// reach, and without losing their replies. A session is detached at a backup when it opens and when
// an epoch starts. Both ends keep their attachments when the backup reconnects to the primary.
//
//	backup                 primary                               backup
//	Attach ──────────────► Attach
//	Detach ── number ────► Detach ── entries, confirmation ────► ConfirmDetach
//
// A takeover waits for a session from Backup.Attach until ConfirmDetach. The primary replies
// without waiting for the backup only from Primary.Attach until Primary.Detach. The second interval
// lies within the first despite delays and losses, because the backup attaches before it notifies
// the primary and accepts a confirmation only for its latest request. The caller must never process
// a message from an old stream after one from a newer stream.
//
// So every entry that a detached session has observed is held by the backup or superseded:
//
//  1. Replies sent while it was detached waited for the backup (CanReply).
//  2. Replies sent while it was attached depend only on entries up to upTo, which are held.
//  3. Entries of earlier epochs below this epoch's start are held.
//  4. Later entries of those epochs are superseded, and the session is notified.
//
// Because of 3 and 4, no session counts as detached until the backup holds all entries below the
// epoch's start. Attachments remain valid between Prepare and Start, because the new primary does
// not serve until this backup has acknowledged the start.

// attachment is a backup's record of a client that the primary may consider connected to it.
type attachment struct {
	// number identifies the pending detach request; it is 0 while the client is connected.
	number uint64
	// confirmed is set once the primary has confirmed the detach request. Its new replies to the
	// client then wait for this backup, and its earlier ones depend only on entries up to upTo.
	confirmed bool
	upTo      OrderNum
}

// unknownBase is the value of Backup.base until an epoch starts. It exceeds every order number, so
// a takeover waits for all sessions.
const unknownBase = lastOrderNum + 1

// Attach records that session n is connected and has resent its retained messages, so a takeover
// must wait for it. If it returns true, the caller notifies the primary, and does so again on each
// new stream. The primary then replies to n without waiting for this backup.
func (b *Backup) Attach(n Session) bool {
	// The primary must not rely on a client that a takeover would skip. A takeover skips a session
	// that is not open, and one that attached before the epoch's start, which clears all
	// attachments. It also skips a forwarding session, through which a replica forwards the calls
	// of stock clients, because that replica may fail together with the primary.
	if b.h.sessions.open(n) == nil || !b.started || b.h.IsForwarding(n) {
		return false
	}
	if !without(r11Attached) {
		b.attached[n] = attachment{}
	}
	return true
}

// Detach records that session n has disconnected, and returns a request number to send to the
// primary, again on each new stream. A takeover waits for the session until ConfirmDetach. ok is
// false if the session is not attached, the request is confirmed, or the epoch has not started.
func (b *Backup) Detach(n Session) (number uint64, ok bool) {
	a, ok := b.attached[n]
	if !ok || a.confirmed || !b.started {
		return 0, false
	}

	// A repeated request keeps its number, so that a confirmation in transit still matches.
	if a.number == 0 {
		b.detachRequests++ // numbers are never reused
		a = attachment{number: b.detachRequests, confirmed: without(r11Confirmed)}
		b.attached[n] = a
	}
	return a.number, true
}

// Attached returns the sorted sessions that are attached or await a detach confirmation. The caller
// reports them to the primary on a new stream. It returns none until the epoch's start is known,
// because the start clears all attachments.
func (b *Backup) Attached() []Session {
	if !b.started {
		return nil
	}
	return sorted(func(yield func(Session) bool) {
		for n, a := range b.attached {
			if !a.confirmed && !yield(n) {
				return
			}
		}
	})
}

// ConfirmDetach completes the detachment of session n, whose client has lost its connection to this
// backup. The backup has sent the primary a numbered request (see Detach). The primary now confirms
// that its replies to n wait for this backup, after entry upTo. A takeover then need not wait for
// that client.
func (b *Backup) ConfirmDetach(n Session, number uint64, upTo OrderNum) {
	// Ignore a repeated confirmation, and one for a session that is already detached.
	a, ok := b.attached[n]
	if !ok || a.confirmed {
		return
	}

	// Only the latest request counts; a.number is 0 if the client has reconnected since. After a
	// reconnection, the primary again replies without waiting for this backup. With an outdated
	// confirmation, a takeover would skip the client, and lose results that it has accepted.
	answersLatest := number != 0 && number == a.number
	if !answersLatest && !without(r11Number) {
		return
	}

	// The client may have accepted results up to upTo. Until this backup holds those entries, a
	// takeover must still wait for it; see Detached.
	if upTo <= b.Last() || without(r11Follows) {
		delete(b.attached, n)
		return
	}
	b.attached[n] = attachment{a.number, true, upTo}
}

// Detached reports whether a takeover can skip session n, because this backup holds every entry
// that the session has observed.
func (b *Backup) Detached(n Session) bool {
	// A new epoch clears the attachments, but a client may have accepted results of an earlier one
	// that this backup still lacks. A second takeover would lose them if it skipped that client.
	if b.Last() < b.base && !b.h.IsForwarding(n) && !without(r11BelowEpoch) {
		return false
	}

	a, ok := b.attached[n]
	if !ok {
		return true
	}

	// Until it confirms, the primary replies without waiting for this backup. If it crashes, the
	// client may hold the only copy of the entries up to upTo.
	return a.confirmed && a.upTo <= b.Last()
}

// attachments records, for each backup, the client sessions that are connected to it.
type attachments map[Replica]map[Session]bool

func (a attachments) add(r Replica, n Session) {
	if a[r] == nil {
		a[r] = map[Session]bool{}
	}
	a[r][n] = true
}

func (a attachments) remove(r Replica, n Session) {
	delete(a[r], n)
	if len(a[r]) == 0 {
		delete(a, r)
	}
}

// Attach records that session n is connected to backup r, so that its replies need not wait for r.
// A joiner may attach sessions before it is in the required set.
func (p *Primary) Attach(r Replica, n Session) Changes {
	if p.h.sessions.open(n) == nil || p.AttachedAt(r, n) {
		return Changes{}
	}
	p.attached.add(r, n)
	_, member := p.members[r]
	return Changes{Replies: member}
}

// Detach records that session n has disconnected from backup r. Its replies then wait for r, if r
// is required. The caller must send r the entries up to upTo and the session's messages, then the
// confirmation on the same stream, and must relay the session's later messages. ok is false if the
// session is not open.
func (p *Primary) Detach(r Replica, n Session) (upTo OrderNum, ok bool) {
	if p.h.sessions.open(n) == nil {
		return 0, false
	}
	p.attached.remove(r, n)
	return p.Last(), true
}

// DetachAll detaches all sessions from joiner r. Call it if r leaves before it is required.
func (p *Primary) DetachAll(r Replica) { delete(p.attached, r) }

// AttachedAt reports whether backup r has reported that the client of session n is connected to it.
func (p *Primary) AttachedAt(r Replica, n Session) bool { return p.attached[r][n] }

// hasDetached reports whether the client of any open session is not connected to backup r.
func (p *Primary) hasDetached(r Replica) bool { return len(p.attached[r]) < len(p.h.sessions.byNonce) }

// Attached reports whether the client of session n is connected to every required backup.
func (p *Primary) Attached(n Session) bool {
	for r := range p.members {
		if !p.AttachedAt(r, n) {
			return false
		}
	}
	return true
}

// DetachedAt returns the required backups at which session n is detached, sorted. The primary
// relays the session's messages to them and delays its replies until they acknowledge.
func (p *Primary) DetachedAt(n Session) []Replica {
	if p.Attached(n) {
		return nil
	}
	return sorted(func(yield func(Replica) bool) {
		for r := range maps.Keys(p.members) {
			if !p.AttachedAt(r, n) && !yield(r) {
				return
			}
		}
	})
}

// CanReply reports whether a reply that depends on the entries up to k may be sent to session n. If
// the primary crashes afterwards, any backup must be able to obtain those entries and their
// messages, from its own log or from the clients. Check again after Acknowledge, Remove and Attach.
func (p *Primary) CanReply(n Session, k OrderNum) bool {
	// p.effects lists, in order, the unstable entries whose messages no client could resend:
	// session openings, commands such as effect results, outcomes and forwarded requests. After a
	// crash the new log could end before such an entry, and omit the result that the client has
	// accepted.
	if len(p.effects) > 0 && p.effects[0] <= k && !without(n2Replies) {
		return false
	}

	// A backup at which n is detached would take over without asking the client for its entries, so
	// it must have acknowledged them itself.
	for r, a := range p.members {
		if a.upTo < k && !p.AttachedAt(r, n) && !without(r11Replies) {
			return false
		}
	}
	return true
}
