package orderstate

import (
	"fmt"
	"maps"
	"slices"
)

// Primary is the protocol state of the primary of one epoch (FIG. 7, 8 and 9).
//
// It maintains the invariants of [History], and:
//
//	P1  The stable point advances only over entries that every required backup has acknowledged
//	    in this epoch and that are durable locally, if durability is enabled.
//	P2  Entries above the stable point are never compacted.
//	P3  All entries from First on were first ordered in this epoch.
type Primary struct {
	h       *History
	epoch   Epoch
	first   OrderNum
	members map[Replica]acknowledgement // the required set: backups that must acknowledge entries
	number  uint64                      // version of the required set
	stable  OrderNum
	pushed  OrderNum // the last entry sent directly to the backups; see Null
	max     int      // how many entries may be unsent before Changes.Push is set
	// reflected is the last order entry that each client has sent back to the replicas (FIG. 9).
	reflected map[Session]OrderNum
	// held is the highest Source.HeldUpTo that each session has reported in this epoch.
	held map[Session]OrderNum
	// declared holds each session's highest AnsweredUpTo from requests that were not ordered.
	declared map[Session]SeqNum
	attached attachments
	// effects lists the unstable entries whose messages no client could resend. A reply waits until
	// those that precede it are stable; see holdsReplies.
	effects []OrderNum
	quota   uint8     // see SetQuota
	round   ReadRound // the newest one

	isLevelStable bool // see SetLevelStable
}

// acknowledgement is a backup's progress in this epoch. started is set once it has acknowledged the
// epoch's start. joined is set for a new or exempted backup, which ReadyToServe does not wait for.
type acknowledgement struct {
	upTo            OrderNum
	round           ReadRound
	started, joined bool
}

// Verdict is the primary's classification of a message.
type Verdict uint8

const (
	// Fresh means that the message is new and must be executed.
	Fresh Verdict = iota
	// Duplicate means that the message is already ordered. Use the reply from the reply log.
	Duplicate
	// Answered means that the client has already completed or abandoned the call.
	Answered
	// Unknown means that the message's session was never opened or has expired.
	Unknown
)

func (v Verdict) String() string { return [...]string{"fresh", "duplicate", "answered", "unknown"}[v] }

// NewPrimary starts an epoch and takes ownership of h. members are the other in-sync replicas, and
// stable is the last known stable point, capped at h.Last. Changes.Push is set when more than
// pendingSourceOrderMax entries were not sent to the backups (FIG. 7); 0 sets it for every entry.
func NewPrimary(
	h *History, epoch Epoch, stable OrderNum, members []Replica, pendingSourceOrderMax int,
) (*Primary, error) {
	first := h.Last() + 1
	if newest := h.epochs.newest(); newest > epoch {
		return nil, &FencedError{Epoch: epoch, Acknowledged: newest}
	}
	if err := h.epochs.learn(Start{epoch, first}); err != nil {
		return nil, err
	}
	h.prune(nil)

	p := &Primary{
		h: h, epoch: epoch, first: first, stable: min(stable, h.Last()), max: pendingSourceOrderMax,
		members: map[Replica]acknowledgement{}, number: 1, reflected: map[Session]OrderNum{},
		held: map[Session]OrderNum{}, declared: map[Session]SeqNum{},
		attached: attachments{},
	}
	if without(r123Pending) {
		p.stable = h.Last()
	}

	p.pushed = max(p.stable, h.compacted)
	for _, m := range members {
		p.members[m] = acknowledgement{}
		if without(r11Epoch) {
			for _, n := range h.Sessions() {
				p.attached.add(m, n)
			}
		}
	}

	p.effects = p.unstableEffects()
	p.advanceStable()
	return p, nil
}

// unstableEffects returns the entries above the stable point that hold back replies, because no
// client could resend their messages after a failover.
func (p *Primary) unstableEffects() (effects []OrderNum) {
	for _, o := range p.PendingSourceOrder() {
		if p.holdsReplies(o.OrderInfo) {
			effects = append(effects, o.OrderNum)
		}
	}
	return effects
}

// History returns the primary's log. The caller must not modify it.
func (p *Primary) History() *History { return p.h }

// Last returns the last assigned order number.
func (p *Primary) Last() OrderNum { return p.h.Last() }

// Epoch returns the primary's epoch.
func (p *Primary) Epoch() Epoch { return p.epoch }

// First returns the epoch's first order number.
func (p *Primary) First() OrderNum { return p.first }

