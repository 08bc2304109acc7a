package orderstate

import (
	"fmt"
	"maps"
	"slices"
)

// Backup is the protocol state of a backup (FIG. 10).
//
// It maintains the invariants of [History], and:
//
//	B1  It accepts nothing from an epoch older than the acknowledged one.
//	B2  No pending entry is superseded or has an order number that is already in the log.
//	B3  Executable entries form a prefix of the order, which is frozen from Prepare until Start.
//	B4  It holds all entries that it considers stable, and compacts only executed entries.
//	B5  After diverging it does not execute, acknowledge or take over.
type Backup struct {
	h            *History
	acknowledged Epoch
	// started is set once the first order number of the acknowledged epoch is known.
	started bool
	stable  OrderNum
	// stableIn is the epoch whose primary reported stable. Later epochs must start above stable.
	stableIn Epoch
	// pendingDestOrder holds entries that are waiting for earlier entries or for their messages.
	pendingDestOrder map[OrderNum]Ordered
	// pendingByID indexes pendingDestOrder. It is built on demand and dropped when that is empty.
	pendingByID map[MessageID]OrderNum
	// early lists the messages of sessions whose Open entry is not in the log yet.
	early map[Session][]SeqNum
	// validIn is the latest epoch known not to have discarded any of the compacted entries, or 0.
	validIn Epoch
	// executed is the last entry returned by Next or covered by AdoptCheckpoint.
	executed OrderNum
	// diverged is the order number at which this replica conflicts with the group, or 0.
	diverged OrderNum
	// attached holds the client sessions that a takeover must wait for; each new epoch clears it.
	// Until the log reaches base, the last entry before the epoch, a takeover waits for all
	// sessions.
	attached       map[Session]attachment
	base           OrderNum
	detachRequests uint64
}

// NewBackup returns a backup in the given epoch whose application state includes the compacted
// entries of h. Those entries are not assumed to be stable. start is the epoch's first order
// number, or 0 if unknown. It returns a [DivergedError] if the epoch supersedes part of the state.
// An epoch supersedes the entries of older epochs from its first order number on.
func NewBackup(h *History, epoch Epoch, start OrderNum) (*Backup, error) {
	b := &Backup{
		h: h, acknowledged: epoch, pendingDestOrder: map[OrderNum]Ordered{}, early: map[Session][]SeqNum{},
		validIn: h.epochs.newest(), executed: h.compacted,
		attached: map[Session]attachment{}, base: unknownBase,
	}

	if start != 0 {
		table, err := h.epochs.with(Start{epoch, start})
		if err != nil {
			return nil, err
		}
		if err := b.adopt(table); err != nil {
			return nil, err
		}
		b.started = true
		b.validIn = epoch
		b.base = start - 1
	}
	return b, nil
}

// History returns the backup's log. The caller must not modify it.
func (b *Backup) History() *History { return b.h }

// Last returns the order number up to which the backup holds all entries and messages.
func (b *Backup) Last() OrderNum { return b.h.Last() }

// Epoch returns the highest epoch that the backup has acknowledged.
func (b *Backup) Epoch() Epoch { return b.acknowledged }

// Started reports whether the first order number of the acknowledged epoch is known.
func (b *Backup) Started() bool { return b.started }

// Stable returns the stable point last reported by a primary.
func (b *Backup) Stable() OrderNum { return b.stable }

