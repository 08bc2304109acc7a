package main

import (
	"errors"
	"net/http"
	"strings"

	"connectrpc.com/connect"
	"connectrpc.com/vanguard"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// newTranscoder returns a handler that translates HTTP/JSON requests into calls of a service of s.
func newTranscoder(service string, s *grpc.Server) (http.Handler, error) {
	// Replicas exchange requests in the binary encoding, so vanguard must not pass JSON through.
	transcoder, err := vanguard.NewTranscoder([]*vanguard.Service{
		vanguard.NewService(service, s,
			vanguard.WithTargetProtocols(vanguard.ProtocolGRPC), vanguard.WithTargetCodecs(vanguard.CodecProto),
			vanguard.WithNoTargetCompression(), vanguard.WithMaxMessageBufferBytes(4<<20)),
	}, vanguard.WithCodec(newStrictJSON))
	if err != nil {
		return nil, err
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// vanguard does not pass an empty body to the codec, and answers it with status 500.
		if r.ContentLength == 0 && r.Method == http.MethodPost && r.Header.Get("Connect-Protocol-Version") != "" &&
			strings.HasPrefix(r.Header.Get("Content-Type"), "application/json") {
			_ = connect.NewErrorWriter().Write(w, r, invalidArgument(errors.New("the body is empty; send {}")))
			return
		}
		transcoder.ServeHTTP(w, r)
	}), nil
}

// strictJSON rejects JSON that does not match the message with InvalidArgument. vanguard's default
// codec ignores a misspelt field or enum value, so the call executes with zero in its place. It
// answers other mistakes with status 500, which clients retry.
type strictJSON struct{ *vanguard.JSONCodec }

func newStrictJSON(types vanguard.TypeResolver) vanguard.Codec {
	c := vanguard.NewJSONCodec(types)
	c.UnmarshalOptions.DiscardUnknown = false
	return strictJSON{c}
}

// Unmarshal implements vanguard.Codec.
func (c strictJSON) Unmarshal(data []byte, m proto.Message) error {
	return invalidArgument(c.JSONCodec.Unmarshal(data, m))
}

// UnmarshalField implements vanguard.RESTCodec, for methods with a google.api.http option.
func (c strictJSON) UnmarshalField(data []byte, m proto.Message, field protoreflect.FieldDescriptor) error {
	return invalidArgument(c.JSONCodec.UnmarshalField(data, m, field))
}

func invalidArgument(err error) error {
	if err == nil {
		return nil
	}
	return connect.NewError(connect.CodeInvalidArgument, err)
}
