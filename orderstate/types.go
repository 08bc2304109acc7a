package orderstate

import (
	"fmt"
	"math"
)

type (
	// Epoch identifies the term of one primary. Epochs only increase, and 0 means none.
	Epoch uint64
	// OrderNum is a position in the group's execution order, from 1 (¶97). The maximum is unused.
	OrderNum uint64
	// SeqNum numbers a session's messages from 1, for reliable delivery and deduplication (¶96).
	SeqNum uint64
	// Session identifies a client session by the order number of its Open entry.
	Session uint64
	// Replica names one incarnation of a replica.
	Replica string
)

const lastOrderNum OrderNum = math.MaxUint64 - 1

// Kind is the type of an entry. It determines the meaning of the fields of [OrderInfo]:
//
//	Kind          Session       SeqNum              message
//	Request       the client's  the request's       the request
//	Open          OrderNum      0                   the client's nonce
//	Expire        the client's  0                   none
//	Abort         the client's  the aborted call's  none
//	Barrier       0             0                   none
//	Command       OrderNum      0                   the command
//
// The last three are control entries: events at the primary that all replicas must apply at the
// same point in the order. Every message has a unique [MessageID].
type Kind uint8

const (
	// Request is a message of a session, to be delivered to the application.
	Request Kind = iota
	// Open opens a session: Session equals OrderNum.
	Open
	// Expire ends a session.
	Expire
	// Abort fails a streaming call on every replica. It has no effect on unary or finished calls.
	Abort
	// Barrier is a no-op at which a checkpoint may be taken.
	Barrier
	// Command is an event whose message only the primary has, such as the result of a side effect
	// or the firing of a timer.
	Command
	// Resume runs the handlers that wait with the key of a streaming call, if they can continue.
	Resume
)

// IsControl reports whether k is a control entry, which originates at the primary.
func (k Kind) IsControl() bool { return k >= Abort }

// HasMessage reports whether entries of kind k have a message.
func (k Kind) HasMessage() bool { return k == Request || k == Open || k == Command }

func (k Kind) String() string {
	names := [...]string{"request", "open", "expire", "abort", "barrier", "command", "resume"}
	if int(k) < len(names) {
		return names[k]
	}
	return fmt.Sprintf("kind %d", uint8(k))
}

// OrderInfo is an entry of the order, the patent's orderInfo (¶98). See [Kind] for its variants.
type OrderInfo struct {
	OrderNum OrderNum
	SeqNum   SeqNum
	Session  Session // the patent's connection C; 0 for the group itself
	Kind     Kind
	// Quota is the primary's decision on how the entry may grow the state. It is opaque to this
	// package; 0 imposes no limit.
	Quota uint8
	// HasOutcome is set for a Request that the primary has executed before it ordered it. The
	// message then has the outcome too, so it differs from the copies that the client has sent.
	HasOutcome bool
	// TimeoutMs is the time from Time to the caller's deadline, or 0 if it is not recorded.
	TimeoutMs uint32
	// First is the epoch that first ordered the entry. It seeds Rand, so later epochs preserve it.
	First Epoch
	// Time is the turn's time in Unix microseconds. It never decreases along the order.
	Time int64
	// Digest is the MAC of the entry's message. An Abort stores its Cause here instead.
	Digest uint64
}

// Cause is the reason for aborting a streaming call.
type Cause uint8

const (
	// CallerGone means that the client cancelled the call or disconnected.
	CallerGone Cause = iota
	// ReplicaJoins means that the handler cannot be resumed on a joining replica.
	ReplicaJoins
	// SlotMoves means that the call's key is leaving the group.
	SlotMoves
	// OverShare means that the caller holds too much memory.
	OverShare
	// ResumeFailed means that another replica could not resume the handler from a checkpoint.
	ResumeFailed
	// HandlerLost means that the primary itself could not resume the handler.
	HandlerLost
)

// Message returns the ID of the entry's message.
func (o OrderInfo) Message() MessageID { return MessageID{o.Session, o.SeqNum} }

// check returns an error if o's Session and SeqNum do not fit its Kind. Entries come from the
// network or a disk, and may be malformed.
func (o OrderInfo) check() error {
	// An Open entry has its own order number as its Session, whose calls count from 1. A Command,
	// which the primary adds itself, has no session, and uses its own order number there to
	// identify its message. A Barrier is a no-op with neither a session nor a message.
	namesItself := OrderNum(o.Session) == o.OrderNum
	followsOpen := o.Session > 0 && OrderNum(o.Session) < o.OrderNum
	namesCall := o.SeqNum > 0

	var isValid bool
	switch o.Kind {
	case Request, Abort, Resume:
		isValid = followsOpen && namesCall
	case Expire:
		isValid = followsOpen && !namesCall
	case Open, Command:
		isValid = namesItself && !namesCall
	case Barrier:
		isValid = o.Session == 0 && !namesCall
	}
	hasStrayOutcome := o.HasOutcome && o.Kind != Request
	if isValid && !hasStrayOutcome {
		return nil
	}

	return fmt.Errorf("orderstate: malformed entry: %v, session %d, seqNum %d at orderNum %d", o.Kind, o.Session,
		o.SeqNum, o.OrderNum)
}