// AddMessage stores a message, such as a request, from a client or peer. The order entry that names
// it by ID and digest travels separately, and joins the log once both have arrived. held is false
// if the session is unknown, or its client has already completed or abandoned the call.
func (b *Backup) AddMessage(m Message) (held bool, changes Changes) {
	// Keep the stored copy if m repeats it, or if an order entry has that copy's digest
	// (IsAnnounced). A client could otherwise replace an ordered request with other bytes.
	if old, ok := b.h.messages.held[m.MessageID]; ok && (old.Digest == m.Digest || b.IsAnnounced(old)) {
		return true, Changes{}
	}

	// Store m with its open session (log), or else until its session opens (logEarly).
	if !b.h.log(m) && !b.logEarly(m) {
		return false, Changes{}
	}

	// A pending entry may have been waiting for this message.
	last := b.Last()
	// Ignore a DivergedError here: it is recorded, and the next call of Receive returns it.
	_ = b.advance()
	if b.Last() == last {
		return true, Changes{}
	}
	return true, b.changesSince(last)
}

func (b *Backup) changesSince(last OrderNum) Changes {
	return Changes{Appended: int(b.Last() - last), Missing: b.hasMissing()}
}

// IsAnnounced reports whether an order entry that is not in the log yet matches m's ID and digest.
func (b *Backup) IsAnnounced(m Message) bool {
	o, ok := b.pendingEntry(m.MessageID)
	return ok && o.Digest == m.Digest
}

// pendingEntry returns the entry of a message, if it has arrived and is not in the log yet. The
// index of those pending entries is built on demand.
func (b *Backup) pendingEntry(id MessageID) (o Ordered, ok bool) {
	if len(b.pendingDestOrder) == 0 {
		return o, false
	}

	if b.pendingByID == nil {
		b.pendingByID = make(map[MessageID]OrderNum, len(b.pendingDestOrder))
		for k, o := range b.pendingDestOrder {
			b.indexPending(k, o)
		}
	}

	o, ok = b.pendingDestOrder[b.pendingByID[id]]
	return o, ok && o.Kind.HasMessage() && o.Message() == id
}

func (b *Backup) indexPending(k OrderNum, o Ordered) {
	if o.Kind.HasMessage() {
		b.pendingByID[o.Message()] = k
	}
}

func (b *Backup) addPending(o Ordered) {
	b.pendingDestOrder[o.OrderNum] = o
	if b.pendingByID != nil {
		b.indexPending(o.OrderNum, o)
	}
}

// removePending removes o from the entries that wait to be appended to the log, and from their
// index, which is nil until IsAnnounced needs it.
func (b *Backup) removePending(o Ordered) {
	delete(b.pendingDestOrder, o.OrderNum)
	switch {
	case b.pendingByID == nil:
	case len(b.pendingDestOrder) == 0:
		b.pendingByID = nil
	case b.pendingByID[o.Message()] == o.OrderNum:
		delete(b.pendingByID, o.Message())
	}
}

// logEarly stores a message that has reached this backup before the Open entry of its session is in
// the log. That is the message which opens the session, with sequence number 0, or a request.
// b.early lists them until the entry is appended. It returns false if it discards m.
func (b *Backup) logEarly(m Message) bool {
	// If the log has passed the session's Open entry, m is not early.
	at := OrderNum(m.Session)
	if at <= b.Last() {
		return m.SeqNum == 0 && b.h.Known(m.Session) // a duplicate of the opening message
	}

	// Accept a request only if the Open entry has arrived, and waits to be appended. Nothing would
	// free the requests of a session that never opens.
	isRequest := m.SeqNum != 0
	o, isPending := b.pendingDestOrder[at]
	willOpen := isPending && o.Kind == Open
	if isRequest && !willOpen {
		return false
	}

	if _, ok := b.h.messages.held[m.MessageID]; !ok {
		b.early[m.Session] = append(b.early[m.Session], m.SeqNum)
	}
	b.h.messages.add(nil, m)
	return true
}

