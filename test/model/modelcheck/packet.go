package modelcheck

import (
	"encoding/binary"
	"fmt"
	"strings"

	"github.com/understudy-rpc/understudy/orderstate"
)

type (
	epoch    = orderstate.Epoch
	orderNum = orderstate.OrderNum
	seqNum   = orderstate.SeqNum
	session  = orderstate.Session
	name     = orderstate.Replica
	message  = orderstate.Message
	run      = orderstate.Run
)

// kind is the type of a packet.
type kind uint8

const (
	frame         kind = iota // client to replica: requests, and order entries forwarded from the primary
	hello                     // client to replica: all retained data, on a new stream
	request                   // client to primary: an RPC
	reply                     // primary to client: the RPC's reply
	ack                       // from a backup: it holds the log up to k
	push                      // from the primary: entries, and optionally messages
	newEpoch                  // from a newly elected primary
	peerState                 // a peer's response to newEpoch
	sessionState              // a client's response to newEpoch
	epochStart                // from the primary: the epoch's first order number
	requiredSet               // primary to client
	detachRequest             // backup to primary: a client has disconnected
	confirmed                 // the response to detachRequest, sent after the entries up to k
	attachRequest             // backup to primary: a client has connected
	streamOutput              // an output of a streaming call
	clockTick                 // client to primary: a reference point for the lease
	roundRequest              // primary to backup: a read round
	roundAck                  // the response to roundRequest
)

var kinds = [...]string{"frame", "hello", "request", "reply", "ack", "push", "new epoch", "answer", "answer", "start",
	"required set", "detach", "confirmation", "attach", "output", "tick", "read round", "returned round"}

// packet is an immutable network message.
type packet struct {
	id      uint32
	kind    kind
	epoch   epoch
	first   orderNum
	k       orderNum
	stable  orderNum
	number  uint64
	members []name
	session session
	table   []orderstate.Start
	runs    []run
	sealed  []orderstate.Announcement // encoded order entries sent to or from a client
	list    []message
	turn    turn  // an output's turn, or the last effect result that a reply depends on
	tick    uint8 // number of a client's lease-timing message
	left    uint8 // the primary's remaining lease when the client's message numbered tick arrived

	hasQuorum bool // a reply's entry has reached the quorum point
}

func (p *packet) appendTo(b []byte) []byte {
	b = appendInts(b, uint64(p.kind), uint64(p.epoch), uint64(p.first), uint64(p.k), uint64(p.stable), p.number,
		uint64(p.session), uint64(len(p.members)))
	b = appendBools(b, p.hasQuorum)
	for _, m := range p.members {
		b = append(b, m...)
	}
	b = appendInts(b, len(p.table))
	for _, s := range p.table {
		b = appendInts(b, uint64(s.Epoch), uint64(s.First))
	}
	b = appendInts(b, len(p.runs))
	for _, r := range p.runs {
		b = appendRun(b, r)
	}
	b = appendInts(b, len(p.sealed))
	for _, a := range p.sealed {
		b = appendInts(b, len(a.Sealed))
		b = append(b, a.Sealed...)
	}
	b = appendInts(b, len(p.list))
	for _, m := range p.list {
		b = appendInts(b, uint64(m.Session), uint64(m.SeqNum), m.Digest)
	}
	if p.kind == streamOutput || p.kind == clockTick || p.turn != (turn{}) {
		b = p.turn.appendTo(append(b, p.tick, p.left))
	}
	return b
}

func appendRun(b []byte, r run) []byte {
	b = appendInts(b, uint64(r.Epoch), uint64(r.EpochFirst), uint64(r.First), uint64(r.Count))
	for _, o := range r.Entries {
		var hasOutcome uint64
		if o.HasOutcome {
			hasOutcome = 1
		}
		b = appendInts(b, uint64(o.SeqNum), uint64(o.Session), uint64(o.Kind), uint64(o.First), uint64(o.Time),
			o.Digest, hasOutcome)
	}
	return b
}

// seal encodes consecutive order entries in the form sent to clients. The model omits the MAC.
func seal(r run) orderstate.Announcement {
	return orderstate.Announcement{Envelope: r.Envelope, Sealed: appendRun(nil, r)}
}

func unseal(a orderstate.Announcement) run {
	b := a.Sealed
	next := func() uint64 {
		v, n := binary.Uvarint(b)
		b = b[n:]
		return v
	}
	r := run{Envelope: orderstate.Envelope{Epoch: epoch(next()), EpochFirst: orderNum(next()), First: orderNum(next()),
		Count: int(next())}}
	for i := range r.Count {
		r.Entries = append(r.Entries, orderstate.OrderInfo{
			OrderNum: r.First + orderNum(i), SeqNum: seqNum(next()), Session: session(next()),
			Kind: orderstate.Kind(next()), First: epoch(next()), Time: int64(next()), Digest: next(),
			HasOutcome: next() != 0,
		})
	}
	return r
}

func unsealAll(list []orderstate.Announcement) []run {
	rs := make([]run, len(list))
	for i, a := range list {
		rs[i] = unseal(a)
	}
	return rs
}

func (p *packet) String() string {
	words := []string{kinds[p.kind]}
	add := func(format string, args ...any) { words = append(words, fmt.Sprintf(format, args...)) }
	switch p.kind {
	case newEpoch, peerState, sessionState:
		add("%d", p.epoch)
	case epochStart:
		add("%d at %d", p.epoch, p.first)
	case ack:
		add("%d in epoch %d", p.k, p.epoch)
	case roundRequest, roundAck:
		add("%d in epoch %d", p.number, p.epoch)
	case reply:
		add("%d", p.k)
	case requiredSet:
		add("%d %v", p.number, p.members)
	case detachRequest:
		add("C%d (%d)", p.session, p.number)
	case attachRequest:
		add("C%d", p.session)
	case confirmed:
		add("C%d (%d) after %d", p.session, p.number, p.k)
	}
	for _, m := range p.list {
		add("%s", formatID(m.MessageID))
	}
	for _, r := range p.runs {
		add("%s", formatRun(r))
	}
	for _, a := range p.sealed {
		add("%s", formatRun(unseal(a)))
	}
	return strings.Join(words, " ")
}

// formatRun formats r as messages with order numbers, then the epoch: [c1.1=2 c1.2=3]@1.
func formatRun(r run) string {
	words := make([]string, len(r.Entries))
	for i, o := range r.Entries {
		words[i] = fmt.Sprintf("%s=%d", formatEntry(o), o.OrderNum)
	}
	return fmt.Sprintf("[%s]@%d", strings.Join(words, " "), r.Epoch)
}

func formatEntry(o orderstate.OrderInfo) string {
	if o.Kind == orderstate.Request {
		return formatID(o.Message())
	}
	return o.String()
}

// formatID formats a message ID; c1.2 is the second message of session 1.
func formatID(id orderstate.MessageID) string {
	if id.SeqNum == 0 && id.Session > maxSessions {
		return fmt.Sprintf("%d:effect", id.Session)
	}
	if id.SeqNum == 0 {
		return fmt.Sprintf("open%d", id.Session)
	}
	return fmt.Sprintf("c%d.%d", id.Session, id.SeqNum)
}

// link is a one-way FIFO queue of packets between two nodes.
type link struct {
	id      uint32
	packets []*packet
}

func (l *link) appendTo(b []byte) []byte {
	for _, p := range l.packets {
		b = appendInts(b, p.id)
	}
	return b
}
