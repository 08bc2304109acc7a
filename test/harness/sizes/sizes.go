// Package sizes draws the sizes of messages for the suites that generate calls. Most faults that
// depend on a size lie next to a threshold, so the distribution favors those of the library and of
// gRPC.
package sizes

import (
	"math"
	"math/rand/v2"

	"github.com/understudy-rpc/understudy/internal/wire"
)

const (
	kib = 1 << 10
	mib = 1 << 20
)

// The thresholds, in bytes, by the cost of testing them.
var (
	small = []int{
		128,               // a length takes a second byte
		1 * kib,           // gRPC pools buffers
		4 * kib,           // a payload is not copied; a stock call gets its own session
		8 * kib,           // metadata of a multiplexed call
		16 * kib,          // an HTTP/2 frame
		32 * kib,          // gRPC's write buffer; half a window
		64 * kib,          // the window of a stream, ours and gRPC's
		wire.MaxInMessage, // a multiplexed call
		128 * kib,         // gRPC's window plus its write quota
	}
	large = []int{wire.ChunkSize, 512 * kib, wire.StreamWindow}
)

// DefaultLimit is the largest message that gRPC receives by default, in bytes.
const DefaultLimit = 4 * mib

// Draw returns a size between 0 and slightly above [DefaultLimit]. The mean is about 50 KiB.
func Draw(r *rand.Rand) int {
	switch p := r.IntN(1000); {
	case p < 100:
		return 0
	case p < 450:
		return r.IntN(40)
	case p < 650:
		return int(math.Exp2(17 * r.Float64()))
	case p < 965:
		return Near(r, small[r.IntN(len(small))])
	case p < 996:
		return Near(r, large[r.IntN(len(large))])
	}
	return Near(r, DefaultLimit)
}

// Near returns a size that is next to threshold, or within the size of an envelope around it.
func Near(r *rand.Rand, threshold int) int {
	if r.IntN(2) == 0 {
		return threshold - 1 + r.IntN(3)
	}
	return max(0, threshold-100+r.IntN(120))
}
