package modelcheck

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// fate is where a process is in its life.
type status uint8

const (
	up       status = iota
	absent          // yet to join
	gone            // crashed, evicted, or told that its session is lost
	isolated        // evicted, and cut off from all: it doesn't know it
)

// record is etcd's, and what the outside knows: how often each fault may still happen, who is cut
// off.
type record struct {
	id           uint32
	epoch        epoch
	primary      int8
	inSync       uint8 // a bit per replica
	left         Faults
	partitions   uint16   // a bit per source and replica: they can't hear each other
	expiredBelow epoch    // what is from below has no authority any more (R10)
	accepted     orderNum // the highest of what sources have accepted, in scopes with reads
	restored     bool     // the store has gone back: what was stable may be lost, if it is told
	skipped      uint8    // sources that a takeover has given up while they lived: what they alone knew may be lost
	now          uint8    // in scopes with Time
	elected      uint8    // when the present primary was
	first        orderNum // where its epoch starts, if that was handed over (R14); 0: it was elected
	offer        offer
	effects      []effect // in scopes with Outside
	observed     []turn   // outcomes that callers have seen something of
	awaited      uint8    // who was in-sync when the present primary was elected, if that one may lack something
	raised       epoch    // which a handover has begun at Stable; 0: none
}

func (g *record) appendTo(b []byte) []byte {
	f := g.left
	if g.restored {
		b = append(b, 'r')
	}
	b = append(b, byte(g.epoch), byte(g.primary), g.inSync, byte(g.partitions), byte(g.partitions>>8), g.skipped,
		byte(g.expiredBelow), byte(g.accepted), g.now, g.elected, g.awaited, byte(g.first),
		byte(g.offer.epoch), byte(g.offer.to), byte(g.offer.first), byte(g.raised))
	for _, n := range [...]int{f.Crashes, f.ClientCrashes, f.Losses, f.Resets, f.Partitions, f.Depositions, f.Evictions, f.Skips,
		f.Restores, f.Aborts, f.Barriers, f.Handovers, f.Restarts, f.LostDisks, f.Pulls, f.Timeouts} {
		b = append(b, byte(n))
	}
	b = appendInts(b, len(g.effects), len(g.observed))
	for _, d := range g.effects {
		b = d.turn.appendTo(append(b, byte(d.k)))
	}
	for _, t := range g.observed {
		b = t.appendTo(b)
	}
	return b
}

// turn is what agreement is about (I1).
type turn struct {
	session session
	seqNum  seqNum
	kind    orderstate.Kind
	time    int64
	first   epoch
	result  uint64 // outside
}

func (t turn) appendTo(b []byte) []byte {
	return appendInts(b, uint64(t.session), uint64(t.seqNum), uint64(t.kind), uint64(t.time), uint64(t.first), t.result)
}

func newTurn(o orderstate.Ordered) turn {
	t := turn{session: o.Session, seqNum: o.SeqNum, kind: o.Kind, time: o.Time, first: o.First}
	if o.Kind == orderstate.EffectResult || o.Kind == orderstate.Request {
		t.result = o.Digest
	}
	return t
}

// owed is a reply that mustn't leave yet (R11).
type pendingReply struct {
	source   int8
	seqNum   seqNum
	orderNum orderNum
	held     orderNum
}

// replica is a process of the group, in one role.
type replica struct {
	id            uint32
	status        status
	backup        *orderstate.Backup
	takeover      *orderstate.Takeover
	primary       *orderstate.Primary
	executed      []turn // from orderNum 1
	replies       []pendingReply
	serving       bool  // the gate (R12.4)
	primaryID     int8  // who leads the epoch that it follows
	acked         acked // what it has said last
	joining       orderNum
	sent          [maxSources]orderNum // to a source, in mutants only
	epochAcks     uint8                // sources that have answered it, at Stable
	ended         uint8                // sources whose end it has seen, and has pushed for (R4)
	answered      [maxSources]epoch    // by a source on its present stream, in scopes with attaching
	joinedAt      orderNum             // the turn of the snapshot that it joined with
	ticked        [maxSources]tick     // in scopes with Time
	handover      handover             // over, as the primary
	recovering    bool                 // of what it was before it was started again; nobody counts it yet
	logIncomplete bool                 // what others may have on their disks (D6); until it knows a later epoch's start
	disk          disk
	pulled        checkpoint // of another replica, which doesn't count yet
	effectResult  uint64     // what the present turn has brought from outside, which is to be ordered
	caller        int8       // which of the calling group's primaries: the latest that has spoken here (N3)
}

type acked struct {
	epoch epoch
	k     orderNum
}

