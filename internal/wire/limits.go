package wire

import "google.golang.org/grpc/encoding"

const (
	// MinMessageLimit is the smallest message size limit with which session streams work.
	MinMessageLimit = 1 << 20
	// DefaultReceiveLimit is gRPC's default limit for a received message, in bytes.
	DefaultReceiveLimit = 4 << 20
	// MaxRetryBuffer limits the requests that a client keeps until they are stable, in bytes.
	MaxRetryBuffer = 16 << 20

	// MaxHeaderListSize limits a header or a trailer on each connection that the library makes or
	// serves, in bytes. grpc-go has announced a default of 8 KiB, above which the receiver may
	// close the connection. A client would take that for a failure of the primary. An explicit
	// limit is also sent to the other side, which then fails only the oversized call.
	MaxHeaderListSize = 16 << 20
)

// MaxCompressedSize bounds the size of a message after compression, which enlarges random bytes.
func MaxCompressedSize(size int) int { return size + size/8 + 1<<10 }

// TransmittedSize returns the size of message that gRPC compares with a limit: that after
// compression with c, which may be nil. It skips the work for a message far below the limit.
func TransmittedSize(message []byte, c encoding.Compressor, limit int) int {
	if c == nil || len(message) == 0 || MaxCompressedSize(len(message)) <= limit {
		return len(message)
	}
	var size byteCounter
	w, err := c.Compress(&size)
	if err != nil { // gRPC will report that
		return len(message)
	}
	_, _ = w.Write(message) // byteCounter never fails
	_ = w.Close()
	return int(size)
}

// ReceivedSize returns the size of message that decides whether it exceeds a receive limit. gRPC
// applies that limit both before and after it decompresses the message with c, which may be nil.
func ReceivedSize(message []byte, c encoding.Compressor, limit int) int {
	if len(message) > limit {
		return len(message)
	}
	return max(len(message), TransmittedSize(message, c, limit))
}

// byteCounter is an io.Writer that only counts.
type byteCounter int

// Write implements io.Writer.
func (n *byteCounter) Write(b []byte) (int, error) {
	*n += byteCounter(len(b))
	return len(b), nil
}

// MaxMultiplexedSize returns the maximum size of a multiplexed request, in bytes. On a socket, a
// larger one would delay the stream's other calls. A replica's stream to itself copies no request.
func MaxMultiplexedSize(isLocal bool) int {
	if isLocal {
		return MaxMessage
	}
	return MaxInMessage
}
