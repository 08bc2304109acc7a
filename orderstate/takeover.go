package orderstate

import (
	"fmt"
	"maps"
	"slices"
)

// Takeover is the state of an elected backup while it collects logs and determines where its epoch
// starts. If it acknowledges a newer epoch it can no longer complete, and behaves like a backup
// that cannot be elected.
//
// Invariants:
//
//	T1  Except after a handover, it completes only when every in-sync peer has responded or was
//	    evicted, and every session that it needs has responded or timed out.
//	T2  Every entry before the epoch's start is held with its message and is not superseded.
//	T3  The resulting primary has the epoch in which this replica was elected.
type Takeover struct {
	b      *Backup // nil after Complete
	epoch  Epoch
	peers  map[Replica]bool // in-sync peers that have not responded
	inSync map[Replica]bool // peers that have responded
	// sessions holds the client sessions that have neither responded to the takeover nor timed out.
	// The value is false if this replica already holds every entry that the session has observed.
	sessions map[Session]bool
}

// BeginTakeover starts a takeover of epoch e, in which this replica was elected, and takes
// ownership of b. A [FencedError] or [DivergedError] changes nothing.
//
// The takeover waits for the in-sync peers and, if waitForSessions is set, for attached sessions
// and those whose ordered messages are missing. Other sessions have observed nothing that b does
// not hold. At level Stable that is true of all sessions, so waitForSessions can be false.
func (b *Backup) BeginTakeover(e Epoch, peers []Replica, waitForSessions bool) (*Takeover, error) {
	// This replica already follows that epoch or a later one, so its election is outdated.
	if e <= b.acknowledged {
		return nil, &FencedError{Epoch: e, Acknowledged: b.acknowledged}
	}

	// diverged is the entry at which this log conflicts with the group's, or 0. With a conflict,
	// this replica would serve a state that is not the group's.
	if b.diverged != 0 {
		return nil, &DivergedError{b.diverged}
	}

	// Fence the former primary, and stop executing until the log is selected (the takeover prepare
	// rule).
	b.acknowledged = e
	b.started = false

	// Any peer may have entries that this replica lacks.
	t := &Takeover{b: b, epoch: e, peers: map[Replica]bool{}, inSync: map[Replica]bool{},
		sessions: map[Session]bool{}}
	for _, p := range peers {
		if without(r122Peers) {
			t.inSync[p] = true
			continue
		}
		t.peers[p] = true
	}

	// So may an attached client, which is listed as true. A detached one is listed as false: the
	// takeover waits for it only if one of its requests is missing.
	if waitForSessions && !without(r122Sessions) {
		for _, n := range b.h.Sessions() {
			// A replica that forwards the calls of stock clients may have failed with the primary.
			// Its session is not needed, because replies wait until its requests are stable.
			if !b.h.IsForwarding(n) {
				t.sessions[n] = !b.Detached(n)
			}
		}
	}
	return t, nil
}

// Receive is like [Backup.Receive], but ignores the takeover's own epoch, which has no entries yet.
func (t *Takeover) Receive(r Run) (Changes, error) {
	if r.Epoch == t.epoch {
		return Changes{}, nil
	}
	return t.b.Receive(r)
}

// Start is like [Backup.Start], but fails for the takeover's own epoch.
func (t *Takeover) Start(e Epoch, first OrderNum, earlier []Start) (Changes, error) {
	if e == t.epoch {
		return Changes{}, fmt.Errorf("orderstate: received a start for epoch %d, which this replica is taking over", e)
	}
	return t.b.Start(e, first, earlier)
}

// MergePeer merges epoch starts and entries from a peer. It returns a [FencedError] if a newer
// epoch exists, or a [DivergedError] if the local log conflicts and the replica cannot take over. A
// start of this takeover's own epoch is refused too, because only this replica may choose it.
func (t *Takeover) MergePeer(starts []Start, order []Run) error {
	for _, s := range starts {
		if s.Epoch >= t.epoch {
			return &FencedError{Epoch: t.epoch, Acknowledged: s.Epoch}
		}
	}
	if err := t.b.learn(starts...); err != nil {
		return err
	}
	return t.merge(order)
}

// FinishPeer marks the response of peer r as complete; r stays in-sync. The caller must first fetch
// the Missing messages from r, because the new epoch must include all that r has executed.
func (t *Takeover) FinishPeer(r Replica) {
	if t.peers[r] {
		delete(t.peers, r)
		t.inSync[r] = true
	}
}

