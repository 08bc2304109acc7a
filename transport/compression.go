package transport

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
)

// compressorOf returns the compressor that opts select, or nil.
func compressorOf(opts []grpc.CallOption) (c encoding.Compressor) {
	for _, o := range opts {
		if o, ok := o.(grpc.CompressorCallOption); ok {
			c = encoding.GetCompressor(o.CompressorType)
		}
	}
	return c
}

// wireSize returns the size that gRPC compares with a limit when it transmits message: that after
// compression with c, which may be nil. It skips the work for a message far below the limit.
func wireSize(message []byte, c encoding.Compressor, limit int) int {
	const maxFraming = 1 << 10
	if c == nil || len(message) == 0 || 2*len(message)+maxFraming < limit {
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

// byteCounter is an io.Writer that only counts.
type byteCounter int

// Write implements io.Writer.
func (n *byteCounter) Write(b []byte) (int, error) {
	*n += byteCounter(len(b))
	return len(b), nil
}