// Stable returns the order number up to which all required backups hold entries and messages.
// Until they acknowledge the epoch, it may be below the history's CompactedTo.
func (p *Primary) Stable() OrderNum { return p.stable }

// Classify returns the verdict that Order would return, without ordering the message. It also
// records that the client has finished all its calls up to answeredUpTo.
func (p *Primary) Classify(id MessageID, answeredUpTo SeqNum) Verdict {
	v := p.classify(id, answeredUpTo)
	if v != Unknown && answeredUpTo > max(p.h.sessions.known[id.Session].answered, p.declared[id.Session]) {
		p.declared[id.Session] = answeredUpTo
	}
	return v
}

// classify is Classify without recording the low-water mark. That mark is the sequence number up to
// which the client has finished its calls. Their records may be gone, so a late copy must not count
// as Fresh.
func (p *Primary) classify(id MessageID, answeredUpTo SeqNum) Verdict {
	s := p.h.sessions.open(id.Session)
	switch {
	case s == nil:
		return Unknown
	case id.SeqNum <= max(s.answered, answeredUpTo), len(p.declared) > 0 && id.SeqNum <= p.declared[id.Session]:
		// The low-water mark can come from the log, from this request, or from one that was not
		// ordered.
		return Answered
	case s.calls[id.SeqNum] != 0:
		return Duplicate
	}
	return Fresh
}

// Order assigns the next order number to m (FIG. 7), and the caller then executes it. now is in
// Unix microseconds. Changes.Push is set if too many entries are unsent or if the session is
// detached at a required backup. If m is not Fresh, Order only records its low-water mark.
func (p *Primary) Order(m Message, now int64) (o OrderInfo, v Verdict, changes Changes) {
	return p.OrderWithTimeout(m, now, 0)
}

// OrderWithTimeout is like [Primary.Order], and sets the entry's TimeoutMs.
func (p *Primary) OrderWithTimeout(m Message, now int64, timeoutMs uint32) (o OrderInfo, v Verdict, changes Changes) {
	return p.orderRequest(m, OrderInfo{TimeoutMs: timeoutMs}, now)
}

// orderRequest is like Order. o has the optional fields of the entry.
func (p *Primary) orderRequest(m Message, o OrderInfo, now int64) (_ OrderInfo, v Verdict, changes Changes) {
	v = p.classify(m.MessageID, m.AnsweredUpTo)
	if v != Fresh {
		return OrderInfo{}, p.Classify(m.MessageID, m.AnsweredUpTo), Changes{}
	}
	p.h.messages.add(p.h.sessions.known[m.Session], m) // replaces any unordered copy of m

	o.Kind = Request
	o.Session = m.Session
	o.SeqNum = m.SeqNum
	o.Digest = m.Digest
	o, changes = p.appendEntry(o, now)
	return o, Fresh, changes
}

// SetQuota sets the Quota of the entries that are ordered from now on.
func (p *Primary) SetQuota(quota uint8) { p.quota = quota }

// Open orders the opening of a session. If n already has an open session, the verdict is Duplicate
// and o has only its OrderNum, Session and Kind set. n is the client's random identifier, which
// makes a retry recognizable. The opening's message has the sequence number 0.
func (p *Primary) Open(n Nonce, digest uint64, body any, now int64) (o OrderInfo, v Verdict, changes Changes) {
	if known, ok := p.h.sessions.byNonce[n]; ok {
		return OrderInfo{OrderNum: OrderNum(known), Session: known, Kind: Open}, Duplicate, Changes{}
	}
	number := Session(p.Last() + 1)
	id := MessageID{number, 0}
	p.h.messages.add(nil, Message{MessageID: id, Digest: digest, Nonce: n, Body: body})
	o, changes = p.appendEntry(OrderInfo{Session: number, Kind: Open, Digest: digest}, now)
	if without(r11Session) {
		for r := range p.members {
			p.attached.add(r, number)
		}
	}
	return o, Fresh, changes
}

// Expire orders the end of session n. The verdict is Unknown if it is not open.
func (p *Primary) Expire(n Session, now int64) (o OrderInfo, v Verdict, changes Changes) {
	if p.h.sessions.open(n) == nil {
		return OrderInfo{}, Unknown, Changes{}
	}
	o, changes = p.appendEntry(OrderInfo{Session: n, Kind: Expire}, now)
	delete(p.reflected, n)
	delete(p.held, n)
	delete(p.declared, n)
	for r := range p.attached {
		p.attached.remove(r, n)
	}
	return o, Fresh, changes
}