// RemovePeer records that r was removed from the in-sync set in etcd.
func (t *Takeover) RemovePeer(r Replica) {
	delete(t.peers, r)
	delete(t.inSync, r)
}

// MergeSession merges a session's pendingRemoteOrder. It returns the same errors as MergePeer.
func (t *Takeover) MergeSession(order []Run) error { return t.merge(order) }

// FinishSession stops waiting for session n, which has sent all its state or timed out.
func (t *Takeover) FinishSession(n Session) { delete(t.sessions, n) }

// AwaitOnlyMessages makes the takeover wait for session n only while one of its ordered messages is
// missing. Call it for a session that accepts only stable replies, whose entries the replicas hold.
func (t *Takeover) AwaitOnlyMessages(n Session) {
	if _, isAwaited := t.sessions[n]; isAwaited {
		t.sessions[n] = false
	}
}

// merge adds entries of earlier epochs, except those that a later epoch has discarded. If two have
// the same order number, it keeps the one from the higher epoch (the log selection rule).
func (t *Takeover) merge(order []Run) error {
	for _, r := range order {
		if r.Epoch >= t.epoch {
			return fmt.Errorf("orderstate: run %v is from an epoch that has not started", r.Envelope)
		}
		if err := r.check(); err != nil {
			return err
		}
		if err := t.b.learn(Start{r.Epoch, r.EpochFirst}); err != nil {
			return err
		}
		if err := t.b.insert(r); err != nil {
			return err
		}
	}
	return nil
}

// Waiting returns the sorted peers and sessions that must still respond.
func (t *Takeover) Waiting() (peers []Replica, sessions []Session) {
	missing := map[Session]bool{}
	for _, id := range t.Missing(len(t.b.pendingDestOrder)) {
		missing[id.Session] = true
	}

	// An attached client may hold the only copy of an entry whose result it has accepted. A
	// detached one may hold the only copy of a request. Without it the log would end there, and
	// other clients would lose the later results (the takeover wait rule).
	for n, attached := range t.sessions {
		hasMissingRequest := missing[n] && !without(r122Missing)
		if attached || hasMissingRequest {
			sessions = append(sessions, n)
		}
	}
	slices.Sort(sessions)
	return sorted(maps.Keys(t.peers)), sessions
}

// NextOrderNum returns the order number at which Complete would now start the epoch.
func (t *Takeover) NextOrderNum() OrderNum {
	for k := t.b.Last() + 1; ; k++ {
		if o, ok := t.b.pendingDestOrder[k]; !ok || !t.b.present(o.OrderInfo) {
			return k
		}
	}
}

// Complete starts the epoch after the longest gap-free prefix whose messages are all held. Waiting
// must be empty. It returns the new primary, whose required set is the peers that responded, and
// the entries still to execute. Unstable entries become the primary's pendingSourceOrder.
//
// A [FencedError] means that a newer epoch was acknowledged, and changes nothing. After success or
// a [DivergedError], t must not be used.
func (t *Takeover) Complete(pendingSourceOrderMax int) (*Primary, *Tail, error) {
	if t.b == nil {
		return nil, nil, fmt.Errorf("orderstate: takeover of epoch %d is already complete", t.epoch)
	}
	switch peers, sessions := t.Waiting(); {
	case t.b.acknowledged != t.epoch:
		return nil, nil, &FencedError{Epoch: t.epoch, Acknowledged: t.b.acknowledged}
	case len(peers) > 0 || len(sessions) > 0:
		return nil, nil, fmt.Errorf("orderstate: takeover is still waiting for %d peers and %d sessions",
			len(peers), len(sessions))
	}

	// Select the log: drop the superseded entries, and append the others up to the first gap.
	b := t.b
	if err := b.adopt(b.h.epochs); err != nil {
		return nil, nil, err
	}
	if err := b.appendReady(); err != nil {
		return nil, nil, err
	}

	p, err := NewPrimary(b.h, t.epoch, b.stable, sorted(maps.Keys(t.inSync)), pendingSourceOrderMax)
	if err != nil {
		return nil, nil, err
	}

	// Discard the messages that the selected log does not use. No early message has an open session
	// now.
	for n := range b.early {
		b.resolveEarly(n, Open)
	}
	p.h.dropWaiting()

	tail := newTail(b.h, b.executed)
	// the primary owns the history now
	*b = Backup{}
	t.b = nil
	return p, tail, nil
}

