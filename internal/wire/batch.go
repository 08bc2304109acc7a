package wire

import (
	"bytes"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// maxSharedFrames limits the frames in one allocation, because each keeps the others alive.
const maxSharedFrames = 256

// unmarshalRequest is equivalent to proto.Unmarshal. It decodes the leading frames into one
// allocation and shares their method names, and leaves everything else to package proto. Each
// message gets its own copy, because the log retains it and charges only its length.
func unmarshalRequest(req *pb.AttachRequest, b []byte) error {
	req.Reset()
	n := 0
	for _, rest, ok := cutFrame(b); ok && n < maxSharedFrames; _, rest, ok = cutFrame(rest) {
		n++
	}
	frames := make([]pb.Frame, n)
	method := ""
	req.Frames = make([]*pb.Frame, 0, n)
	for i := range frames {
		f := &frames[i]
		encoded, rest, _ := cutFrame(b)
		if !decodeFrame(f, encoded, method) {
			break
		}
		req.Frames = append(req.Frames, f)
		method = f.Method
		b = rest
	}
	return proto.UnmarshalOptions{Merge: true}.Unmarshal(b, req)
}

// cutFrame removes the first field of an encoded AttachRequest, if that is a frame.
func cutFrame(b []byte) (frame, rest []byte, ok bool) {
	if len(b) == 0 || uint64(b[0]) != protowire.EncodeTag(attachFrames, protowire.BytesType) {
		return nil, nil, false
	}
	frame, n := protowire.ConsumeBytes(b[1:])
	if n < 0 {
		return nil, nil, false
	}
	return frame, b[1+n:], true
}

// decodeFrame is a fast path that decodes the common fields of a pb.Frame from b into f. It returns
// false if b is malformed or has any other field, and the caller then uses package proto. method is
// the previous frame's method, whose string is reused if it is equal.
//
// The field that marks a chunk of a large request is left out on purpose. f shares one allocation
// with its whole batch, which a chunk would keep alive until its request is complete.
func decodeFrame(f *pb.Frame, b []byte, method string) bool {
	const varint, fixed, delimited = byte(protowire.VarintType), byte(protowire.Fixed64Type), byte(protowire.BytesType)
	var name, message []byte
	var level, relay uint64
	for len(b) > 0 {
		tag := b[0] // the field's number<<3 | its wire type; all of these fit in one byte
		value := b[1:]
		n := -1 // the size of the value; stays negative for any other tag
		switch tag {
		case 1<<3 | fixed:
			f.Group, n = protowire.ConsumeFixed64(value)
		case 2<<3 | varint:
			f.Session, n = protowire.ConsumeVarint(value)
		case 3<<3 | varint:
			f.SeqNum, n = protowire.ConsumeVarint(value)
		case 4<<3 | varint:
			f.Outstanding, n = protowire.ConsumeVarint(value)
		case 5<<3 | delimited:
			name, n = protowire.ConsumeBytes(value)
			if string(name) != method {
				method = string(name)
				if !utf8.ValidString(method) {
					return false
				}
			}
			f.Method = method
		case frameMessage<<3 | delimited:
			message, n = protowire.ConsumeBytes(value)
		case 8<<3 | varint:
			level, n = protowire.ConsumeVarint(value)
		case 9<<3 | varint:
			f.TimeoutUs, n = protowire.ConsumeVarint(value)
		case 10<<3 | varint:
			relay, n = protowire.ConsumeVarint(value)
		case 12<<3 | varint:
			f.ReadId, n = protowire.ConsumeVarint(value)
		}
		if n < 0 {
			return false
		}
		b = value[n:]
	}

	// Copy the message, because the caller reuses b.
	f.Message = bytes.Clone(message)
	f.Level = pb.Level(level)
	f.Relay = protowire.DecodeBool(relay)
	return true
}
