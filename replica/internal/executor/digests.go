package executor

import (
	"encoding/binary"
	"hash/crc32"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/replies"
	"github.com/understudy-rpc/understudy/replica/internal/verify"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// addReply adds a unary reply, which may be nil, to the current digest.
func (d *stepOutput) addReply(r *replies.Reply) {
	if r == nil {
		return
	}
	payload := r.Payload
	if r.Canonical != nil {
		payload, r.Canonical = r.Canonical, nil
	}
	sum := crc32.Checksum(payload, castagnoli)
	d.add(sum, payload, r.Code())
	d.digest = d.digest.Plus(verify.Digest{Messages: sum, Rest: d.hashStatus(0, r)<<verify.CodeBits + r.Code()})
}

// addEffect adds the digest of a side effect's request to the current digest.
func (d *stepOutput) addEffect(sum uint32) {
	d.digest.Messages += sum
	d.add(sum, nil, 0)
}

// addWrites adds committed writes to the current digest. Their bytes must match in order too.
func (d *stepOutput) addWrites(writes []byte) {
	sum := crc32.Checksum(writes, castagnoli)
	d.addEffect(sum)
	d.unordered += sum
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
func (d *stepOutput) addOutput(
	openedAt orderstate.OrderNum, number uint64, part pb.StreamMessageType, message []byte, end *replies.Reply,
) {
	d.scratch = binary.AppendUvarint(d.scratch[:0], uint64(openedAt))
	d.scratch = binary.AppendUvarint(d.scratch, number)
	d.scratch = binary.AppendUvarint(d.scratch, uint64(part))
	sum := crc32.Update(crc32.Checksum(d.scratch, castagnoli), castagnoli, message)
	if end != nil {
		d.add(uint32(openedAt), nil, end.Code())
		sum = d.hashStatus(sum, end)
		d.digest.Rest += (end.Code() + 1) * (2*uint32(openedAt) + 1)
	}
	if part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE {
		d.digest.Messages += sum
		d.add(sum, message, 0)
	} else {
		d.digest.Rest += sum << verify.CodeBits
	}
}