// Clone returns an independent copy. It must not be called after Complete.
func (t *Takeover) Clone() *Takeover {
	c := *t
	c.b = t.b.Clone()
	c.peers = maps.Clone(t.peers)
	c.inSync = maps.Clone(t.inSync)
	c.sessions = maps.Clone(t.sessions)
	return &c
}

// Tail holds the entries of earlier epochs that a new primary must still execute.
type Tail struct {
	left []tailEntry
}

type tailEntry struct {
	entry   Ordered
	message Message
}

// newTail returns the entries of h after executed.
func newTail(h *History, executed OrderNum) *Tail {
	t := &Tail{}
	for _, o := range h.Above(executed) {
		next := tailEntry{entry: o}
		if o.Kind.HasMessage() {
			next.message = h.messages.held[o.Message()]
		}
		t.left = append(t.left, next)
	}
	return t
}

// Len returns the number of remaining entries, which is 0 for a nil Tail.
func (t *Tail) Len() int {
	if t == nil {
		return 0
	}
	return len(t.left)
}

// Next removes and returns the next entry and its message, if any.
func (t *Tail) Next() (Ordered, Message, bool) {
	if len(t.left) == 0 {
		return Ordered{}, Message{}, false
	}
	next := t.left[0]
	t.left[0] = tailEntry{}
	t.left = t.left[1:]
	return next.entry, next.message, true
}

// History returns the replica's log. The caller must not modify it.
func (t *Takeover) History() *History { return t.b.h }

// Last calls [Backup.Last].
func (t *Takeover) Last() OrderNum { return t.b.Last() }

// Epoch returns the highest acknowledged epoch, which may be newer than the takeover's own.
func (t *Takeover) Epoch() Epoch { return t.b.acknowledged }

// AddMessage calls [Backup.AddMessage].
func (t *Takeover) AddMessage(m Message) (held bool, changes Changes) { return t.b.AddMessage(m) }

// IsAnnounced calls [Backup.IsAnnounced].
func (t *Takeover) IsAnnounced(m Message) bool { return t.b.IsAnnounced(m) }

// Missing returns up to limit messages of the merged log that must be fetched from peers (¶47).
func (t *Takeover) Missing(limit int) []MessageID { return t.b.Missing(limit) }

// Compact calls [Backup.Compact], for entries that Next returned before the election.
func (t *Takeover) Compact(k OrderNum) { t.b.Compact(k) }

// SetDurable calls [Backup.SetDurable].
func (t *Takeover) SetDurable(e Epoch, k OrderNum) { t.b.SetDurable(e, k) }

// The following methods let a deposed takeover continue as a backup of a newer epoch.

// Prepare calls [Backup.Prepare]. If e is newer than the takeover's epoch, Complete will fail.
func (t *Takeover) Prepare(e Epoch) ([]Ordered, error) { return t.b.Prepare(e) }

// LearnStable calls [Backup.LearnStable].
func (t *Takeover) LearnStable(e Epoch, stable OrderNum) Changes { return t.b.LearnStable(e, stable) }

// Next calls [Backup.Next].
func (t *Takeover) Next() (Ordered, Message, bool) { return t.b.Next() }

// Acknowledgement calls [Backup.Acknowledgement].
func (t *Takeover) Acknowledgement() (Epoch, OrderNum, bool) { return t.b.Acknowledgement() }

// Attach calls [Backup.Attach].
func (t *Takeover) Attach(n Session) bool { return t.b.Attach(n) }

// ConfirmDetach calls [Backup.ConfirmDetach].
func (t *Takeover) ConfirmDetach(n Session, number uint64, upTo OrderNum) {
	t.b.ConfirmDetach(n, number, upTo)
}

// dropWaiting discards all unordered messages. Clients resend them when they retry, and those of
// abandoned calls would otherwise leak. The order number 0 marks such a message.
func (h *History) dropWaiting() {
	for _, s := range h.sessions.known {
		for q, k := range s.calls {
			if k == 0 {
				h.messages.drop(s, MessageID{s.number, q})
				delete(s.calls, q)
			}
		}
	}
}
