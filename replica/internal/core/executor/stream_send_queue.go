package executor

import (
	"sync"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// Progress reports how far a stream has processed its inputs.
type Progress struct {
	Inputs   uint64              // number of inputs ordered
	InputsAt orderstate.OrderNum // order number of the last input
	Received uint64              // the last input that the handler has received
	Bytes    uint64              // flow control cost of the inputs received on this replica
}

// Output is a header, message, progress report or final status to send to a stream's client.
type Output struct {
	Progress            // when the output was produced
	Number       uint64 // starts at 1; 0 for progress reports
	Type         pb.StreamMessageType
	OrderNum     orderstate.OrderNum // the entry that produced the output
	OtherSession bool                // that entry belongs to another session
	Message      []byte
	End          *replies.Reply // set in the final output

	known []byte // the wire.KnownFields of Message, until the digest has it
}

// WindowCost returns how much of the flow control window o uses.
func (o *Output) WindowCost() int {
	if o.Type != pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE {
		return 0
	}
	return wire.WindowCost(len(o.Message))
}

// Sender transmits a stream's outputs to the client. Wake signals new output or progress.
type Sender interface{ Wake() }

// sendQueue holds a stream's outputs until the client acknowledges them, so that a new primary can
// resend them (the output retention rule). Handlers write to it while the Sender reads.
type sendQueue struct {
	openedAt orderstate.OrderNum // constant
	runtime  *streamRuntime      // constant; its current turn digests the outputs
	// lacksOutputs means that the stream was restored without its handler, whose later outputs the
	// client may have received. It is constant.
	lacksOutputs bool

	mu sync.Mutex // guards the fields below
	Progress
	acked      uint64             // the last output that the client acknowledged
	outputs    []Output           // unacknowledged, including the final status
	window     wire.Window        // of outputs
	size       int                // QueuedSize of outputs
	memory     *admission.Holding // charged with size
	headerSent bool               // header metadata can no longer be set
	ended      bool               // the handler has returned
	sender     Sender             // nil if none is attached
	senderSeq  uint64             // the highest number passed to attach
}

// recordInput records an input and discards the outputs that it acknowledges. ok is false if the
// input is out of sequence or acknowledges output that does not exist. freed reports whether it has
// discarded any. lacksOutputs marks a stream that was restored without its handler, so its client
// may have outputs that this replica never produced.
func (out *sendQueue) recordInput(in *wire.Input, at orderstate.OrderNum) (ok, freed bool) {
	out.mu.Lock()
	defer out.mu.Unlock()

	accepted := in.Accepted
	if out.lacksOutputs { // the client's numbers would be out of range, or discard the final status
		accepted = 0
	}
	if in.Number != out.Inputs+1 || accepted > out.acked+uint64(len(out.outputs)) {
		return false, false
	}

	out.Inputs = in.Number
	out.InputsAt = at
	if accepted <= out.acked {
		return true, false
	}
	out.discardUpTo(accepted)
	return true, true
}

// discardUpTo drops acknowledged outputs. The caller must hold out.mu.
func (out *sendQueue) discardUpTo(upTo uint64) {
	n := int(upTo - out.acked)
	for _, o := range out.outputs[:n] {
		out.addToWindow(-o.WindowCost())
		out.addSize(-QueuedSize(o.Message))
	}
	out.acked = upTo
	clear(out.outputs[:n])
	const maxIdleCapacity = 16
	switch {
	case n < len(out.outputs):
		out.outputs = out.outputs[n:]
	case cap(out.outputs) > maxIdleCapacity: // free the array after a burst
		out.outputs = nil
	default:
		out.outputs = out.outputs[:0]
	}
}

// markReceived records that the handler has received q.
func (out *sendQueue) markReceived(q queued) {
	out.mu.Lock()
	defer out.mu.Unlock()
	out.Received = q.number
	out.Bytes += uint64(wire.WindowCost(len(q.message)))
}

// isFull reports whether the next message must wait for a credit.
func (out *sendQueue) isFull() bool {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.window.IsFull()
}

// isOverfull reports whether the window would be full even without the last message, which is then
// a reply; see Stream.canSend. disabled is true only in mutation tests.
func (out *sendQueue) isOverfull() bool {
	out.mu.Lock()
	defer out.mu.Unlock()
	if !out.window.IsFull() || disabled(ruleWindow) {
		return false
	}
	last := &out.outputs[len(out.outputs)-1]
	return wire.Window{Used: out.window.Used - last.WindowCost()}.IsFull()
}

// hasSentMessage reports whether the handler has probably sent a message. An acknowledged header
// counts as one.
func (out *sendQueue) hasSentMessage() bool {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.window.Used > 0 || out.acked > 0
}

// putHeader emits the header, at most once. An empty header is omitted unless force is set.
func (out *sendQueue) putHeader(header metadata.MD, force bool, o Output) {
	out.mu.Lock()
	defer out.mu.Unlock()
	if out.headerSent {
		return
	}
	out.headerSent = true
	if force || len(header) > 0 {
		o.Type = pb.StreamMessageType_STREAM_MESSAGE_TYPE_HEADER
		o.Message = HeaderBytes(header)
		out.add(o)
	}
}

// put appends o, and assigns its Number and Progress.
func (out *sendQueue) put(o Output) {
	out.mu.Lock()
	defer out.mu.Unlock()
	out.add(o)
}

// add is like put, but the caller must hold out.mu. It charges o to the window and to the memory,
// and adds it to the digest of the running step.
func (out *sendQueue) add(o Output) {
	o.Progress = out.Progress
	o.Number = out.acked + uint64(len(out.outputs)) + 1
	known := o.known
	o.known = nil // only the digest needs it, so the queue must not retain it

	out.outputs = append(out.outputs, o)
	out.addToWindow(o.WindowCost())
	out.addSize(QueuedSize(o.Message))
	out.runtime.current.out.addOutput(out.openedAt, o.Number, o.Type, o.Message, known, o.End)
	out.ended = out.ended || o.End != nil
}

func (out *sendQueue) addSize(by int) {
	out.size += by
	out.memory.Add(by)
}

// addToWindow changes the used part of the window. The stream is blocked while that is full.
func (out *sendQueue) addToWindow(cost int) {
	if out.window.IsFull() {
		out.memory.Unblock()
	}
	out.window.Used += cost
	if out.window.IsFull() {
		out.memory.Block()
	}
}

// setMemory charges the current and future outputs to a new holding, or frees them if h is nil. A
// holding is a stream's memory account. It counts as blocked while the client leaves the window
// full.
func (out *sendQueue) setMemory(h *admission.Holding) {
	out.mu.Lock()
	defer out.mu.Unlock()
	out.memory.Add(-out.size)
	out.memory = h
	if out.window.IsFull() {
		h.Block()
	}
	h.Add(out.size)
}

func (out *sendQueue) hasEnded() bool {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.ended
}

func (out *sendQueue) isHeaderSent() bool {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.headerSent
}

// attach implements Stream.Attach. The numbers keep a delayed RPC from replacing a newer one.
func (out *sendQueue) attach(s Sender, number uint64) (previous Sender, ok bool) {
	out.mu.Lock()
	defer out.mu.Unlock()
	if number < out.senderSeq {
		return nil, false
	}
	previous = out.sender
	out.sender = s
	out.senderSeq = number
	return previous, true
}

func (out *sendQueue) currentSender() Sender {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.sender
}

// detach stops passing outputs to s, unless a newer RPC has already replaced it.
func (out *sendQueue) detach(s Sender) {
	out.mu.Lock()
	defer out.mu.Unlock()
	if out.sender == s {
		out.sender = nil
	}
}

// next returns what the primary should send next to a stream's client: the handler's output that
// follows number after or, if there is none, a report of how many inputs have been processed. to is
// the RPC that asks. attached is false if it no longer carries the call, as when the client has
// opened another.
func (out *sendQueue) next(to Sender, after uint64) (o Output, attached bool) {
	out.mu.Lock()
	defer out.mu.Unlock()

	if out.sender != to {
		return o, false
	}
	if disabled(ruleRetention) { // only in mutation tests: drop outputs once they are sent
		out.discardUpTo(max(after, out.acked))
	}

	// out.outputs begins after the last acknowledged output, which needs no resending.
	if i := max(after, out.acked) - out.acked; i < uint64(len(out.outputs)) {
		return out.outputs[i], true
	}

	// lacksOutputs means that this replica could not restore the handler from a checkpoint, so the
	// client may be ahead: it has 9 outputs from a former primary, say, and the final status here
	// is number 6. The client would discard that as a duplicate, so send it as number 10.
	if out.lacksOutputs && out.ended && len(out.outputs) > 0 {
		end := out.outputs[len(out.outputs)-1]
		end.Number = after + 1
		return end, true
	}

	return Output{
		Progress: out.Progress, Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS, OrderNum: out.InputsAt,
	}, true
}
