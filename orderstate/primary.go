package orderstate

import (
	"fmt"
	"maps"
	"slices"
)

// Primary is the state of a group's primary in one epoch: FIG. 7, 8 and 9.
//
// The patent's pendingSourceOrder list is the part of the order above the stable point (R3):
// PendingSourceOrder.
//
// Invariants, besides H1-H6:
//
//	P1  stable is never beyond the order, nor moves beyond what a member of the required set has
//	    acknowledged in this epoch, nor beyond what must be durable here, and isn't (D3)
//	P2  nothing above the stable point is forgotten (R3)
//	P3  the order above first-1 was first ordered in this epoch
type Primary struct {
	h       *History
	epoch   Epoch
	first   OrderNum
	members map[Replica]acknowledgement // the required set (R13), with what each has acknowledged in this epoch
	number  uint64                      // of the required set
	stable  OrderNum
	pushed  OrderNum // null messages have carried the order up to here
	max     int      // pendingSourceOrderMax
	// reflected is up to where each session has reflected announcements (FIG. 9).
	reflected map[Session]OrderNum
	// held is up to where each session has said that it holds every announcement, in this epoch
	// (R2).
	held map[Session]OrderNum
	// declared is the low-water mark of a session as a request that wasn't ordered has declared it.
	declared map[Session]SeqNum
	// attached holds, by follower, the sessions that it hears (R11); all others are detached there.
	attached attachments
	// outcomes are the places of those above the stable point: what depends on one waits (N2).
	effects []OrderNum
}

// acknowledgement is up to where a member holds order and messages; any says that it knows where
// the epoch starts (R12.1), joined that it wasn't a peer then, or is exempt.
type acknowledgement struct {
	upTo            OrderNum
	started, joined bool
}

// Verdict is what becomes of a message at the primary.
type Verdict uint8

const (
	// Fresh: it was ordered just now; execute it.
	Fresh Verdict = iota
	// Duplicate: it was ordered before; its reply is, or will be, in the reply log.
	Duplicate
	// Answered: it is at or below its session's low-water mark, so its source has the reply, or
	// gave up.
	Answered
	// Unknown: its session was never opened, or expired (R11).
	Unknown
)

func (v Verdict) String() string { return [...]string{"fresh", "duplicate", "answered", "unknown"}[v] }

// NewPrimary starts an epoch: the members are the other in-sync replicas, who must acknowledge in
// it, and stable is where the order was known stable before (a value beyond Last counts as Last).
// pendingSourceOrderMax is FIG. 7's: how many entries may wait for a ride before a null message
// takes them; 0 asks for one with every entry. The primary owns h from now on.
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
	h.prune()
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
	p.effects = h.unstableEffects(p.stable)
	p.advanceStable()
	return p, nil
}

// History is what this primary holds, to be read.
func (p *Primary) History() *History { return p.h }

// Last is the orderNum up to which messages are ordered.
func (p *Primary) Last() OrderNum { return p.h.Last() }

// Epoch is the epoch of this primary.
func (p *Primary) Epoch() Epoch { return p.epoch }

// First is the epoch's first orderNum.
func (p *Primary) First() OrderNum { return p.first }

// Stable is up to where every member of the required set holds order and messages, in this epoch.
func (p *Primary) Stable() OrderNum { return p.stable }

// Judge says what Order would do with a message of a session. It notes the mark that the message
// declares.
func (p *Primary) Classify(id MessageID, answeredUpTo SeqNum) Verdict {
	v := p.classify(id, answeredUpTo)
	if v != Unknown && answeredUpTo > max(p.h.sessions.known[id.Session].answered, p.declared[id.Session]) {
		p.declared[id.Session] = answeredUpTo
	}
	return v
}

func (p *Primary) classify(id MessageID, answeredUpTo SeqNum) Verdict {
	s := p.h.sessions.open(id.Session)
	switch {
	case s == nil:
		return Unknown
	case id.SeqNum <= max(s.answered, answeredUpTo), len(p.declared) > 0 && id.SeqNum <= p.declared[id.Session]:
		return Answered
	case s.calls[id.SeqNum] != 0:
		return Duplicate
	}
	return Fresh
}

// Order gives a message the next orderNum: FIG. 7. A null message is due (Push) when too many
// entries wait for a ride (R4), and always for a session that is detached at a member: its replies
// wait for that. The caller executes the message itself; without members it is stable at once. now
// is in microseconds since 1970. A message that isn't Fresh isn't ordered, but the mark that it
// declares is noted.
func (p *Primary) Order(m Message, now int64) (o OrderInfo, v Verdict, changes Changes) {
	if v = p.classify(m.MessageID, m.AnsweredUpTo); v != Fresh {
		return OrderInfo{}, p.Classify(m.MessageID, m.AnsweredUpTo), Changes{}
	}
	p.h.messages.add(p.h.sessions.known[m.Session], m) // the bytes that are executed, whatever a frame brought
	o, changes = p.appendEntry(OrderInfo{SeqNum: m.SeqNum, Session: m.Session, Kind: Request, Digest: m.Digest}, now)
	return o, Fresh, changes
}