// Receive processes a run of entries that a client reflected or the primary sent (FIG. 10). Entries
// move to pendingDestOrder, and then to the log once there is no gap and the epoch has started.
//
// Runs from any epoch but the acknowledged one are ignored. A malformed run is an error and changes
// nothing. A [DivergedError] means that the log conflicts with the group's order.
func (b *Backup) Receive(r Run) (Changes, error) {
	// A deposed primary may still be ordering. This backup has reported its log to the successor,
	// which assigns the same order numbers to other requests, so the replicas would diverge (the
	// fencing rule).
	if r.Epoch != b.acknowledged && !without(r9Backup) {
		return Changes{}, nil
	}
	if r.Count == 0 {
		return Changes{}, nil
	}

	if err := r.check(); err != nil {
		return Changes{}, err
	}
	if err := b.learn(Start{r.Epoch, r.EpochFirst}); err != nil {
		return Changes{}, err
	}
	if err := b.insert(r); err != nil {
		return Changes{}, err
	}

	last := b.Last()
	err := b.advance()
	return b.changesSince(last), err
}

// insert adds the received entries of r to pendingDestOrder, where each waits until its request and
// all earlier entries have arrived (the outer loop of FIG. 10). It returns a DivergedError if one
// contradicts the log.
func (b *Backup) insert(r Run) error {
	for _, o := range r.Entries {
		// A later epoch has assigned this order number again.
		if b.h.epochs.superseded(r.Epoch, o.OrderNum) {
			continue
		}

		if mine, ok := b.h.at(o.OrderNum); ok {
			// The log already has this order number. An entry from the current epoch
			// (b.acknowledged) must be identical. One from an older epoch, which a takeover has
			// collected from a peer or a client, is ignored.
			if r.Epoch >= b.acknowledged && mine.OrderInfo != o {
				return b.diverge(o.OrderNum)
			}
			continue
		}
		if o.OrderNum <= b.Last() { // already compacted
			continue
		}

		// Of two entries with one order number, that of the higher epoch wins (the log selection
		// rule).
		old, isPending := b.pendingDestOrder[o.OrderNum]
		if isPending && (old.Epoch >= r.Epoch || without(r123Highest)) {
			continue
		}
		b.addPending(Ordered{o, r.Epoch})
	}
	return nil
}

// advance moves ready entries to the log once the epoch has started (the inner loop of FIG. 10).
// Unlike in the figure, nextOrderNum persists between calls; resetting it would stall the backup.
func (b *Backup) advance() error {
	if !b.started && !without(r121Executed) {
		return nil
	}
	return b.appendReady()
}

// diverge records a conflict with the group's order at entry k, and returns the error for the first
// such conflict.
func (b *Backup) diverge(k OrderNum) error {
	if b.diverged == 0 {
		b.diverged = k
	}
	return &DivergedError{b.diverged}
}

// appendReady moves pending entries to the log, until an entry or its message is missing.
func (b *Backup) appendReady() error {
	if b.diverged != 0 {
		return &DivergedError{b.diverged}
	}

	for {
		nextOrderNum := b.Last() + 1
		o, ok := b.pendingDestOrder[nextOrderNum]
		if !ok {
			return nil
		}

		// The primary has appended this entry to its own log. If it does not fit here, the logs
		// differ.
		if !b.h.canAppend(o.OrderInfo) {
			return b.diverge(nextOrderNum)
		}
		if !b.present(o.OrderInfo) {
			return nil
		}

		b.removePending(o)
		b.h.append(o)
		if o.Kind == Expire {
			delete(b.attached, o.Session)
		}
		b.resolveEarly(Session(nextOrderNum), o.Kind)
	}
}

// Discard drops an unordered message that its client no longer retains. It keeps a message that is
// ordered or announced. A message is announced if its entry has arrived, but is not in the log yet.
// The order number 0 marks an unordered message.
func (b *Backup) Discard(id MessageID) {
	s := b.h.sessions.open(id.Session)
	if s == nil {
		return
	}

	// The backup must execute an ordered or announced message, and its client cannot resend it.
	k, held := s.calls[id.SeqNum]
	if held && k == 0 && !b.IsAnnounced(b.h.messages.held[id]) {
		b.h.messages.drop(s, id)
		delete(s.calls, id.SeqNum)
	}
}

