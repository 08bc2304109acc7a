package modelcheck

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// status is the lifecycle state of a process.
type status uint8

const (
	up       status = iota
	absent          // has not joined yet
	gone            // crashed, evicted, or ended by a LostError
	isolated        // evicted and partitioned, so unaware of the eviction
)

// record is the global state: the group's record in etcd, the fault budget and checker bookkeeping.
type record struct {
	id           uint32
	epoch        epoch
	primary      int8
	inSync       uint8 // a bit per replica
	left         Faults
	partitions   uint16   // see partitionBit
	expiredBelow epoch    // the leases of older epochs have expired
	accepted     orderNum // the highest entry accepted by any client, in scopes with Reads
	restored     bool     // etcd was rolled back, so stable entries may be lost
	skipped      uint8    // a bit per live client that a takeover timed out; its replies may be lost
	now          uint8    // in scopes with Time
	elected      uint8    // the time of the last election
	first        orderNum // the epoch's start after a handover; 0 after an election
	offer        offer
	effects      []effect // in scopes with Effects
	observed     []turn   // effect results that accepted replies depend on
	awaited      uint8    // the in-sync set at the last election, if the winner's log was incomplete
	raised       epoch    // the epoch from which a handover raised the level to Stable, or 0
	switched     epoch    // the epoch from which a handover turned quorum commit on or off, or 0
}

func (g *record) appendTo(b []byte) []byte {
	f := g.left
	if g.restored {
		b = append(b, 'r')
	}
	b = append(b, byte(g.epoch), byte(g.primary), g.inSync, byte(g.partitions), byte(g.partitions>>8), g.skipped,
		byte(g.expiredBelow), byte(g.accepted), g.now, g.elected, g.awaited, byte(g.first),
		byte(g.offer.epoch), byte(g.offer.to), byte(g.offer.first), byte(g.raised), byte(g.switched))
	for _, n := range [...]int{f.Crashes, f.ClientCrashes, f.Losses, f.Resets, f.Partitions, f.Depositions, f.Evictions,
		f.Skips, f.Restores, f.Aborts, f.Barriers, f.Handovers, f.Restarts, f.LostDisks, f.Pulls, f.Timeouts} {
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

// turn is the part of an executed entry on which all replicas must agree.
type turn struct {
	session session
	seqNum  seqNum
	kind    orderstate.Kind
	time    int64
	first   epoch
	result  uint64 // the digest of a request or effect result
}

func (t turn) appendTo(b []byte) []byte {
	return appendInts(b, uint64(t.session), uint64(t.seqNum), uint64(t.kind), uint64(t.time), uint64(t.first), t.result)
}

func newTurn(o orderstate.Ordered) turn {
	t := turn{session: o.Session, seqNum: o.SeqNum, kind: o.Kind, time: o.Time, first: o.First}
	if o.Kind == orderstate.Command || o.Kind == orderstate.Request {
		t.result = o.Digest
	}
	return t
}

// pendingReply is a reply that the primary may not send yet.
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
	serving       bool
	primaryID     int8  // the primary of this replica's epoch
	acked         acked // the last acknowledgement sent
	joining       orderNum
	sent          [maxSources]orderNum // the last entry sent to each client; mutants only
	epochAcks     uint8                // a bit per client that acknowledged the epoch, at Stable
	ended         uint8                // a bit per client whose exit was handled
	answered      [maxSources]epoch    // the epoch acknowledged on each client's current stream
	joinedAt      orderNum             // the order number of the snapshot that it joined with
	ticked        [maxSources]tick     // in scopes with Time
	joiners       uint8                // see setJoining
	handover      handover
	recovering    bool // restarted from disk, and not yet part of an epoch
	logIncomplete bool // restarted, and may lack entries that peers have on disk; cleared once it has caught up
	disk          disk
	pulled        checkpoint // received from a donor, but not adopted yet
	effectResult  uint64     // the current turn's result, not ordered yet
	caller        int8       // the newest primary of the calling group that has connected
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
		uint64(r.acked.k), uint64(r.joining), uint64(r.ended), uint64(r.epochAcks), uint64(r.joinedAt),
		uint64(r.handover.to), uint64(r.handover.stage), uint64(r.handover.reconnected), r.effectResult,
		uint64(r.caller), uint64(r.joiners))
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
	return appendBools(appendInts(appendInts(b, r.sent[:]...), r.answered[:]...), r.serving, r.recovering,
		r.logIncomplete)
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
	c.executed = slices.Clone(r.executed)
	c.replies = slices.Clone(r.replies)
	return &c
}

func (r *replica) history() *orderstate.History {
	if r.primary != nil {
		return r.primary.History()
	}
	return r.asBackup().History()
}

// backupRole is the common interface of Backup and Takeover.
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

// asBackup returns the replica's Backup or Takeover, or nil for a primary.
func (r *replica) asBackup() backupRole {
	switch {
	case r.takeover != nil:
		return r.takeover
	case r.backup != nil:
		return r.backup
	}
	return nil
}

// call is the state of one call at its client.
type call struct {
	message message
	done    bool
	// The position of the accepted reply.
	epoch    epoch
	orderNum orderNum
	// The current attempt: its target, the packet in transit, and a reply that is not yet accepted.
	to      int8
	flight  *packet
	waiting orderstate.Reply
	effect  turn // the last effect result that the reply depends on
	lost    bool // a takeover lost this completed call, and checkNoLoss has already examined the loss
}

// source is an unreplicated client.
type source struct {
	id           uint32
	status       status
	lossReported bool // the session ended with a LostError
	state        *orderstate.Source
	primaryID    int8
	ready        bool // it has received the start of its epoch

	reflected [maxReplicas]uint64
	calls     []call
	read      read
	reads     int // the number of reads started
	chat      chat
}

func (s *source) appendTo(b []byte) []byte {
	b = append(b, byte(s.status))
	if s.status != up {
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

// answered returns the sequence number up to which all of the client's calls are complete.
func (s *source) answered() seqNum {
	for i, c := range s.calls {
		if !c.done {
			return seqNum(i)
		}
	}
	return seqNum(len(s.calls))
}

// messages returns the client's retained messages, which in the model are all that it has sent.
func (s *source) messages() []message {
	list := make([]message, 0, len(s.calls))
	for _, c := range s.calls {
		if c.message.Session != 0 && (!c.done || !without(s7Stays)) {
			list = append(list, c.message)
		}
	}
	return list
}

// isNext reports whether input i can be delivered, because no earlier input is still in transit.
func (s *source) isNext(i int) bool {
	return !slices.ContainsFunc(s.calls[:i], func(c call) bool { return c.flight != nil && c.flight.kind == request })
}
