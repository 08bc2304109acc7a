package wire

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Chunks splits f into frames of at most ChunkSize message bytes. The first has all fields, the
// others only Message and RemainingBytes. A frame that fits is returned unchanged.
func Chunks(f *pb.Frame) []*pb.Frame {
	if len(f.GetMessage()) <= ChunkSize {
		return []*pb.Frame{f}
	}
	var chunks []*pb.Frame
	rest := f.GetMessage()
	for first := true; len(rest) > 0; first = false {
		n := min(len(rest), ChunkSize)
		c := &pb.Frame{Message: rest[:n], RemainingBytes: uint32(len(rest) - n)}
		if first {
			c = withoutMessage(f)
			c.Message = rest[:n:n] // an Assembler in this process must not append into f
			c.RemainingBytes = uint32(len(rest) - n)
		}
		chunks = append(chunks, c)
		rest = rest[n:]
	}
	return chunks
}

func withoutMessage(f *pb.Frame) *pb.Frame {
	return &pb.Frame{Group: f.Group, Session: f.Session, SeqNum: f.SeqNum, Outstanding: f.Outstanding, Method: f.Method,
		RemainingBytes: f.RemainingBytes, Level: f.Level, TimeoutUs: f.TimeoutUs, Relay: f.Relay, After: f.After,
		ReadId: f.ReadId, NoShed: f.NoShed, Connection: f.Connection, OrderNum: f.OrderNum}
}

// minZeroCopy is the size from which a frame's message is sent without copying.
const minZeroCopy = 4 << 10

// marshalParts encodes req as a list of buffers that alias its large messages. It returns nil if
// req has no large message.
func marshalParts(req *pb.AttachRequest) ([][]byte, error) {
	if !slices.ContainsFunc(req.GetFrames(), func(f *pb.Frame) bool { return len(f.GetMessage()) >= minZeroCopy }) {
		return nil, nil
	}
	var parts [][]byte
	var buf []byte
	whole := proto.MarshalOptions{UseCachedSize: true}
	for _, f := range req.GetFrames() {
		message := f.GetMessage()
		if len(message) < minZeroCopy {
			message = nil
		} else {
			f = withoutMessage(f)
		}
		size := proto.Size(f)
		if message != nil {
			size += protowire.SizeTag(frameMessage) + protowire.SizeBytes(len(message))
		}
		buf = protowire.AppendTag(buf, attachFrames, protowire.BytesType)
		buf = protowire.AppendVarint(buf, uint64(size))
		var err error
		if buf, err = whole.MarshalAppend(buf, f); err != nil {
			return nil, err
		}
		if message != nil {
			buf = protowire.AppendTag(buf, frameMessage, protowire.BytesType)
			buf = protowire.AppendVarint(buf, uint64(len(message)))
			parts = append(parts, buf, message)
			buf = nil
		}
	}
	frames := req.Frames
	req.Frames = nil // marshal the other fields; safe because no other goroutine uses req itself
	buf, err := proto.MarshalOptions{}.MarshalAppend(buf, req)
	req.Frames = frames
	if err != nil {
		return nil, err
	}
	if len(buf) > 0 {
		parts = append(parts, buf)
	}
	return parts, nil
}

// Field numbers in AttachRequest and Frame.
const (
	attachFrames = 2
	frameMessage = 6
)

// maxGrowth limits a partial frame's buffer to this multiple of the bytes received.
const maxGrowth = 8

// Assembler reassembles the frames of one stream from chunks. The zero value is ready to use.
type Assembler struct {
	partial *pb.Frame
	dropped bool // discard the remaining chunks of partial
}

// Buffered returns the number of bytes allocated for an incomplete frame.
func (a *Assembler) Buffered() int {
	if a.partial == nil {
		return 0
	}
	return cap(a.partial.Message)
}

// PendingSeqNum returns the sequence number of the incomplete frame, or 0 if there is none.
func (a *Assembler) PendingSeqNum() orderstate.SeqNum {
	return orderstate.SeqNum(a.partial.GetSeqNum())
}

// Drop discards the incomplete frame, if any. Add validates and skips its remaining chunks.
func (a *Assembler) Drop() {
	if a.partial != nil {
		a.partial.Message = nil
		a.dropped = true
	}
}

