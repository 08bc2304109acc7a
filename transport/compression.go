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
