package grpcprobe

import (
	"reflect"
	"runtime"
	"strings"

	"google.golang.org/grpc"
)

// grpc.SetSendCompressor and grpc.ClientSupportedCompressors fail unless the stream in the context
// has gRPC's private type. A value of that type cannot serve for the other functions, because its
// SendHeader needs a connection. The context of a call that is not an RPC therefore returns one to
// these two functions only.

// A CompressionStream is a stream of gRPC's own type that has no connection.
type CompressionStream interface {
	// SendCompress returns the name that was last given to grpc.SetSendCompressor, or "".
	SendCompress() string
}

const acceptedField = "clientAdvertisedCompressors"

// compressionStreamType is gRPC's transport.ServerStream, or nil if it cannot be found.
var compressionStreamType = func() (stream reflect.Type) {
	defer func() {
		if recover() != nil { // package reflect panics if a step below finds another kind of type
			stream = nil
		}
	}()
	conns, _ := reflect.TypeFor[grpc.Server]().FieldByName("conns")
	handleStreams, _ := conns.Type.Elem().Key().MethodByName("HandleStreams")
	stream = handleStreams.Type.In(1).In(0).Elem()
	newCompressionStream(stream, nil)
	return stream
}()

// NewCompressionStream returns a stream for a client with the given values of grpc-accept-encoding.
// It may only be called after NeedsCompressionStream has returned true.
func NewCompressionStream(accepted []string) CompressionStream {
	return newCompressionStream(compressionStreamType, accepted)
}

func newCompressionStream(t reflect.Type, accepted []string) CompressionStream {
	stream := reflect.New(t).Interface()
	field(stream, acceptedField).SetString(strings.Join(accepted, ","))
	return stream.(CompressionStream)
}

// NeedsCompressionStream reports whether the lookup of a context's stream, from which it must be
// called, is for one of the two functions. It returns false if gRPC's type cannot be found.
func NeedsCompressionStream() bool {
	if compressionStreamType == nil {
		return false
	}
	const prefix = "google.golang.org/grpc."
	var callers [4]uintptr
	afterLookup := false
	for skip := 3; ; skip += len(callers) { // omits runtime.Callers, this function and its caller
		n := runtime.Callers(skip, callers[:])
		for _, pc := range callers[:n] {
			name := runtime.FuncForPC(pc - 1).Name()
			if afterLookup {
				return name == prefix+"SetSendCompressor" || name == prefix+"ClientSupportedCompressors"
			}
			afterLookup = name == prefix+"ServerTransportStreamFromContext"
		}
		if n < len(callers) {
			return false
		}
	}
}
