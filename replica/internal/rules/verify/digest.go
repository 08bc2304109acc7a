package verify

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Digest summarizes handler output in two parts: the messages, and the rest (status and metadata).
type Digest struct{ Messages, Rest uint32 }

// Plus returns the sum of d and e.
func (d Digest) Plus(e Digest) Digest { return Digest{d.Messages + e.Messages, d.Rest + e.Rest} }

// Minus returns the difference of d and e.
func (d Digest) Minus(e Digest) Digest { return Digest{d.Messages - e.Messages, d.Rest - e.Rest} }

// CodeBits is the number of low bits of Digest.Rest that depend on status codes only. Addition and
// multiplication never carry downwards, so this also holds for sums and differences of digests.
const CodeBits = 12

// portableBits is the number of low bits of Digest.Messages that do not depend on how the messages
// are encoded. Like CodeBits, it also holds for sums and differences.
const portableBits = 20

// MessageDigest returns the digest of a message, given its wire.PortableSum and the CRC of its
// wire.KnownFields.
func MessageDigest(portable, crc uint32) Digest {
	return Digest{Messages: portable + crc<<portableBits}
}

// portable returns the part of d that is equal in releases with different protobuf schemas.
func (d Digest) portable() Digest { return Digest{d.Messages % (1 << portableBits), d.Rest} }

// significant reports whether a difference of two digests involves messages or status codes, rather
// than only metadata or the text and details of errors.
func (d Digest) significant() bool { return d.Messages != 0 || d.Rest%(1<<CodeBits) != 0 }

// weighted scales d by a factor derived from order number k, so that swapping the outputs of two
// entries changes the sum.
func (d Digest) weighted(k orderstate.OrderNum) Digest {
	odd := 2*uint32(k) + 1
	return Digest{d.Messages * odd, d.Rest * odd}
}

// Encode returns the wire form of d.
func (d Digest) Encode() uint64 { return uint64(d.Messages)<<32 | uint64(d.Rest) }

// DecodeDigest is the inverse of Encode.
func DecodeDigest(number uint64) Digest { return Digest{uint32(number >> 32), uint32(number)} }

// MaxDigests is the number of recent entries whose digests a replica keeps.
const MaxDigests = 4096

// Sums holds the running sum of the output digests at each recent entry. Read-only calls are not
// included.
type Sums struct {
	first orderstate.OrderNum // the oldest kept entry
	last  orderstate.OrderNum // the newest completed entry
	ring  [MaxDigests]prefixSum
}

// prefixSum is the sum of the digests up to and including an entry.
type prefixSum struct {
	sum    Digest
	method *string // the method that the entry ran, or nil
}

// Record stores the digest of entry k, unless k is already recorded. method may be nil.
func (d *Sums) Record(k orderstate.OrderNum, digest Digest, method *string) {
	if k <= d.last {
		return
	}

	for d.last < k { // skipped entries had no output
		sum := d.ring[d.last%MaxDigests].sum
		d.last++
		d.ring[d.last%MaxDigests] = prefixSum{sum: sum}
	}

	d.ring[k%MaxDigests] = prefixSum{d.ring[k%MaxDigests].sum.Plus(digest.weighted(k)), method}
	d.first = max(d.first, d.last-min(d.last, MaxDigests-1))
}

// Reset discards all digests and continues from sum at entry k.
func (d *Sums) Reset(k orderstate.OrderNum, sum Digest) {
	d.first = k
	d.last = k
	d.ring[k%MaxDigests] = prefixSum{sum: sum}
}

// Last returns the newest entry that has a digest.
func (d *Sums) Last() orderstate.OrderNum {
	return d.last
}

// Newest returns the sum at the newest entry, or at every kept entry if all is set. It reuses
// the storage of into, which may be nil.
func (d *Sums) Newest(all bool, into []uint64) (last orderstate.OrderNum, sums []uint64) {
	first := d.last
	if all {
		first = d.first
	}
	sums = slices.Grow(into[:0], int(d.last-first+1))
	for k := first; k <= d.last; k++ {
		sums = append(sums, d.ring[k%MaxDigests].sum.Encode())
	}
	return d.last, sums
}

// At returns the sum at entry k, and whether it is kept.
func (d *Sums) At(k orderstate.OrderNum) (sum Digest, ok bool) {
	return d.ring[k%MaxDigests].sum, k >= d.first && k <= d.last
}

// Method returns the method that entry k ran. The entry must be kept.
func (d *Sums) Method(k orderstate.OrderNum) string {
	if m := d.ring[k%MaxDigests].method; m != nil {
		return *m
	}
	return ""
}

// upTo returns the kept sums of the entries from first to last.
func (d *Sums) upTo(last orderstate.OrderNum) (first orderstate.OrderNum, sums []prefixSum) {
	for k := d.first; k <= last; k++ {
		sums = append(sums, d.ring[k%MaxDigests])
	}
	return d.first, sums
}
