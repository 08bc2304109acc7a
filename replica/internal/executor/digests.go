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
)

// Digest is of what turns have said: of messages, and of the rest, which is how calls have ended,
// and metadata.
type Digest struct{ messages, rest uint32 }

func (d Digest) plus(e Digest) Digest  { return Digest{d.messages + e.messages, d.rest + e.rest} }
func (d Digest) minus(e Digest) Digest { return Digest{d.messages - e.messages, d.rest - e.rest} }

// codeBits is the number of low bits of Digest.rest that depend on status codes only. Addition and
// multiplication never carry downwards, so this also holds for sums and differences of digests.
const codeBits = 12

// significant reports whether a difference of two digests involves messages or status codes, rather
// than only metadata or the text and details of errors.
func (d Digest) significant() bool { return d.messages != 0 || d.rest%(1<<codeBits) != 0 }

func (r *Reply) code() uint32 { return uint32(r.st.GetCode()) }

// at is a turn's digest as it counts in the sum. That differs from place to place: so two turns
// that have said each other's words don't make up for it.
func (d Digest) weighted(k orderstate.OrderNum) Digest {
	odd := 2*uint32(k) + 1
	return Digest{d.messages * odd, d.rest * odd}
}

// number is a digest as it travels.
func (d Digest) encode() uint64         { return uint64(d.messages)<<32 | uint64(d.rest) }
func decodeDigest(number uint64) Digest { return Digest{uint32(number >> 32), uint32(number)} }

// MaxDigests is of how many turns a replica keeps the digests.
const MaxDigests = 4096

// Digests are the sums of what this replica's turns have said, up to each of the newest ones.
// Replicas whose handlers are deterministic have the same (R7). What is read between turns isn't in
// them.
type Digests struct {
	// Of the present turn; it belongs to who has that.
	turn    Digest
	output  output
	scratch []byte

	mu    sync.Mutex          // guards what follows
	first orderstate.OrderNum // the oldest one that is kept
	last  orderstate.OrderNum // the newest turn that is over
	ring  [MaxDigests]prefixSum
}

// summed is the sum up to a turn.
type prefixSum struct {
	sum    Digest
	method *string // whose turn it was; nil: nobody's
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// replies adds a unary call's reply to the present turn; nil: it has none.
func (d *Digests) addReply(r *Reply) {
	if r == nil {
		return
	}
	payload := r.Payload
	if r.canonical != nil {
		payload, r.canonical = r.canonical, nil
	}
	sum := crc32.Checksum(payload, castagnoli)
	d.output.add(sum, payload, r.code())
	d.turn = d.turn.plus(Digest{sum, d.hashStatus(0, r)<<codeBits + r.code()})
}

// asks adds what the present turn asks for outside its group.
func (d *Digests) addEffect(sum uint32) {
	d.turn.messages += sum
	d.output.add(sum, nil, 0)
}

// endsWith is a digest of how a call has ended, and of its metadata; it begins with another one.
func (d *Digests) hashStatus(sum uint32, r *Reply) uint32 {
	if r.st != nil {
		b, _ := proto.MarshalOptions{Deterministic: true}.Marshal(r.st) // it was checked when it was said
		sum = crc32.Update(sum, castagnoli, wire.Canonical(r.st, b))
	}
	if len(r.Header)+len(r.Trailer) > 0 {
		for _, md := range [...]map[string][]string{r.Header, r.Trailer} {
			b, _ := wire.MarshalMetadata(md)
			sum = crc32.Update(sum, castagnoli, binary.AppendUvarint(b, uint64(len(b))))
		}
	}
	return sum
}

// says adds an output of a streaming call to the present turn. It counts which one of its call's
// outputs it is, and not what other calls were told before: no caller sees that.
func (d *Digests) addOutput(openedAt orderstate.OrderNum, number uint64, part pb.StreamMessageType, message []byte, end *Reply) {
	d.scratch = binary.AppendUvarint(d.scratch[:0], uint64(openedAt))
	d.scratch = binary.AppendUvarint(d.scratch, number)
	d.scratch = binary.AppendUvarint(d.scratch, uint64(part))
	sum := crc32.Update(crc32.Checksum(d.scratch, castagnoli), castagnoli, message)
	if end != nil {
		d.output.add(uint32(openedAt), nil, end.code())
		sum = d.hashStatus(sum, end)
		d.turn.rest += (end.code() + 1) * (2*uint32(openedAt) + 1)
	}
	if part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE {
		d.turn.messages += sum
		d.output.add(sum, message, 0)
	} else {
		d.turn.rest += sum << codeBits
	}
}

// ends ends the present turn, of a method, or nobody's, unless it has ended.
func (d *Digests) endTurn(k orderstate.OrderNum, method *string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if k <= d.last {
		return
	}
	weighted := d.turn.weighted(k)
	d.turn = Digest{}
	for d.last < k { // those between have said nothing
		sum := d.ring[d.last%MaxDigests].sum
		d.last++
		d.ring[d.last%MaxDigests] = prefixSum{sum: sum}
	}
	d.ring[k%MaxDigests] = prefixSum{d.ring[k%MaxDigests].sum.plus(weighted), method}
	d.first = max(d.first, d.last-min(d.last, MaxDigests-1))
}

// begins makes it go on behind another replica's turn.
func (d *Digests) reset(k orderstate.OrderNum, sum Digest) {
	d.turn, d.output = Digest{}, output{}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.first, d.last = k, k
	d.ring[k%MaxDigests] = prefixSum{sum: sum}
}

// Last is the newest turn of which it has the digest.
func (d *Digests) Last() orderstate.OrderNum {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.last
}

// Newest is the sum up to the newest turn, or, if all are wanted, up to each that is kept. They are
// appended to into, which may be nil.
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

// sum is the sum up to a turn, if it is kept.
func (d *Digests) sum(k orderstate.OrderNum) (sum Digest, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.ring[k%MaxDigests].sum, k >= d.first && k <= d.last
}

// method names whose turn it was, of one that is kept.
func (d *Digests) method(k orderstate.OrderNum) string {
	d.mu.Lock()
	defer d.mu.Unlock()
	if m := d.ring[k%MaxDigests].method; m != nil {
		return *m
	}
	return ""
}

// upTo returns the sums that are kept up to a turn, and of which turn the first one is.
func (d *Digests) upTo(last orderstate.OrderNum) (first orderstate.OrderNum, sums []prefixSum) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for k := d.first; k <= last; k++ {
		sums = append(sums, d.ring[k%MaxDigests])
	}
	return d.first, sums
}
