package executor

import (
	"encoding/binary"
	"hash/crc32"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// knownFields returns the wire.KnownFields of m, given the result of Marshal. It is never nil.
func knownFields(m proto.Message, encoded []byte) []byte {
	if known := wire.KnownFields(m.ProtoReflect().Type(), encoded); known != nil {
		return known
	}
	return []byte{}
}

// addReply adds a unary reply, which may be nil, to the current digest.
func (d *stepOutput) addReply(r *replies.Reply) {
	if r == nil {
		return
	}

	known := r.Payload
	if r.Known != nil {
		known = r.Known
		r.Known = nil
	}

	d.addMessage(wire.PortableSum(r.Payload), crc32.Checksum(known, castagnoli), known, r.Code())

	// The status code has the low bits to itself, because releases must agree on it, but may differ
	// in their metadata and the text of their errors.
	d.digest.Rest += d.hashStatus(0, r)<<verify.CodeBits + r.Code()
}

// addMessage adds a message to the current digest and checksum, given its wire.PortableSum and the
// CRC and bytes of its wire.KnownFields. Only replicas of the same build must agree on the latter.
func (d *stepOutput) addMessage(portable, crc uint32, known []byte, code uint32) {
	d.digest = d.digest.Plus(verify.MessageDigest(portable, crc))
	d.add(portable, known, code)
}

// addEffect adds the request of a side effect to the current digest.
func (d *stepOutput) addEffect(e *turn.Effect) { d.addMessage(e.Digest, e.CRC, nil, 0) }

// addMarker makes the current digest differ from that of a replica that has run the step normally.
func (d *stepOutput) addMarker() { d.addMessage(1, 0, nil, 0) }

// addWrites adds committed writes to the current digest. Their bytes must match in order too.
func (d *stepOutput) addWrites(catalog *tables.Catalog, writes tables.Writes) {
	portable, crc := catalog.Sum(writes)
	d.addWritesSum(writes, portable, crc)
}

// addLoggedWrites is like addWrites for those of an outcome. Every release has the same bytes, so
// they need no parsing.
func (d *stepOutput) addLoggedWrites(writes tables.Writes) {
	d.addWritesSum(writes, crc32.Checksum(writes, castagnoli), 0)
}

func (d *stepOutput) addWritesSum(writes tables.Writes, portable, crc uint32) {
	d.addMessage(portable, crc, nil, 0)
	d.unordered += portable + crc
	d.writes = writes
}

// hashStatus extends the CRC sum with the status and metadata of r.
func (d *stepOutput) hashStatus(sum uint32, r *replies.Reply) uint32 {
	if r.Status != nil {
		b, _ := proto.MarshalOptions{Deterministic: true}.Marshal(r.Status) // validated by Sanitize
		sum = crc32.Update(sum, castagnoli, wire.Canonical(r.Status, b))
	}
	if len(r.Header)+len(r.Trailer) > 0 {
		for _, md := range [...]map[string][]string{r.Header, r.Trailer} {
			b, _ := wire.MarshalMetadata(md)
			sum = crc32.Update(sum, castagnoli, binary.AppendUvarint(b, uint64(len(b))))
		}
	}
	return sum
}

// addOutput adds a stream output to the current digest. The result depends on the output's position
// in its stream, but not on the interleaving of streams, which no client can observe.
// known is the wire.KnownFields of message.
func (d *stepOutput) addOutput(
	openedAt orderstate.OrderNum, number uint64, part pb.StreamMessageType, message, known []byte, end *replies.Reply,
) {
	d.scratch = binary.AppendUvarint(d.scratch[:0], uint64(openedAt))
	d.scratch = binary.AppendUvarint(d.scratch, number)
	d.scratch = binary.AppendUvarint(d.scratch, uint64(part))
	position := crc32.Checksum(d.scratch, castagnoli)
	sum := crc32.Update(position, castagnoli, known)

	// The final status. Its code is weighted by the stream, so that two streams cannot swap their
	// codes unnoticed.
	if end != nil {
		d.add(uint32(openedAt), nil, end.Code())
		sum = d.hashStatus(sum, end)
		d.digest.Rest += (end.Code() + 1) * (2*uint32(openedAt) + 1)
	}

	// Releases must agree on messages. They may differ in metadata and the text of errors, which
	// therefore go to the bits above the status codes.
	if part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE {
		d.scratch = binary.LittleEndian.AppendUint32(d.scratch[:0], wire.PortableSum(message))
		d.addMessage(crc32.Update(position, castagnoli, d.scratch), sum, known, 0)
	} else {
		d.digest.Rest += sum << verify.CodeBits
	}
}
