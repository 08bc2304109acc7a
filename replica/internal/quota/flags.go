package quota

import (
	"math"
	"math/bits"
)

// Flags is the primary's decision for one log entry. The zero value allows everything. The values
// and the methods are part of the protocol.
type Flags uint8

const (
	// Exceeded refuses a call that grows the state, unless it has had a side effect. It saves the
	// entry of a Request that the primary would refuse.
	Exceeded Flags = 1 << iota
	// StopEffects refuses a call at its first side effect, unless its writes shrink the state.
	StopEffects
	// TrimRecords makes the call's idempotency record replace some that need no longer be kept.
	TrimRecords

	// The remaining bits hold 1 + the bit length of the allowance, or 0 if it is unlimited.
	allowanceShift = iota
	maxAllowance   = 1<<30 - 1
)

// OneMethod keeps a turn of a stream from waking the streams of other methods, which may have
// another Class than the one that the allowance is for. They continue in turns of their own. It
// shares the bit of StopEffects, because streams have no side effects.
const OneMethod = StopEffects

// Unlimited is the Allowance of a call that never has to send a Request.
const Unlimited = math.MaxInt

// withAllowance returns f with an allowance of bytes, rounded down to a power of two.
func (f Flags) withAllowance(bytes int) Flags {
	if bytes > maxAllowance {
		return f
	}
	return f | Flags(1+bits.Len(uint(max(bytes, 0))))<<allowanceShift
}

// Allowance returns the bytes by which a call may grow the state without a Request.
func (f Flags) Allowance() int {
	length := int(f>>allowanceShift) - 1
	if length < 0 {
		return Unlimited
	}
	return 1 << length / 2
}
