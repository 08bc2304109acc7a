package verify

import (
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// A checksum summarizes the output of one log entry, so that a later replay can be verified. The
// high 32 bits cover status codes and the wire.PortableSum of messages, on which all releases must
// agree. The low 32 bits cover status codes and the bytes of messages, but ignore their order.
// Error text and metadata are excluded because they vary between compatible builds. Journals store
// checksums: changing their definition changes the disk format.

// NoChecksum marks an entry whose checksum is unknown.
const NoChecksum uint64 = 0

// Checksum combines the two parts of a checksum. parked means that the step left its turn waiting
// for a side effect. The result is never NoChecksum.
func Checksum(portable, unordered uint32, parked bool) uint64 {
	if parked {
		return uint64(portable)<<32 | uint64(unordered<<2|2)
	}
	return uint64(portable)<<32 | uint64(unordered<<1|1)
}

// streamWritesBit is set in the checksum of every parked step, and by MarkStreamWrites.
const streamWritesBit = 2

// MarkStreamWrites records in a checksum whether a streaming handler may have changed the state in
// its step. A replica that lacks such a handler learns from that whether it has missed writes.
func MarkStreamWrites(checksum uint64, mayHaveWritten bool) uint64 {
	if mayHaveWritten || IsParked(checksum) {
		return checksum | streamWritesBit
	}
	return checksum &^ streamWritesBit
}

// mayHaveStreamWrites returns what MarkStreamWrites has recorded. It is true for NoChecksum.
func mayHaveStreamWrites(checksum uint64) bool {
	return checksum == NoChecksum || checksum&streamWritesBit != 0
}

// IsFinal reports whether the step with a checksum ended its turn. It is false for NoChecksum.
func IsFinal(checksum uint64) bool { return checksum&1 != 0 }

// IsParked reports whether the step with a checksum parked its turn. It is false for NoChecksum.
func IsParked(checksum uint64) bool { return checksum != NoChecksum && !IsFinal(checksum) }

// Reordered reports whether the outputs behind two checksums differ only in the order of their
// bytes, as two listings of the same map do. It ignores the mark of MarkStreamWrites, which is no
// output.
func Reordered(a, b uint64) bool { return uint32(a^b)&^streamWritesBit == 0 }

// equivalent reports whether the outputs behind two checksums differ only in their encoding.
func equivalent(a, b uint64) bool { return a>>32 == b>>32 && IsFinal(a) == IsFinal(b) }

// Result describes the output of a replayed entry.
type Result struct {
	OrderNum orderstate.OrderNum
	Method   string // empty if the entry ran no method
	Checksum uint64
	Failed   bool   // a handler returned an error
	Defect   string // if not empty, why the replay cannot match, whatever the checksum
	// Unresumed, if not empty, describes a stream whose handler may have run in only one of the
	// two executions of the entry.
	Unresumed string
	// IsSkipped means that an operator has skipped a handler in the entry.
	IsSkipped bool
	// IsPromotion means that the entry makes the state of a promoted replica the group's.
	IsPromotion bool
	// Rows names the rows that the entry has written. It may be nil, and must not be retained.
	Rows fmt.Stringer
}

// Difference describes how r, the result of replaying an entry, differs from the original
// execution. want is the checksum of that execution's output, which any release may have computed.
// It returns "" if no difference is known.
func (r Result) Difference(want uint64) string {
	switch {
	// The first two cases count even if the checksums agree.
	case r.Defect != "": // the replay could not apply the entry, for example for lack of a migration
		return r.Defect
	case r.IsPromotion:
		return "an operator promoted a replica here, whose state may not follow from the earlier entries"
	case want == NoChecksum || equivalent(want, r.Checksum):
		// There is nothing to compare with, or at most the encoding differs.
		return ""

	// The checksums differ. The remaining cases choose the most specific explanation.
	case r.Unresumed != "": // a streaming handler could not be resumed from a checkpoint
		return r.Unresumed
	case IsParked(want) && IsFinal(r.Checksum): // only the replayed handler has returned
		return "the original handler waited for a side effect or a nested call here"
	default:
		return "the messages, the rows or the status code"
	}
}

// ChecksumLog holds the checksums that primaries computed for a range of entries.
type ChecksumLog struct {
	base   orderstate.OrderNum // values[0] belongs to entry base+1
	values []uint64
}

// checksumSlack is how many checksums are kept for entries already compacted from the log, because
// those checksums may not have been sent or journaled yet.
const checksumSlack = 1 << 13

// Last returns the order number at which the log ends.
func (l *ChecksumLog) Last() orderstate.OrderNum { return l.base + orderstate.OrderNum(len(l.values)) }

// MaxGap limits how many skipped entries Put pads with NoChecksum. It is twice the log's capacity.
const MaxGap = 1 << 19

// Put stores the checksums of consecutive entries. It never replaces a known checksum.
func (l *ChecksumLog) Put(first orderstate.OrderNum, values ...uint64) {
	for i, v := range values {
		k := first + orderstate.OrderNum(i)
		if k <= l.base { // already compacted
			continue
		}

		// Start again after a large gap, whose padding could take any amount of memory.
		if k > l.Last() && k-l.Last() > MaxGap {
			l.base = k - 1
			l.values = nil
		}

		for l.Last() < k {
			l.values = append(l.values, NoChecksum)
		}
		if p := &l.values[k-l.base-1]; *p == NoChecksum {
			*p = v
		}
	}
}

// Get returns the checksum of entry k, or NoChecksum.
func (l *ChecksumLog) Get(k orderstate.OrderNum) uint64 {
	if k <= l.base || k > l.Last() {
		return NoChecksum
	}
	return l.values[k-l.base-1]
}

// Range returns a copy of at most limit checksums of the entries in (after, upTo], and the order
// number of the first.
func (l *ChecksumLog) Range(after, upTo orderstate.OrderNum, limit int) (orderstate.OrderNum, []uint64) {
	after = max(after, l.base)
	upTo = min(upTo, l.Last())
	if after >= upTo {
		return after + 1, nil
	}
	values := l.values[after-l.base : upTo-l.base]
	return after + 1, slices.Clone(values[:min(len(values), limit)])
}

// Reset empties the log, which then continues after entry k.
func (l *ChecksumLog) Reset(k orderstate.OrderNum) {
	l.base = k
	l.values = nil
}

// Truncate removes the checksums of the entries after k.
func (l *ChecksumLog) Truncate(k orderstate.OrderNum) {
	if k < l.Last() {
		l.values = l.values[:max(k, l.base)-l.base]
	}
}

// Compact removes the checksums that precede entry k by more than checksumSlack.
func (l *ChecksumLog) Compact(k orderstate.OrderNum) {
	if k >= l.base+2*checksumSlack {
		k -= checksumSlack
		l.base, l.values = k, slices.Delete(l.values, 0, int(min(k, l.Last())-l.base))
	}
}