// Add takes the next frame from a session stream. A large request arrives as consecutive chunks,
// each of which states how many bytes remain. Add returns the whole frame once it is complete, and
// nil until then. After an error the caller must close the stream.
func (a *Assembler) Add(f *pb.Frame) (*pb.Frame, error) {
	// No request is in progress, so f is a whole one or a first chunk.
	if a.partial == nil {
		if err := CheckFrame(f); err != nil {
			return nil, err
		}
		if f.GetRemainingBytes() == 0 {
			return f, nil
		}
		a.partial = f
		return nil, nil
	}

	// Only a first chunk has a method and a session. A later one must add bytes, and agree with the
	// size that the previous one has announced.
	p := a.partial
	if f.GetMethod() != "" || f.GetSession() != 0 || len(f.GetMessage()) == 0 ||
		uint64(len(f.GetMessage()))+uint64(f.GetRemainingBytes()) != uint64(p.RemainingBytes) {
		return nil, errors.New("wire: chunk does not continue the current frame")
	}

	// The caller has discarded this request with Drop. Skip its remaining chunks.
	if a.dropped {
		p.RemainingBytes = f.GetRemainingBytes()
		if p.RemainingBytes == 0 {
			a.partial = nil
			a.dropped = false
		}
		return nil, nil
	}

	if whole := len(p.Message) + int(p.RemainingBytes); cap(p.Message)-len(p.Message) < len(f.GetMessage()) {
		// The declared size is untrusted, so grow only in proportion to the bytes received.
		p.Message = append(make([]byte, 0, min(whole, maxGrowth*(len(p.Message)+len(f.GetMessage())))), p.Message...)
	}
	p.Message = append(p.Message, f.GetMessage()...)
	p.RemainingBytes = f.GetRemainingBytes()
	if p.RemainingBytes > 0 {
		return nil, nil
	}
	a.partial = nil
	return p, nil
}

// CheckFrame validates a frame, which is a client's request on a session stream, or the first chunk
// of a large one.
func CheckFrame(f *pb.Frame) error {
	switch {
	case f.GetSession() == 0 || f.GetSeqNum() == 0:
		return errors.New("wire: frame needs a session and a seqNum")
	case f.GetOutstanding() == 0 || f.GetOutstanding() > f.GetSeqNum():
		// SeqNum minus Outstanding is the seqNum up to which all calls have ended. It must be below
		// this call's, and must not underflow.
		return fmt.Errorf("wire: seqNum %d cannot have %d outstanding calls", f.GetSeqNum(), f.GetOutstanding())
	case f.GetMethod() == "" && !hasHeader(f.GetMessage()):
		// Only the later messages of a streaming call omit the method. They begin with a header
		// that names their stream.
		return errors.New("wire: frame without a method is not a stream input")
	case len(f.GetMethod()) > MaxMethod:
		return fmt.Errorf("wire: method name of %d bytes is too long", len(f.GetMethod()))
	case uint64(len(f.GetMessage()))+uint64(f.GetRemainingBytes()) > MaxMessage:
		return fmt.Errorf("wire: frame of %d bytes exceeds the limit of %d",
			uint64(len(f.GetMessage()))+uint64(f.GetRemainingBytes()), MaxMessage)
	}
	return nil
}

// MinReadID is the lowest Frame.read_id. No session reaches it with its seqNums.
const MinReadID = 1 << 62

// GrantDuration is how long after the arrival of a granting RPC the primary accepts multiplexed
// calls of its method. See Header.granted.
const GrantDuration = time.Second

// CallID returns the number that identifies a multiplexed call in its session.
func CallID(f *pb.Frame) uint64 { return cmp.Or(f.GetReadId(), f.GetSeqNum()) }

// CheckCall validates the frame of a multiplexed call.
func CheckCall(f *pb.Frame) error {
	switch {
	case f.GetReadId() == 0:
		return CheckFrame(f)
	case f.GetReadId() < MinReadID || f.GetSeqNum() != 0 || f.GetRelay() || len(f.GetMethod()) > MaxMethod:
		return errors.New("wire: malformed frame of a read-only call")
	}
	return nil
}

// FrameMessage returns the ID of a frame's message and the low-water mark that it declares.
func FrameMessage(f *pb.Frame) (orderstate.MessageID, orderstate.SeqNum) {
	return orderstate.MessageID{Session: orderstate.Session(f.GetSession()), SeqNum: orderstate.SeqNum(f.GetSeqNum())},
		orderstate.SeqNum(f.GetSeqNum() - f.GetOutstanding())
}

// IsCompleted reports whether calls, which may be nil, contains a seqNum. It never contains 0.
func IsCompleted(calls *pb.CompletedCalls, seqNum uint64) bool {
	if seqNum <= calls.GetUpTo() {
		return seqNum > 0
	}
	i := seqNum - calls.GetUpTo() - 1
	above := calls.GetAbove()
	return i/8 < uint64(len(above)) && above[i/8]&(1<<(i%8)) != 0
}