// resolveEarly handles the messages that arrived for session n before log entry n, which may open
// that session. If it does, they are assigned to the session. Otherwise they are discarded, except
// for the entry's own message if the entry is the result of a side effect.
func (b *Backup) resolveEarly(n Session, ordered Kind) {
	early, ok := b.early[n]
	if !ok {
		return
	}
	delete(b.early, n)

	s := b.h.sessions.open(n)
	for _, q := range early {
		switch {
		case q == 0 && ordered == Command: // the entry's own message
		case s == nil: // the entry has opened no session
			b.h.messages.drop(nil, MessageID{n, q})
		case q != 0: // a request, which now waits to be ordered
			s.calls[q] = 0
			s.waiting.add(1, b.h.messages.held[MessageID{n, q}].Size)
		}
	}
}

// dropEarly discards the requests buffered for unopened sessions that no longer have a pending Open
// entry. It keeps the messages that open sessions, because the primary may still order them. Those
// have the sequence number 0.
func (b *Backup) dropEarly() {
	for n, early := range b.early {
		if o, ok := b.pendingDestOrder[OrderNum(n)]; ok && o.Kind == Open {
			continue
		}
		b.early[n] = slices.DeleteFunc(early, func(q SeqNum) bool {
			if q != 0 {
				b.h.messages.drop(nil, MessageID{n, q})
			}
			return q != 0
		})
		if len(b.early[n]) == 0 {
			delete(b.early, n)
		}
	}
}

// present reports whether o needs no message or its message is held with the right digest.
func (b *Backup) present(o OrderInfo) bool {
	if !o.Kind.HasMessage() {
		return true
	}

	// The client's copy of a request lacks the outcome, so the backup would run the handler itself.
	m, ok := b.h.messages.held[o.Message()]
	if o.HasOutcome && without(r21Digest) {
		return ok
	}
	return ok && m.Digest == o.Digest
}

// Missing returns up to limit messages that are ordered but not yet received (¶47), lowest order
// number first. It stops at the first gap in the order.
func (b *Backup) Missing(limit int) []MessageID {
	var ids []MessageID
	for k := b.Last() + 1; len(ids) < limit; k++ {
		o, ok := b.pendingDestOrder[k]
		if !ok {
			break
		}
		if !b.present(o.OrderInfo) {
			ids = append(ids, o.Message())
		}
	}
	return ids
}

// hasMissing reports whether Missing would return any message.
func (b *Backup) hasMissing() bool {
	if len(b.pendingDestOrder) == 0 {
		return false
	}
	for k := b.Last() + 1; ; k++ {
		if o, ok := b.pendingDestOrder[k]; !ok || !b.present(o.OrderInfo) {
			return ok
		}
	}
}

// Next returns the next entry to execute and its message, if any. It returns false if none is
// ready.
func (b *Backup) Next() (Ordered, Message, bool) {
	// Wait for the new epoch's start, which might discard the entry (the takeover prepare rule).
	if !b.started && !without(r121Executed) {
		return Ordered{}, Message{}, false
	}
	return b.NextHeld()
}

// NextHeld is like Next, but does not wait for the start of the epoch. It returns only entries that
// were ready to execute in an earlier epoch. If the new epoch replaces one of those, the backup has
// diverged whether or not it executed the entry.
func (b *Backup) NextHeld() (Ordered, Message, bool) {
	o, ok := b.h.at(b.executed + 1)
	if !ok || b.diverged != 0 {
		return Ordered{}, Message{}, false
	}
	b.executed++
	if !o.Kind.HasMessage() {
		return o, Message{}, true
	}
	return o, b.h.messages.held[o.Message()], true
}

// Dispatched returns the last entry that Next has returned, or that a restored state includes.
func (b *Backup) Dispatched() OrderNum { return b.executed }

