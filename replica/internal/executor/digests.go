package executor

import (
	"encoding/binary"
	"hash/crc32"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/replies"
)

// Digest summarizes handler output in two parts: the messages, and the rest (status and metadata).
type Digest struct{ messages, rest uint32 }

func (d Digest) plus(e Digest) Digest  { return Digest{d.messages + e.messages, d.rest + e.rest} }
func (d Digest) minus(e Digest) Digest { return Digest{d.messages - e.messages, d.rest - e.rest} }

// codeBits is the number of low bits of Digest.rest that depend on status codes only. Addition and
// multiplication never carry downwards, so this also holds for sums and differences of digests.
const codeBits = 12

// significant reports whether a difference of two digests involves messages or status codes, rather
// than only metadata or the text and details of errors.
func (d Digest) significant() bool { return d.messages != 0 || d.rest%(1<<codeBits) != 0 }

// weighted scales d by a factor derived from order number k, so that swapping the outputs of two
// entries changes the sum.
func (d Digest) weighted(k orderstate.OrderNum) Digest {
	odd := 2*uint32(k) + 1
	return Digest{d.messages * odd, d.rest * odd}
}

// encode returns the wire form of d.
func (d Digest) encode() uint64         { return uint64(d.messages)<<32 | uint64(d.rest) }
func decodeDigest(number uint64) Digest { return Digest{uint32(number >> 32), uint32(number)} }

// MaxDigests is the number of recent entries whose digests a replica retains.
const MaxDigests = 4096

// Digests holds the running sum of the output digests at each recent entry. Replicas compare the
// sums to enforce the determinism rule. Read-only calls are not included.
type Digests struct {
	mu    sync.Mutex          // guards the fields below
	first orderstate.OrderNum // the oldest retained entry
	last  orderstate.OrderNum // the newest completed entry
	ring  [MaxDigests]prefixSum
}

// prefixSum is the sum of the digests up to and including an entry.
type prefixSum struct {
	sum    Digest
	method *string // the method that the entry ran, or nil
}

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
	d.digest = d.digest.plus(Digest{sum, d.hashStatus(0, r)<<codeBits + r.Code()})
}

// addEffect adds the digest of a side effect's request to the current digest.
func (d *stepOutput) addEffect(sum uint32) {
	d.digest.messages += sum
	d.add(sum, nil, 0)
}

// addWrites adds committed writes to the current digest. Their bytes must match in order too.
func (d *stepOutput) addWrites(writes []byte) {
	sum := crc32.Checksum(writes, castagnoli)
	d.addEffect(sum)
	d.unordered += sum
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
		d.digest.rest += (end.Code() + 1) * (2*uint32(openedAt) + 1)
	}
	if part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE {
		d.digest.messages += sum
		d.add(sum, message, 0)
	} else {
		d.digest.rest += sum << codeBits
	}
}

// record stores the digest of entry k, unless k is already recorded. method may be nil.
func (d *Digests) record(k orderstate.OrderNum, digest Digest, method *string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if k <= d.last {
		return
	}
	for d.last < k { // skipped entries had no output
		sum := d.ring[d.last%MaxDigests].sum
		d.last++
		d.ring[d.last%MaxDigests] = prefixSum{sum: sum}
	}
	d.ring[k%MaxDigests] = prefixSum{d.ring[k%MaxDigests].sum.plus(digest.weighted(k)), method}
	d.first = max(d.first, d.last-min(d.last, MaxDigests-1))
}

// reset discards all digests and continues from sum at entry k.
func (d *Digests) reset(k orderstate.OrderNum, sum Digest) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.first, d.last = k, k
	d.ring[k%MaxDigests] = prefixSum{sum: sum}
}

// Last returns the newest entry that has a digest.
func (d *Digests) Last() orderstate.OrderNum {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.last
}

// Newest returns the sum at the newest entry, or at every retained entry if all is set. It reuses
// the storage of into, which may be nil.
func (d *Digests) Newest(all bool, into []uint64) (last orderstate.OrderNum, sums []uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	first := d.last
	if all {
		first = d.first
	}
	sums = slices.Grow(into[:0], int(d.last-first+1))
	for k := first; k <= d.last; k++ {
		sums = append(sums, d.ring[k%MaxDigests].sum.encode())
	}
	return d.last, sums
}

// sum returns the sum at entry k, and whether it is retained.
func (d *Digests) sum(k orderstate.OrderNum) (sum Digest, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.ring[k%MaxDigests].sum, k >= d.first && k <= d.last
}

// method returns the method that entry k ran. The entry must be retained.
func (d *Digests) method(k orderstate.OrderNum) string {
	d.mu.Lock()
	defer d.mu.Unlock()
	if m := d.ring[k%MaxDigests].method; m != nil {
		return *m
	}
	return ""
}

// upTo returns the retained sums of the entries from first to last.
func (d *Digests) upTo(last orderstate.OrderNum) (first orderstate.OrderNum, sums []prefixSum) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for k := d.first; k <= last; k++ {
		sums = append(sums, d.ring[k%MaxDigests])
	}
	return d.first, sums
}