func (r *replica) appendTo(b []byte) []byte {
	b = r.disk.written.appendTo(r.disk.durable.appendTo(append(b, byte(r.status))))
	if r.status != up && r.status != isolated {
		return b
	}
	switch {
	case r.primary != nil:
		b = r.primary.AppendTo(b)
	case r.takeover != nil:
		b = r.takeover.AppendTo(b)
	default:
		b = r.backup.AppendTo(b)
	}
	b = appendInts(b, uint64(len(r.executed)), uint64(len(r.replies)), uint64(r.primaryID), uint64(r.acked.epoch),
		uint64(r.acked.k), uint64(r.joining), uint64(r.ended), uint64(r.epochAcks), uint64(r.joinedAt), uint64(r.handover.to),
		uint64(r.handover.stage), r.effectResult, uint64(r.caller))
	for _, t := range r.executed {
		b = t.appendTo(b)
	}
	for _, t := range r.ticked {
		b = append(b, t.number, t.at)
	}
	for _, o := range r.replies {
		b = appendInts(b, uint64(o.source), uint64(o.seqNum), uint64(o.orderNum), uint64(o.held))
	}
	b = r.pulled.appendTo(b)
	return appendBools(appendInts(appendInts(b, r.sent[:]...), r.answered[:]...), r.serving, r.recovering, r.logIncomplete)
}

func (r *replica) clone() *replica {
	c := *r
	switch {
	case r.primary != nil:
		c.primary = r.primary.Clone()
	case r.takeover != nil:
		c.takeover = r.takeover.Clone()
	case r.backup != nil:
		c.backup = r.backup.Clone()
	}
	c.executed, c.replies = slices.Clone(r.executed), slices.Clone(r.replies)
	return &c
}

func (r *replica) history() *orderstate.History {
	if r.primary != nil {
		return r.primary.History()
	}
	return r.asBackup().History()
}

// follower is what a backup has in common with a takeover, which may be deposed, and then follows.
type backupRole interface {
	History() *orderstate.History
	Epoch() epoch
	AddMessage(message) (bool, orderstate.Changes)
	Receive(run) (orderstate.Changes, error)
	Start(epoch, orderNum, []orderstate.Start) (orderstate.Changes, error)
	Prepare(epoch) ([]orderstate.Ordered, error)
	Missing(limit int) []orderstate.MessageID
	Next() (orderstate.Ordered, message, bool)
	Compact(orderNum)
	LearnStable(epoch, orderNum) orderstate.Changes
	Acknowledgement() (epoch, orderNum, bool)
	Attach(session) bool
	ConfirmDetach(n session, number uint64, upTo orderNum)
}

// follows is the replica in so far as it follows; nil if it leads.
func (r *replica) asBackup() backupRole {
	switch {
	case r.takeover != nil:
		return r.takeover
	case r.backup != nil:
		return r.backup
	}
	return nil
}

// call is one of a source's calls.
type call struct {
	message message
	done    bool
	// where it was accepted.
	epoch    epoch
	orderNum orderNum
	// the RPC: on its way to a replica, or back, or arrived and waiting (R1).
	to      int8
	flight  *packet
	waiting orderstate.Reply
	effect  turn // the newest outcome that this one depends on
	lost    bool // an epoch has begun without it, which may be
}

// source is an unreplicated client.
type source struct {
	id           uint32
	status       status
	lossReported bool // that a reply which it has accepted is lost
	state        *orderstate.Source
	primaryID    int8
	ready        bool // it knows where its epoch starts

	reflected [maxReplicas]uint64
	calls     []call
	read      read
	reads     int // issued
	chat      chat
}

func (s *source) appendTo(b []byte) []byte {
	if b = append(b, byte(s.status)); s.status != up {
		return appendBools(b, s.lossReported)
	}
	b = s.state.AppendTo(b)
	b = appendInts(b, uint64(s.primaryID), uint64(s.reads), uint64(len(s.calls)))
	b = s.chat.appendTo(s.read.appendTo(b))
	b = appendInts(b, s.reflected[:]...)
	b = appendBools(b, s.ready)
	for _, c := range s.calls {
		b = appendInts(b, uint64(c.message.Digest), uint64(c.epoch), uint64(c.orderNum), uint64(c.to),
			uint64(c.waiting.Epoch), uint64(c.waiting.OrderNum), c.waiting.Number)
		b = appendBools(b, c.done, c.lost, c.flight != nil)
		if c.flight != nil {
			b = appendInts(b, c.flight.id)
		}
		if c.waiting.Epoch != 0 || c.effect.result != 0 {
			b = c.effect.appendTo(b)
		}
	}
	return b
}

func (s *source) clone() *source {
	c := *s
	c.state = s.state.Clone()
	c.calls, c.chat = slices.Clone(s.calls), s.chat.clone()
	return &c
}

// answered is the source's low-water mark.
func (s *source) answered() seqNum {
	for i, c := range s.calls {
		if !c.done {
			return seqNum(i)
		}
	}
	return seqNum(len(s.calls))
}

// messages is what a source still holds: all that it has sent.
func (s *source) messages() []message {
	list := make([]message, 0, len(s.calls))
	for _, c := range s.calls {
		if c.message.Session != 0 && (!c.done || !without(s7Stays)) {
			list = append(list, c.message)
		}
	}
	return list
}

// isNext says whether no input before a call's is still on its way: they travel on one stream.
func (s *source) isNext(i int) bool {
	return !slices.ContainsFunc(s.calls[:i], func(c call) bool { return c.flight != nil && c.flight.kind == request })
}