// OrderAbort appends an entry that aborts a streaming call of session n. call is the sequence
// number of the stream's opening message. OrderAbort does not check that the call exists, and
// repeating it is harmless. The verdict is Unknown if n is not open.
func (p *Primary) OrderAbort(n Session, call SeqNum, why Cause, now int64) (o OrderInfo, v Verdict, changes Changes) {
	if p.h.sessions.open(n) == nil || call == 0 {
		return OrderInfo{}, Unknown, Changes{}
	}
	o, changes = p.appendEntry(OrderInfo{SeqNum: call, Session: n, Kind: Abort, Digest: uint64(why)}, now)
	return o, Fresh, changes
}

// OrderResume appends a Resume entry for the streaming call that the given message has opened. It
// returns a zero entry if the session is not open. The caller must send it to the backups directly.
func (p *Primary) OrderResume(call MessageID, now int64) (o OrderInfo) {
	if p.h.sessions.open(call.Session) != nil && call.SeqNum != 0 {
		o, _ = p.appendEntry(OrderInfo{SeqNum: call.SeqNum, Session: call.Session, Kind: Resume}, now)
	}
	return o
}

// OrderBarrier appends a no-op entry at which a checkpoint may be taken. The caller must send it to
// the backups directly, because it has no client to forward it.
func (p *Primary) OrderBarrier(now int64) (o OrderInfo, v Verdict, changes Changes) {
	o, changes = p.appendEntry(OrderInfo{Kind: Barrier}, now)
	return o, Fresh, changes
}

// appendEntry implements FIG. 7: it increments orderNum, appends the orderInfo to
// pendingSourceOrder, and requests a push to the backups if too many entries are unsent.
func (p *Primary) appendEntry(o OrderInfo, now int64) (OrderInfo, Changes) {
	o.OrderNum = p.Last() + 1
	o.First = p.epoch
	o.Quota = p.quota
	o.Time = max(now, p.h.lastTime)
	p.h.append(Ordered{o, p.epoch})
	if p.holdsReplies(o) {
		p.effects = append(p.effects, o.OrderNum)
	}

	// Without backups, no acknowledgement will advance the stable point.
	if len(p.members) == 0 {
		p.advanceStable()
	}

	// An idle or failed client reflects nothing, and would leave the backups behind indefinitely
	// (the null message rule).
	tooManyUnsent := o.OrderNum-p.pushedUpTo() > OrderNum(max(p.max, 0))
	if tooManyUnsent && !without(r4) {
		return o, Changes{Push: true}
	}

	// The reply to a detached session waits for the backups, so its client cannot reflect the
	// entry.
	return o, Changes{Push: !p.Attached(o.Session)}
}

// pushedUpTo returns the last entry that is stable or was sent directly to the backups.
func (p *Primary) pushedUpTo() OrderNum { return max(p.pushed, p.stable) }

// PendingSourceOrder returns the entries above the stable point. The slice is read-only and valid
// until the history changes.
func (p *Primary) PendingSourceOrder() []Ordered { return p.h.Above(p.stable) }

// Multicast returns the order entries to piggyback on a reply (sourceOrderInfo in the first loop of
// FIG. 8): the uncommitted entries up to orderNum, except those that session n has reported
// holding, in heldUpTo or in another request of this epoch. The caller owns the result. into is an
// optional buffer for its entries.
func (p *Primary) Multicast(n Session, heldUpTo, orderNum OrderNum, into []OrderInfo) Run {
	return p.run(max(heldUpTo, p.held[n], p.stable), orderNum, into)
}

// Null returns the unsent entries for a null (order-only) message and marks them as sent (FIG. 7).
func (p *Primary) Null() Run {
	r := p.run(p.pushedUpTo(), p.Last(), nil)
	p.pushed = p.Last()
	return r
}

// Push returns the log entries to stream to a backup, given that sent is the last one already sent.
// On a new stream, pass the stable point or, for a joiner, the point after which it needs entries.
func (p *Primary) Push(sent OrderNum) Run { return p.run(sent, p.Last(), nil) }

// Unpushed returns the oldest unstable entry that was not yet sent directly to the backups.
func (p *Primary) Unpushed() (Ordered, bool) { return p.h.at(p.pushedUpTo() + 1) }

