package frontend

import (
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/grpcprobe"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// filterHeader passes the handler's encoded header through the interceptors. gRPC's own header has
// been sent by now, so SetHeader and SendHeader collect the result instead.
func (c *serverStream) filterHeader(encoded []byte) ([]byte, error) {
	header, err := wire.UnmarshalMetadata(encoded)
	if err != nil {
		return nil, err
	}
	c.swapFiltered(metadata.MD{})
	err = c.chain.SendHeader(metadata.Join(header)) // never nil, so that an interceptor can add keys
	return executor.HeaderBytes(c.swapFiltered(nil)), err
}

func (c *serverStream) swapFiltered(md metadata.MD) (old metadata.MD) {
	c.headerMu.Lock()
	defer c.headerMu.Unlock()
	old = c.filtered
	c.filtered = md
	return old
}

// collectHeader adds md to the result of filterHeader, and reports whether that is running.
// c.filtered is nil at all other times.
func (c *serverStream) collectHeader(md metadata.MD) bool {
	c.headerMu.Lock()
	defer c.headerMu.Unlock()
	if c.filtered != nil {
		c.filtered = metadata.Join(c.filtered, md)
	}
	return c.filtered != nil
}

// SetHeader implements grpc.ServerStream for interceptors.
func (c *serverStream) SetHeader(md metadata.MD) error {
	if c.collectHeader(md) {
		return nil
	}
	return c.ServerStream.SetHeader(md)
}

// SendHeader implements grpc.ServerStream for interceptors. Outside filterHeader, the header is an
// interceptor's own. A call has only one, so wire.FinalHeaderKey tells the client not to expect the
// handler's.
func (c *serverStream) SendHeader(md metadata.MD) error {
	if c.collectHeader(md) {
		return nil
	}
	err := c.ServerStream.SendHeader(metadata.Join(md, c.compressorHeader(), metadata.Pairs(wire.FinalHeaderKey, "")))
	if err == nil {
		c.headerSent.Store(true)
	}
	return err
}

// compressorHeader returns the metadata that names the compressor which the server has selected for
// the responses, or nil without compression. The client needs it to apply its receive limit, and
// gRPC does not reveal it there.
func (c *serverStream) compressorHeader() metadata.MD {
	// The RPC is from another replica, which has forwarded a read of a client without the library.
	if c.delegated != nil {
		return nil // the interceptors of a forwarded read cannot select one
	}

	name := grpcprobe.SendCompressor(c.ServerStream.Context())
	if name == "" {
		return nil
	}
	return metadata.Pairs(wire.CompressorKey, name)
}