func (o OrderInfo) String() string {
	switch o.Kind {
	case Request:
		if o.HasOutcome {
			return fmt.Sprintf("%d:outcome %d/%d", o.OrderNum, o.Session, o.SeqNum)
		}
		return fmt.Sprintf("%d:%d/%d", o.OrderNum, o.Session, o.SeqNum)
	case Open:
		return fmt.Sprintf("%d:open", o.OrderNum)
	case Expire:
		return fmt.Sprintf("%d:expire %d", o.OrderNum, o.Session)
	case Barrier, Command:
		return fmt.Sprintf("%d:%v", o.OrderNum, o.Kind)
	default:
		return fmt.Sprintf("%d:%v %d/%d", o.OrderNum, o.Kind, o.Session, o.SeqNum)
	}
}

// MessageID identifies a message. Each ID is executed at most once.
type MessageID struct {
	Session Session
	SeqNum  SeqNum
}

func (m MessageID) String() string { return fmt.Sprintf("%d/%d", m.Session, m.SeqNum) }

// Message is a message in the log. Body is opaque to this package. Digest covers the body and the
// other fields, so a retry must be identical to the first attempt, including AnsweredUpTo.
type Message struct {
	MessageID
	// AnsweredUpTo is the session's low-water mark: all calls up to it are complete or abandoned.
	// It takes effect when the message is ordered, and thus at the same point on every replica.
	AnsweredUpTo SeqNum
	Digest       uint64
	// Nonce is set in a message that opens a session.
	Nonce Nonce
	Body  any
	// Size is the message's contribution to History.Bytes.
	Size int
}

// Nonce is a client's random value that deduplicates a session's opening and proves ownership.
type Nonce [16]byte

// Envelope is the epoch and range of a [Run] of entries: the part that a client can read.
type Envelope struct {
	Epoch Epoch
	// EpochFirst is the first orderNum of Epoch.
	EpochFirst OrderNum
	First      OrderNum
	Count      int
}

// Last is the orderNum of the run's last entry; First-1 if it is empty.
func (e Envelope) Last() OrderNum { return e.First + OrderNum(e.Count) - 1 }

// check validates e. It guarantees that First <= Last and that Last+1 does not overflow.
func (e Envelope) check() error {
	// Epochs and order numbers count from 1. The range check subtracts, because a sum could
	// overflow.
	isComplete := e.Epoch != 0 && e.EpochFirst != 0 && e.First != 0 && e.Count >= 1
	isInRange := e.First <= lastOrderNum && OrderNum(e.Count)-1 <= lastOrderNum-e.First
	if !isComplete || !isInRange {
		return fmt.Errorf("orderstate: malformed run: count %d, first %d, epoch %d, epoch start %d", e.Count,
			e.First, e.Epoch, e.EpochFirst)
	}
	return nil
}

func (e Envelope) String() string {
	return fmt.Sprintf("[%d..%d]@%d", e.First, e.Last(), e.Epoch)
}

// Run is a sequence of consecutive entries announced in one epoch.
type Run struct {
	Envelope
	Entries []OrderInfo
}

// check validates r. Its entries must be those that the envelope names, and none may have been
// first ordered in a later epoch than the run's.
func (r Run) check() error {
	if err := r.Envelope.check(); err != nil {
		return err
	}
	if r.Count != len(r.Entries) {
		return fmt.Errorf("orderstate: run %v has %d entries", r.Envelope, len(r.Entries))
	}

	for i, o := range r.Entries {
		if o.OrderNum != r.First+OrderNum(i) || o.First == 0 || o.First > r.Epoch {
			return fmt.Errorf("orderstate: run %v has invalid entry %v from epoch %d at index %d", r.Envelope, o,
				o.First, i)
		}
		if err := o.check(); err != nil {
			return err
		}
	}
	return nil
}

// Announcement is a [Run] encoded with a MAC. A client forwards it unchanged to the backups.
type Announcement struct {
	Envelope
	Sealed []byte
}

// Ordered is an entry and the epoch in which it was sent. In a conflict, the higher epoch wins.
type Ordered struct {
	OrderInfo
	Epoch Epoch
}