// run returns the available entries in (above, upTo]. The run may be empty.
func (p *Primary) run(above, upTo OrderNum, into []OrderInfo) Run {
	above = min(max(above, p.h.compacted), p.Last())
	r := Run{Envelope: Envelope{Epoch: p.epoch, EpochFirst: p.first, First: above + 1}}
	ordered := p.h.Between(above, upTo)
	if len(ordered) == 0 {
		return r
	}
	r.Count = len(ordered)
	r.Entries = slices.Grow(into[:0], len(ordered))[:len(ordered)]
	for i, o := range ordered {
		r.Entries[i] = o.OrderInfo
		if without(r7FirstEpoch) {
			r.Entries[i].First = p.epoch
		}
	}
	return r
}

// Receive processes the order information in a request of session n (the first loop of FIG. 9). The
// client holds all entries up to heldUpTo, which must refer to this epoch or be 0, and has
// reflected the runs in destOrderInfo to the backups. Invalid runs are ignored.
//
// Unlike in the figure, the primary only notes a reflection, and keeps the entries until the
// backups acknowledge them. The client may crash before the backups receive them.
func (p *Primary) Receive(n Session, heldUpTo OrderNum, destOrderInfo []Envelope) {
	if p.h.sessions.open(n) == nil {
		return
	}

	// Later replies omit what the client holds. Requests can overtake each other, so keep the
	// maximum.
	if heldUpTo > p.held[n] {
		p.held[n] = heldUpTo
	}

	for _, e := range destOrderInfo {
		// Clients are not trusted, so count only a run that this primary can have sent.
		// No decision depends on reflected. The checks only keep it within this epoch's log.
		isPlausible := e.Epoch == p.epoch && e.check() == nil && e.Last() <= p.Last()
		if isPlausible && e.Last() > p.reflected[n] {
			p.reflected[n] = e.Last()
			if without(r3OneReflection) { // mutation test: one client's reflection commits the entry (FIG. 9)
				p.stable = max(p.stable, e.Last())
			}
		}
	}
}

// Acknowledge records that backup r holds all entries and messages up to k. It ignores other epochs
// and replicas outside the required set. It fails if k is beyond the log, which means that r has
// diverged.
func (p *Primary) Acknowledge(r Replica, epoch Epoch, k OrderNum) (Changes, error) {
	before, member := p.members[r]
	if !member {
		return Changes{}, nil
	}

	// In another epoch, k may number a different entry. Ours would become stable although r lacks
	// it, clients would drop their copies, and a crash of this primary would lose it.
	if epoch != p.epoch && !without(r3InEpoch) {
		return Changes{}, nil
	}

	if k > p.Last() {
		return Changes{}, fmt.Errorf("orderstate: %s acknowledged entry %d, but the log ends at %d", r, k, p.Last())
	}

	// Ignore a repetition. started is false until r's first acknowledgement in this epoch. That one
	// counts even if k is 0, because it confirms that r knows where the epoch starts.
	if before.started && k <= before.upTo {
		return Changes{}, nil
	}
	p.members[r] = acknowledgement{upTo: k, round: before.round, started: true, joined: before.joined}

	// A new primary is ready to serve once its backups have all entries before its own first one.
	// This acknowledgement can change that only if r had not confirmed them yet.
	wasBehind := !before.started || before.upTo < p.first-1

	// Replies to the sessions that are detached at r wait for r itself, and not for the stable
	// point, so the caller must check them again.
	changes := Changes{Replies: p.hasDetached(r), Ready: wasBehind && p.ReadyToServe()}
	if before.started && before.upTo > p.stable {
		return changes, nil // another replica is holding back the stable point
	}
	changes.Stable = p.advanceStable()
	return changes, nil
}

// advanceStable moves the stable point to the last entry that all required backups and the local
// disk hold (the retention rule). It reports whether the point moved.
func (p *Primary) advanceStable() bool {
	// Clients drop their copies of stable entries, and any one backup can be elected. A majority is
	// therefore not enough: if it crashed, the remaining backup would take over without the
	// entries.
	stable := p.h.durable.order(p.Last())
	for _, a := range p.members {
		if !without(r3EveryBackup) {
			stable = min(stable, a.upTo)
		}
	}
	if stable <= p.stable {
		return false
	}

	p.stable = stable
	for len(p.effects) > 0 && p.effects[0] <= stable {
		p.effects = p.effects[1:]
	}
	return true
}

// SetDurable is like [Backup.SetDurable]. Only locally durable entries can become stable.
func (p *Primary) SetDurable(e Epoch, k OrderNum) Changes {
	wasReady := p.ReadyToServe()
	p.h.durable.learn(e, k)
	return Changes{Stable: p.advanceStable(), Ready: wasReady != p.ReadyToServe(), Replies: true}
}

