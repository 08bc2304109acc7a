package wire

const (
	// MinMessageLimit is the smallest message size limit with which session streams work.
	MinMessageLimit = 1 << 20
	// DefaultReceiveLimit is gRPC's default limit for a received message, in bytes.
	DefaultReceiveLimit = 4 << 20
)

// MaxCompressedSize bounds the size of a message after compression, which enlarges random bytes.
func MaxCompressedSize(size int) int { return size + size/64 + 64 }