// Open orders the opening of a session (R11). A nonce opens one session only: while that is open, o
// names it, with nothing of its entry but the orderNum, and the verdict is Duplicate.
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

// Expire orders the end of a session; one that isn't open is Unknown.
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

// Break orders the end of one streaming call of a session, named by the seqNum of its opening. This
// package doesn't know which calls are streaming: only a session that isn't open is Unknown. To
// order it again does no harm.
func (p *Primary) OrderAbort(n Session, call SeqNum, why Cause, now int64) (o OrderInfo, v Verdict, changes Changes) {
	if p.h.sessions.open(n) == nil || call == 0 {
		return OrderInfo{}, Unknown, Changes{}
	}
	o, changes = p.appendEntry(OrderInfo{SeqNum: call, Session: n, Kind: Abort, Digest: uint64(why)}, now)
	return o, Fresh, changes
}

// Mark orders a place at which a snapshot may be taken. Somebody waits for it, and no member hears
// the group as it does a session: so a null message is due at once.
func (p *Primary) OrderBarrier(now int64) (o OrderInfo, v Verdict, changes Changes) {
	o, changes = p.appendEntry(OrderInfo{Kind: Barrier}, now)
	return o, Fresh, changes
}

// place is the box of FIG. 7: increment orderNum, form orderInfo, append it to pendingSourceOrder,
// and see whether the list is too long.
func (p *Primary) appendEntry(o OrderInfo, now int64) (OrderInfo, Changes) {
	o.OrderNum = p.Last() + 1
	o.First = p.epoch
	o.Time = max(now, p.h.lastTime)
	p.h.append(Ordered{o, p.epoch})
	if o.Kind == EffectResult {
		p.effects = append(p.effects, o.OrderNum)
	}
	if len(p.members) == 0 {
		p.advanceStable()
	}
	long := o.OrderNum-p.pushedUpTo() > OrderNum(max(p.max, 0))
	return o, Changes{Push: long && !without(r4) || !p.Attached(o.Session)}
}

// carried is up to where a null message has carried the order, or none needs to.
func (p *Primary) pushedUpTo() OrderNum { return max(p.pushed, p.stable) }

// PendingSourceOrder is the patent's list: ordered, not yet known to be held by every in-sync
// backup (R3). The caller must not change it, nor keep it past the next call.
func (p *Primary) PendingSourceOrder() []Ordered { return p.h.Above(p.stable) }

// Multicast is the first loop of FIG. 8: the announcement that a reply carries as its
// sourceOrderInfo, everything above what its source holds that isn't known stable, up to the
// reply's own orderNum (R2). The source holds what its request said, and what any other request has
// said that came before the reply leaves, since what it holds only grows in an epoch. The run is
// the caller's; its entries are appended to into, which may be nil.
func (p *Primary) Multicast(n Session, heldUpTo, orderNum OrderNum, into []OrderInfo) Run {
	return p.run(max(heldUpTo, p.held[n], p.stable), orderNum, into)
}

// Null is the null message's announcement (FIG. 7, R4): what none has carried yet. Calling it marks
// it as pushed.
func (p *Primary) Null() Run {
	r := p.run(p.pushedUpTo(), p.Last(), nil)
	p.pushed = p.Last()
	return r
}

// Push is what a stream to a backup must carry that has carried the order up to sent: on a new one
// everything above the stable point (R4); for a joiner, what is kept for it.
func (p *Primary) Push(sent OrderNum) Run { return p.run(sent, p.Last(), nil) }

// Unpushed is the oldest entry that no null message has carried, and that isn't stable.
func (p *Primary) Unpushed() (Ordered, bool) { return p.h.at(p.pushedUpTo() + 1) }

