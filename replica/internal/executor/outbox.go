package executor

import (
	"slices"
	"sync"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Progress is how far a streaming call has come with what its caller sends.
type Progress struct {
	Inputs   uint64              // are in the order
	InputsAt orderstate.OrderNum // the last one's place
	Received uint64              // the handler has them
	Bytes    uint64              // of them, as they count in the window, since this replica has the call
}

// Output is something that a streaming call says to its caller.
type Output struct {
	Progress                          // as of its turn
	Number       uint64               // from 1; 0 for PART_PROGRESS
	Type         pb.StreamMessageType // what it is
	OrderNum     orderstate.OrderNum  // its turn's
	OtherSession bool                 // that was another session's
	Message      []byte
	End          *Reply // of PART_END

	canonical []byte // if not nil, replaces Message in the digest
}

// Sender sends what a streaming call says. It is woken when there is something new.
type Sender interface{ Wake() }

// outbox has what a streaming call has said, until its caller has taken it (S5), and how far the
// call has come. Turns write it; whoever sends it reads it meanwhile.
type outbox struct {
	openedAt orderstate.OrderNum // constant
	digests  *Digests            // constant; they belong to who has the turn

	mu sync.Mutex // guards what follows
	Progress
	acked      uint64          // the caller has taken the outputs up to here
	outputs    []Output        // the others, the end among them
	size       int             // as they count in the window
	account    *budget.Account // that they count for, too
	headerSent bool            // header metadata can't be set any more
	ended      bool            // the handler has
	sender     Sender          // nil: nobody sends it here
	senderSeq  uint64          // up to this one have sent it
}

// comes notes an input, and what the caller has taken: it says false of one that can't be the next,
// or that has taken what was never said.
func (out *outbox) recordInput(in *wire.Input, at orderstate.OrderNum) (ok, freed bool) {
	out.mu.Lock()
	defer out.mu.Unlock()
	if in.Number != out.Inputs+1 || in.Accepted > out.acked+uint64(len(out.outputs)) {
		return false, false
	}
	out.Inputs, out.InputsAt = in.Number, at
	if in.Accepted <= out.acked {
		return true, false
	}
	out.discardUpTo(in.Accepted)
	return true, true
}

// takes forgets the outputs up to one that the caller has taken.
func (out *outbox) discardUpTo(upTo uint64) {
	n := int(upTo - out.acked)
	for _, o := range out.outputs[:n] {
		out.addSize(-wire.WindowCost(len(o.Message)))
	}
	out.outputs, out.acked = slices.Delete(out.outputs, 0, n), upTo
}

// received notes that the handler has a message.
func (out *outbox) markReceived(q queued) {
	out.mu.Lock()
	defer out.mu.Unlock()
	out.Received = q.number
	out.Bytes += uint64(wire.WindowCost(len(q.message)))
}

// fits says whether the window has room for a message (S8).
func (out *outbox) fits(message []byte) bool {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.size == 0 || out.size+wire.WindowCost(len(message)) <= wire.Window
}

// head says the header metadata, before all else; if there is none, only when that is asked for.
func (out *outbox) putHeader(header metadata.MD, force bool, o Output) {
	out.mu.Lock()
	defer out.mu.Unlock()
	if out.headerSent {
		return
	}
	out.headerSent = true
	if force || len(header) > 0 {
		o.Type, o.Message = pb.StreamMessageType_STREAM_MESSAGE_TYPE_HEADER, HeaderBytes(header)
		out.add(o)
	}
}

// say adds an output, whose number and progress are given here.
func (out *outbox) put(o Output) {
	out.mu.Lock()
	defer out.mu.Unlock()
	out.add(o)
}

func (out *outbox) add(o Output) {
	o.Progress, o.Number = out.Progress, out.acked+uint64(len(out.outputs))+1
	message := o.Message
	if o.canonical != nil {
		message, o.canonical = o.canonical, nil
	}
	out.outputs = append(out.outputs, o)
	out.addSize(wire.WindowCost(len(o.Message)))
	out.digests.addOutput(out.openedAt, o.Number, o.Type, message, o.End)
	out.ended = out.ended || o.End != nil
}

func (out *outbox) addSize(by int) {
	out.size += by
	out.account.Add(by)
}

// counts lets what is kept, and what will be, count for an account; nil: for none.
func (out *outbox) setAccount(a *budget.Account) {
	out.mu.Lock()
	defer out.mu.Unlock()
	out.account.Add(-out.size)
	out.account = a
	a.Add(out.size)
}

func (out *outbox) hasEnded() bool {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.ended
}

func (out *outbox) isHeaderSent() bool {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.headerSent
}

// attach makes s the one who sends, unless a later one does, or did, and returns who did before;
// nil: nobody.
func (out *outbox) attach(s Sender, number uint64) (previous Sender, ok bool) {
	out.mu.Lock()
	defer out.mu.Unlock()
	if number < out.senderSeq {
		return nil, false
	}
	previous, out.sender, out.senderSeq = out.sender, s, number
	return previous, true
}

// who is the one who sends; nil: nobody.
func (out *outbox) currentSender() Sender {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.sender
}

// detach takes that back, unless another one sends by now.
func (out *outbox) detach(s Sender) {
	out.mu.Lock()
	defer out.mu.Unlock()
	if out.sender == s {
		out.sender = nil
	}
}

// next is what comes after an output; if that was all, how far the call has come. It says false to
// who doesn't send any more.
func (out *outbox) next(to Sender, after uint64) (o Output, attached bool) {
	out.mu.Lock()
	defer out.mu.Unlock()
	if out.sender != to {
		return o, false
	}
	if disabled(ruleRetention) {
		out.discardUpTo(max(after, out.acked))
	}
	if i := max(after, out.acked) - out.acked; i < uint64(len(out.outputs)) {
		return out.outputs[i], true
	}
	return Output{Progress: out.Progress, Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS, OrderNum: out.InputsAt}, true
}