// Compact discards the entries up to k, which the application has executed. It keeps entries that
// are not stable or that Next has not returned.
func (b *Backup) Compact(k OrderNum) { b.h.compact(min(k, b.stable, b.executed)) }

// LearnStable records the stable point reported by the primary of the given epoch. The report
// counts only in the current epoch, and once its start is known: before that, the local log may
// hold entries that the epoch discards.
func (b *Backup) LearnStable(epoch Epoch, stable OrderNum) Changes {
	stable = min(stable, b.Last())
	if epoch != b.acknowledged || !b.started || stable <= b.stable {
		return Changes{}
	}
	b.stable = stable
	b.stableIn = epoch
	return Changes{Stable: true}
}

// Acknowledgement returns the epoch and the order number up to which the backup holds all entries
// and messages, limited by SetDurable. It returns false if the backup has diverged, or if the
// epoch's start is unknown or not yet durable.
func (b *Backup) Acknowledgement() (Epoch, OrderNum, bool) {
	if without(r3WithMessage) {
		return b.acknowledged, b.Last() + OrderNum(len(b.pendingDestOrder)), b.started
	}
	if without(r121Acknowledged) {
		return b.acknowledged, b.Last(), true
	}

	// The primary takes an acknowledgement as proof that the backup has the same entries. A
	// diverged log has others. So may a log without the epoch's start, also after a restart.
	known := b.started && b.diverged == 0 && b.h.durable.hasStart(b.acknowledged)
	return b.acknowledged, b.h.durable.order(b.Last()), known
}

// SetDurable records that the log up to k and the starts of epochs up to e are on disk. After the
// first call only durable state is acknowledged, also if the backup becomes the primary.
func (b *Backup) SetDurable(e Epoch, k OrderNum) { b.h.durable.learn(e, k) }

// Prepare acknowledges epoch e for a newly elected primary. The backup then rejects older epochs,
// and neither executes nor acknowledges entries until Start. Prepare returns the known entries
// above the stable point, in order and without messages. It fails with a [FencedError] if e is
// outdated, or a [DivergedError].
func (b *Backup) Prepare(e Epoch) ([]Ordered, error) {
	if e < b.acknowledged {
		return nil, &FencedError{Epoch: e, Acknowledged: b.acknowledged}
	}
	if e > b.acknowledged {
		b.acknowledged = e
		b.started = false
	}

	if b.diverged != 0 {
		return nil, &DivergedError{b.diverged}
	}

	known := slices.Clone(b.h.Above(b.stable))
	for _, k := range sorted(maps.Keys(b.pendingDestOrder)) {
		known = append(known, b.pendingDestOrder[k])
	}
	return known, nil
}

// Start records the first order number of epoch e and of earlier epochs, and drops superseded
// pending entries. If the log contains a superseded entry, it returns a [DivergedError] and the
// replica must rejoin. Other errors, such as [UnstableError], change nothing.
func (b *Backup) Start(e Epoch, first OrderNum, earlier []Start) (Changes, error) {
	if e < b.acknowledged {
		return Changes{}, &FencedError{Epoch: e, Acknowledged: b.acknowledged}
	}

	// Validate the starts on a copy of the table, so that a refusal changes nothing.
	table, err := b.h.epochs.with(append(slices.Clone(earlier), Start{e, first})...)
	if err != nil {
		return Changes{}, err
	}
	if newest := table.newest(); newest > e {
		return Changes{}, fmt.Errorf("orderstate: start of epoch %d lists the later epoch %d", e, newest)
	}
	if e == b.acknowledged && b.started { // a repeated start
		return Changes{}, nil
	}
	if err := b.checkStable(table); err != nil {
		return Changes{}, err
	}

	// Fence the older epochs even if this log turns out to have diverged.
	b.acknowledged = e
	b.started = false
	if err := b.adopt(table); err != nil {
		return Changes{}, err
	}
	b.h.prune(b.pendingDestOrder)

	// The new primary treats every session as detached, until this backup attaches it again.
	b.started = true
	b.validIn = e
	b.base = first - 1
	clear(b.attached)

	last := b.Last()
	err = b.advance()
	return b.changesSince(last), err
}