// Durable returns the last entry that is on the primary's own disk, or Last without a disk.
func (p *Primary) Durable() OrderNum { return p.h.durable.order(p.Last()) }

// Require adds the joining replica r to the backups that must acknowledge entries. r may become
// in-sync once it has acknowledged all entries so far and those in its snapshot are committed. If
// it were elected earlier, it could not send its peers the uncommitted entries in that snapshot.
func (p *Primary) Require(r Replica) Changes {
	if _, ok := p.members[r]; ok {
		return Changes{}
	}
	p.members[r] = acknowledgement{joined: true}
	p.number++
	return Changes{Required: true}
}

// Exempt lets the primary become ready to serve without backup r. Committing an entry still needs
// r's acknowledgement. Until r has acknowledged the epoch's start, the caller must not send replies
// for uncommitted entries. r is marked like a joiner, for which ReadyToServe does not wait either.
func (p *Primary) Exempt(r Replica) Changes {
	a, ok := p.members[r]
	if !ok {
		return Changes{}
	}
	wasReady := p.ReadyToServe()
	a.joined = true
	p.members[r] = a
	return Changes{Ready: wasReady != p.ReadyToServe()}
}

// Remove stops requiring acknowledgements from r. First remove r from the in-sync set in etcd. That
// may release replies to the clients that are detached at r, which have waited for it.
func (p *Primary) Remove(r Replica) Changes {
	if _, ok := p.members[r]; !ok {
		return Changes{}
	}
	wasReady := p.ReadyToServe()
	changes := Changes{Required: true, Replies: p.hasDetached(r)}
	delete(p.members, r)
	delete(p.attached, r)
	p.number++
	changes.Stable = p.advanceStable()
	changes.Ready = wasReady != p.ReadyToServe()
	return changes
}

// Required returns the version of the required set and its sorted members.
func (p *Primary) Required() (number uint64, members []Replica) {
	return p.number, sorted(maps.Keys(p.members))
}

// RequiredVersion returns the version of the required set, which each change increments.
func (p *Primary) RequiredVersion() uint64 { return p.number }

// Acknowledged returns the last entry that r acknowledged in this epoch, and whether r is required.
func (p *Primary) Acknowledged(r Replica) (OrderNum, bool) {
	a, ok := p.members[r]
	return a.upTo, ok
}

// ReadyToServe reports whether a new primary may begin to serve. Its own disk, if any, and all
// in-sync backups must have recorded where its epoch starts, and every entry before that. Until
// then, a second failure could lose the log that only this primary has assembled (the
// sync-before-serve rule).
func (p *Primary) ReadyToServe() bool {
	lastInherited := p.first - 1
	if !p.h.durable.hasStart(p.epoch) || p.h.durable.order(p.Last()) < lastInherited {
		return false
	}

	for _, a := range p.members {
		if without(r124) {
			return true
		}

		// started means that the backup has acknowledged this epoch. joined exempts one that has
		// joined since the takeover, or that has failed and is retained.
		hasCaughtUp := a.started && a.upTo >= lastInherited
		if !a.joined && !hasCaughtUp {
			return false
		}
	}
	return true
}

// Compact discards the stable entries up to k, which the application has executed.
func (p *Primary) Compact(k OrderNum) { p.h.compact(min(k, p.stable)) }

// Clone returns an independent copy.
func (p *Primary) Clone() *Primary {
	c := *p
	c.h = p.h.clone()
	c.members = maps.Clone(p.members)
	c.reflected = maps.Clone(p.reflected)
	c.declared = maps.Clone(p.declared)
	c.held = maps.Clone(p.held)
	c.effects = slices.Clone(p.effects)
	c.attached = make(attachments, len(p.attached))
	for r, sessions := range p.attached {
		c.attached[r] = maps.Clone(sessions)
	}
	return &c
}

// OrderCommand orders a [Command], such as the result of a side effect. Only the primary has its
// message, so the caller must send it to the backups at once. now is in Unix microseconds.
func (p *Primary) OrderCommand(digest uint64, body any, size int, now int64) (o OrderInfo, changes Changes) {
	name := Session(p.Last() + 1)
	p.h.messages.add(nil, Message{MessageID: MessageID{name, 0}, Digest: digest, Body: body, Size: size})
	return p.appendEntry(OrderInfo{Session: name, Kind: Command, Digest: digest}, now)
}
