package executor

import (
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/orderstate"
)

// A checksum summarizes the output of one log entry, so that a later replay can be verified. The
// high 32 bits cover messages and status codes. The low 32 bits cover the same, but ignore the
// order of the bytes in a message. Error text and metadata are excluded because they vary between
// compatible builds. Journals store checksums: changing their definition changes the disk format.

// NoChecksum marks an entry whose checksum is unknown.
const NoChecksum uint64 = 0

// isFinal and isParked report how the step with a checksum ended. Both are false for NoChecksum.
func isFinal(checksum uint64) bool  { return checksum&1 != 0 }
func isParked(checksum uint64) bool { return checksum != NoChecksum && !isFinal(checksum) }

// Reordered reports whether the outputs behind two checksums differ only in the order of their
// bytes, as two listings of the same map do.
func Reordered(a, b uint64) bool { return uint32(a) == uint32(b) }

// Result describes the output of a replayed entry.
type Result struct {
	OrderNum orderstate.OrderNum
	Method   string // empty if the entry ran no method
	Checksum uint64
	Failed   bool   // a handler returned an error
	Defect   string // if not empty, why the replay cannot match, whatever the checksum
}

// stepOutput accumulates the digest and the checksum of a step.
type stepOutput struct {
	digest           Digest
	method           *string // if not nil, the streaming method that ran
	scratch          []byte
	exact, unordered uint32
	aborted          bool // the library or an operator ended the call, so an error is expected
	failed           bool
	defect           string
}

// add adds a message, given its CRC, and the status code that accompanies it.
func (d *stepOutput) add(crc uint32, message []byte, code uint32) {
	const spread = 0x9e3779b1 // scales the status code, so that a change in message length cannot cancel it out
	d.failed = d.failed || code != 0
	d.exact += crc + code*spread
	sum := uint32(len(message)) + code*spread
	t, m := castagnoli, message
	for ; len(m) >= 8; m = m[8:] { // unrolled, because every reply passes through here
		sum += t[m[0]] + t[m[1]] + t[m[2]] + t[m[3]] + t[m[4]] + t[m[5]] + t[m[6]] + t[m[7]]
	}
	for _, b := range m {
		sum += t[b]
	}
	d.unordered += sum
}

// checksum is odd if the step ended its turn, and never NoChecksum.
func (d *stepOutput) checksum(parked bool) uint64 {
	if parked {
		return uint64(d.exact)<<32 | uint64(d.unordered<<2|2)
	}
	return uint64(d.exact)<<32 | uint64(d.unordered<<1|1)
}

func (d *stepOutput) reset() { *d = stepOutput{scratch: d.scratch} }

// ChecksumLog holds the checksums that primaries computed for a range of entries. It is safe for
// concurrent use.
type ChecksumLog struct {
	mu     sync.Mutex
	base   orderstate.OrderNum // values[0] belongs to entry base+1
	values []uint64
}

// checksumSlack is how many checksums are kept for entries already compacted from the log, because
// those checksums may not have been sent or journaled yet.
const checksumSlack = 1 << 13

func (l *ChecksumLog) last() orderstate.OrderNum { return l.base + orderstate.OrderNum(len(l.values)) }

// Last returns the order number at which the log ends.
func (l *ChecksumLog) Last() orderstate.OrderNum {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.last()
}

// maxGap limits how many skipped entries Put pads with NoChecksum. It is twice the log's capacity.
const maxGap = 1 << 19

// Put stores the checksums of consecutive entries. It never replaces a known checksum.
func (l *ChecksumLog) Put(first orderstate.OrderNum, values ...uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i, v := range values {
		k := first + orderstate.OrderNum(i)
		if k <= l.base {
			continue
		}
		if k > l.last() && k-l.last() > maxGap {
			l.base, l.values = k-1, nil
		}
		for l.last() < k {
			l.values = append(l.values, NoChecksum)
		}
		if p := &l.values[k-l.base-1]; *p == NoChecksum {
			*p = v
		}
	}
}

// Get returns the checksum of entry k, or NoChecksum.
func (l *ChecksumLog) Get(k orderstate.OrderNum) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	if k <= l.base || k > l.last() {
		return NoChecksum
	}
	return l.values[k-l.base-1]
}

// Range returns a copy of at most limit checksums of the entries in (after, upTo], and the order
// number of the first.
func (l *ChecksumLog) Range(after, upTo orderstate.OrderNum, limit int) (orderstate.OrderNum, []uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	after, upTo = max(after, l.base), min(upTo, l.last())
	if after >= upTo {
		return after + 1, nil
	}
	values := l.values[after-l.base : upTo-l.base]
	return after + 1, slices.Clone(values[:min(len(values), limit)])
}

// Reset empties the log, which then continues after entry k.
func (l *ChecksumLog) Reset(k orderstate.OrderNum) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.base, l.values = k, nil
}

// Truncate removes the checksums of the entries after k.
func (l *ChecksumLog) Truncate(k orderstate.OrderNum) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if k < l.last() {
		l.values = l.values[:max(k, l.base)-l.base]
	}
}

// Compact removes the checksums that precede entry k by more than checksumSlack.
func (l *ChecksumLog) Compact(k orderstate.OrderNum) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if k >= l.base+2*checksumSlack {
		k -= checksumSlack
		l.base, l.values = k, slices.Delete(l.values, 0, int(min(k, l.last())-l.base))
	}
}