// learn records the first order numbers of epochs, and checks for entries that the epochs discard.
func (b *Backup) learn(starts ...Start) error {
	if !slices.ContainsFunc(starts, b.h.epochs.isNew) {
		return nil
	}
	table, err := b.h.epochs.with(starts...)
	if err != nil {
		return err
	}
	if err := b.checkStable(table); err != nil {
		return err
	}
	return b.adopt(table)
}

// checkStable rejects an epoch that starts at or below the stable point. Every in-sync replica
// holds the stable entries, so the primary of such an epoch was not in-sync.
func (b *Backup) checkStable(table epochTable) error {
	if b.stable == 0 || !table.superseded(b.stableIn, b.stable) ||
		without(i5BackupRefuses) {
		return nil
	}
	return &UnstableError{b.stable, b.stableIn}
}

// adopt installs a new table of the order numbers at which epochs start. An epoch supersedes the
// entries of older epochs from its start on: if epoch 7 starts at 100, entry 100 of epoch 5 is
// void. adopt drops such entries if they still wait to be appended. If one is already in the log or
// in the state, it returns a DivergedError, and the replica must join again.
func (b *Backup) adopt(table epochTable) error {
	b.h.epochs = table
	for k, o := range b.pendingDestOrder {
		if table.superseded(o.Epoch, k) && !without(r9Superseded) {
			b.removePending(o)
		}
	}
	b.dropEarly() // frees the requests of sessions whose Open entry was just dropped

	// The entries up to compacted remain only in the state. They can be superseded too, if they
	// came from a donor's snapshot before they were stable. They were valid in epoch validIn (0 if
	// unknown), so only a later epoch that starts among them replaces any.
	for _, s := range table.starts {
		isLater := b.validIn != 0 && s.Epoch > b.validIn
		if isLater && s.First <= b.h.compacted {
			return b.diverge(s.First)
		}
	}

	// The application may have executed any entry in the log, and cannot undo it.
	for _, o := range b.h.Above(b.h.compacted) {
		if table.superseded(o.Epoch, o.OrderNum) {
			return b.diverge(o.OrderNum)
		}
	}
	return nil
}

// Clone returns an independent copy. The copy rebuilds the index pendingByID on demand.
func (b *Backup) Clone() *Backup {
	c := *b
	c.h = b.h.clone()
	c.pendingDestOrder = maps.Clone(b.pendingDestOrder)
	c.pendingByID = nil
	c.early = make(map[Session][]SeqNum, len(b.early))
	for n, early := range b.early {
		c.early[n] = slices.Clone(early)
	}
	c.attached = maps.Clone(b.attached)
	return &c
}

// AdoptCheckpoint lets a passive backup skip the entries up to k by using another replica's
// checkpoint (FIG. 2). The argument in is the checkpoint's epoch. No handler may be running or
// waiting for a skipped entry. AdoptCheckpoint returns false and changes nothing if entry k is
// uncommitted, already executed, or was discarded by a later epoch.
func (b *Backup) AdoptCheckpoint(k OrderNum, in Epoch) bool {
	if k <= b.executed {
		return false
	}

	// If the primary crashed, its successor could assign the unstable order numbers again. This
	// backup would have discarded the requests that it needs to rebuild the state without them.
	stable := b.stable
	if without(r15Stable) {
		stable = b.Last()
	}
	if k > stable {
		return false
	}

	// The donor has executed entries that a later epoch replaced. After a takeover by this backup,
	// clients would see those writes in place of the acknowledged ones.
	if b.h.epochs.superseded(in, k) && !without(r15Superseded) {
		return false
	}

	b.executed = k
	b.h.compact(k)
	return true
}
