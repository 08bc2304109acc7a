package quota

import (
	"math"
	"math/bits"
	"slices"
)

// Flags is the primary's decision for one log entry. The zero value allows everything. The values
// and the methods are part of the protocol.
type Flags uint8

const (
	// Exceeded refuses a call of class Add that grows the state.
	Exceeded Flags = 1 << iota
	// FinishOnly refuses a call at its first side effect, unless its writes are of class Finish.
	FinishOnly
	// TrimRecords makes the call's idempotency record replace some that need no longer be kept.
	TrimRecords

	// The remaining bits hold 1 + the bit length of the allowance, or 0 if it is unlimited.
	allowanceShift = iota
	maxAllowance   = 1<<30 - 1
)

// Unlimited is the Allowance of a call that never has to send a Request.
const Unlimited = math.MaxInt

// withAllowance returns f with an allowance of bytes, rounded down to a power of two.
func (f Flags) withAllowance(bytes int) Flags {
	if bytes > maxAllowance {
		return f
	}
	return f | Flags(1+bits.Len(uint(max(bytes, 0))))<<allowanceShift
}

// Allowance returns the bytes by which a call may grow the rows without a Request.
func (f Flags) Allowance() int {
	length := int(f>>allowanceShift) - 1
	if length < 0 {
		return Unlimited
	}
	return 1 << length / 2
}

// Refuses reports whether a call of class c is refused without a Request if it grows the state.
func (f Flags) Refuses(c Class) bool { return f&Exceeded != 0 && c == Add }

// AllowsEffect reports whether a call whose writes so far are of class c may start its first side
// effect.
func (f Flags) AllowsEffect(c Class) bool { return f&FinishOnly == 0 || c == Finish }

// In the entry of a stream, the bits streamClassMask are an index into streamClasses.
const streamClassMask = Exceeded | FinishOnly

var streamClasses = [...]Class{Add, Update, Lease, Finish}

// withStreamClass returns f with c, which must be in streamClasses, as the lowest class that may
// use the allowance.
func (f Flags) withStreamClass(c Class) Flags {
	return f&^streamClassMask | Flags(slices.Index(streamClasses[:], c))
}

// AllowsStream reports whether a stream's writes of class c may use the allowance.
func (f Flags) AllowsStream(c Class) bool { return c >= streamClasses[f&streamClassMask] }
