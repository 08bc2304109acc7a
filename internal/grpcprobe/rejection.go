package grpcprobe

import (
	"encoding/binary"
	"io"
	"reflect"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
)

// BeforeRejection makes the RecvMsg of a server's stream call f before it fails for a message that
// exceeds the receive limit or cannot be unmarshalled. f receives the status, and the size of what
// gRPC has read. It may block, while other goroutines can still send. gRPC ends the RPC inside
// RecvMsg, so a server that reads ahead could otherwise not answer the earlier messages.
//
// Interceptors may have wrapped the stream, and no goroutine may be using it. If the probe fails,
// it changes nothing. The limits apply in either case.
func (p *Prober) BeforeRejection(stream grpc.ServerStream, f func(err error, heldBytes int)) {
	original := unwrap(reflect.ValueOf(stream), maxWrappers)
	if original == nil {
		return
	}
	if !hookRejections(original, f) {
		p.warn("serverStream", "an oversized or malformed request discards the unsent answers of its stream")
	}
}

// maxWrappers ends the search of unwrap if wrappers refer to each other.
const maxWrappers = 32

// unwrap returns gRPC's own stream from the fields of its wrappers, or nil.
func unwrap(v reflect.Value, depth int) any {
	for v.Kind() == reflect.Interface || v.Kind() == reflect.Pointer {
		v = v.Elem()
	}
	if v.Kind() != reflect.Struct || depth == 0 {
		return nil
	}

	for i := range v.NumField() {
		if inner := v.Field(i); inner.Type().Implements(streamType) {
			return unwrap(inner, depth-1)
		}
	}
	if v.Type().PkgPath() != streamType.PkgPath() || !v.CanAddr() {
		return nil
	}
	return reflect.NewAt(v.Type(), v.Addr().UnsafePointer()).Interface()
}

var streamType = reflect.TypeFor[grpc.ServerStream]()

// hookRejections wraps the three stages of a stream's RecvMsg, and reports whether it found them.
func hookRejections(stream any, f func(err error, heldBytes int)) bool {
	limit := field(stream, "maxReceiveMessageSize")
	reader := field(stream, "p.r")
	decompressor := field(stream, "decompressorV1")
	codec := field(stream, "codec")
	if !limit.CanInt() || !hasMethodsOf[messageReader](reader) || !hasMethodsOf[encoding.Compressor](decompressor) ||
		!hasMethodsOf[Codec](codec) {
		return false
	}

	hook := rejectionHook{limit: limit.Int(), notify: f}
	if r, ok := reader.Interface().(messageReader); ok {
		reader.Set(reflect.ValueOf(hookedReader{r, hook}))
	}
	if d, ok := decompressor.Interface().(encoding.Compressor); ok {
		decompressor.Set(reflect.ValueOf(hookedDecompressor{d, hook}))
	}
	if c, ok := codec.Interface().(Codec); ok {
		codec.Set(reflect.ValueOf(hookedCodec{c, hook}))
	}
	return true
}

// hasMethodsOf reports whether v is an interface with exactly the methods of the interface T.
func hasMethodsOf[T any](v reflect.Value) bool {
	want := reflect.TypeFor[T]()
	return v.Kind() == reflect.Interface && v.Type().Implements(want) && want.Implements(v.Type())
}

// rejectionHook reports errors with the codes and texts that gRPC is about to use.
type rejectionHook struct {
	limit  int64 // in bytes
	notify func(err error, heldBytes int)
}

// messageReader is the form in which a stream holds its transport.
type messageReader interface {
	ReadMessageHeader(header []byte) error
	Read(n int) (mem.BufferSlice, error)
}

type hookedReader struct {
	messageReader
	rejectionHook
}

// ReadMessageHeader reads the prefix of a gRPC message: a flag, and the length in four bytes.
func (r hookedReader) ReadMessageHeader(header []byte) error {
	const prefixSize = 5
	if err := r.messageReader.ReadMessageHeader(header); err != nil || len(header) != prefixSize {
		return err
	}

	if size := int64(binary.BigEndian.Uint32(header[1:])); size > r.limit {
		r.notify(status.Errorf(codes.ResourceExhausted,
			"grpc: received message larger than max (%d vs. %d)", size, r.limit), 0)
	}
	return nil
}

type hookedDecompressor struct {
	encoding.Compressor
	rejectionHook
}

// Decompress implements encoding.Compressor.
func (d hookedDecompressor) Decompress(compressed io.Reader) (io.Reader, error) {
	r, err := d.Compressor.Decompress(compressed)
	if err != nil {
		return nil, err
	}
	return &decompressedMessage{rejectionHook: d.rejectionHook, reader: r}, nil
}

type decompressedMessage struct {
	rejectionHook
	reader io.Reader
	size   int64 // read so far
}

// Read implements io.Reader.
func (m *decompressedMessage) Read(b []byte) (int, error) {
	n, err := m.reader.Read(b)
	hadRoom := m.size <= m.limit
	m.size += int64(n)
	if hadRoom && m.size > m.limit {
		m.notify(status.Errorf(codes.ResourceExhausted,
			"grpc: received message after decompression larger than max %d", m.limit), int(m.size))
	}
	return n, err
}

// Close implements io.Closer, with which gRPC returns a decompressor to its pool.
func (m *decompressedMessage) Close() error {
	if closer, ok := m.reader.(io.Closer); ok {
		return closer.Close()
	}
	return nil
}

type hookedCodec struct {
	Codec
	rejectionHook
}

// Unmarshal implements Codec.
func (c hookedCodec) Unmarshal(data mem.BufferSlice, v any) error {
	err := c.Codec.Unmarshal(data, v)
	if err != nil {
		c.notify(status.Errorf(codes.Internal, "grpc: failed to unmarshal the received message: %v", err), data.Len())
	}
	return err
}