// run is the part of the order in (above, upTo], or what there is of it; an empty one has a Count
// of 0.
func (p *Primary) run(above, upTo OrderNum, into []OrderInfo) Run {
	above = min(max(above, p.h.compacted), p.Last())
	r := Run{Envelope: Envelope{Epoch: p.epoch, EpochFirst: p.first, First: above + 1}}
	if upTo = min(upTo, p.Last()); upTo <= above {
		return r
	}
	ordered := p.h.Above(above)[:upTo-above]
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

// Receive is the first loop of FIG. 9: a session has reflected these announcements, and holds all
// up to heldUpTo. The primary records it; the entries leave pendingSourceOrder only by R3, since
// what one source has reflected may still die with that source. What can't be is passed over. The
// message must name this epoch (R9), or say that it holds nothing.
func (p *Primary) Receive(n Session, heldUpTo OrderNum, destOrderInfo []Envelope) {
	if p.h.sessions.open(n) == nil {
		return
	}
	if heldUpTo > p.held[n] {
		p.held[n] = heldUpTo
	}
	for _, e := range destOrderInfo {
		if e.Epoch == p.epoch && e.check() == nil && e.Last() <= p.Last() && e.Last() > p.reflected[n] {
			p.reflected[n] = e.Last()
			if without(r3OneReflection) { // FIG. 9 as printed
				p.stable = max(p.stable, e.Last())
			}
		}
	}
}

// Acknowledge records that a member holds order and messages up to k in an epoch; acknowledgements
// count only in their epoch (R1b), and cumulatively. Stable or Held may change, or, while a session
// is detached at that member, what MayLeave says. It is an error to acknowledge what isn't ordered:
// that member has diverged.
func (p *Primary) Acknowledge(r Replica, epoch Epoch, k OrderNum) (Changes, error) {
	before, member := p.members[r]
	if !member || epoch != p.epoch && !without(r3InEpoch) {
		return Changes{}, nil
	}
	if k > p.Last() {
		return Changes{}, fmt.Errorf("orderstate: %s acknowledges %d, but the order ends at %d", r, k, p.Last())
	}
	if before.started && k <= before.upTo {
		return Changes{}, nil
	}
	p.members[r] = acknowledgement{k, true, before.joined}
	changes := Changes{Replies: p.hasDetached(r)}
	if before.started && before.upTo > p.stable {
		return changes, nil // the stable point waits for another
	}
	changes.Stable = p.advanceStable()
	changes.Ready = !before.started && p.ReadyToServe()
	return changes, nil
}

// stabilise is R3: the stable point is what every member has acknowledged, and what this primary
// would.
func (p *Primary) advanceStable() bool {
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

// Durable is Backup.Durable, of what this primary holds itself: only that can be stable (D3).
func (p *Primary) SetDurable(e Epoch, k OrderNum) Changes {
	wasReady := p.ReadyToServe()
	p.h.durable.learn(e, k)
	return Changes{Stable: p.advanceStable(), Ready: wasReady != p.ReadyToServe(), Replies: true}
}

// Require counts a replica in the required set and in R3 (R13, grow: first). It may be put in-sync
// when it has acknowledged all that was ordered by then, and the stable point has reached the turn
// of its snapshot: before that it couldn't tell the order between the two, if it were the one that
// is left.
func (p *Primary) Require(r Replica) Changes {
	if _, ok := p.members[r]; ok {
		return Changes{}
	}
	p.members[r] = acknowledgement{joined: true}
	p.number++
	return Changes{Required: true}
}

// Exempt stops Held from waiting for a member. The member stays in the required set, so the stable
// point still waits for it. Until it has acknowledged the epoch's start, the caller must send no
// reply above the stable point.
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

// Release takes a replica out of the required set: after etcd has it out of in-sync (R13, shrink),
// or a joiner that failed. Stable, Held and what MayLeave says may change.
func (p *Primary) Release(r Replica) Changes {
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

// Required returns the required set and its number, which grows with every change in the epoch.
func (p *Primary) Required() (number uint64, members []Replica) {
	return p.number, sorted(maps.Keys(p.members))
}

// Number is that of the required set.
func (p *Primary) RequiredVersion() uint64 { return p.number }

// Acknowledged is what a member of the required set has acknowledged in this epoch.
func (p *Primary) Acknowledged(r Replica) (OrderNum, bool) {
	a, ok := p.members[r]
	return a.upTo, ok
}

// Held says whether every in-sync peer knows where the epoch starts, and holds everything up to
// there, so that the gate may open (R12.4). Who joins later doesn't count. What must be durable is
// (D3).
func (p *Primary) ReadyToServe() bool {
	if !p.h.durable.hasStart(p.epoch) || p.h.durable.order(p.Last()) < p.first-1 {
		return false
	}
	for _, a := range p.members {
		if without(r124) {
			return true
		}
		if !a.joined && (!a.started || a.upTo < p.first-1) {
			return false
		}
	}
	return true
}

// Executed says that the application has executed the order up to k; what is executed and stable is
// forgotten.
func (p *Primary) Compact(k OrderNum) { p.h.compact(min(k, p.stable)) }

// Clone returns an independent copy.
func (p *Primary) Clone() *Primary {
	c := *p
	c.h = p.h.clone()
	c.members, c.reflected, c.declared = maps.Clone(p.members), maps.Clone(p.reflected), maps.Clone(p.declared)
	c.held, c.effects = maps.Clone(p.held), slices.Clone(p.effects)
	c.attached = make(attachments, len(p.attached))
	for r, sessions := range p.attached {
		c.attached[r] = maps.Clone(sessions)
	}
	return &c
}

// OrderEffect orders an outcome (N1): what the present turn of a primary has learnt from outside, as a
// message of that size. The backups have it from this primary alone, which sends it at once. now is
// in microseconds since 1970.
func (p *Primary) OrderEffect(digest uint64, body any, size int, now int64) (o OrderInfo, changes Changes) {
	name := Session(p.Last() + 1)
	p.h.messages.add(nil, Message{MessageID: MessageID{name, 0}, Digest: digest, Body: body, Size: size})
	return p.appendEntry(OrderInfo{Session: name, Kind: EffectResult, Digest: digest}, now)
}

// OrderTimer orders a timer of the group's own that has run out.
func (p *Primary) OrderTimer(timer SeqNum, now int64) (OrderInfo, Changes) {
	return p.appendEntry(OrderInfo{SeqNum: timer, Kind: Timer}, now)
}
