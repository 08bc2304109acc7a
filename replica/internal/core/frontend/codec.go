package frontend

import (
	"bytes"
	"errors"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/grpcprobe"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// checkCodec verifies that the server's codec passes encoded messages through unchanged. forced is
// the codec of grpc.ForceServerCodec, or nil.
func checkCodec(forced grpcprobe.Codec) error {
	var err error
	if forced != nil {
		err = roundTripBuffers(forced)
	} else if c := encoding.GetCodec("proto"); c != nil {
		err = roundTrip(c.Marshal, c.Unmarshal)
	} else {
		err = roundTripBuffers(encoding.GetCodecV2("proto"))
	}
	if err != nil {
		return fmt.Errorf("replica: the server's codec is not supported: %w; make it fall back to "+
			"google.golang.org/protobuf/proto for unknown types, or remove grpc.ForceServerCodec and register "+
			"it under a name other than proto", err)
	}
	return nil
}

func roundTripBuffers(c grpcprobe.Codec) error {
	marshal := func(v any) ([]byte, error) {
		data, err := c.Marshal(v)
		defer data.Free()
		return data.Materialize(), err
	}
	return roundTrip(marshal, func(b []byte, v any) error {
		return c.Unmarshal(mem.BufferSlice{mem.SliceBuffer(b)}, v)
	})
}

// roundTrip returns an error unless a codec passes a sample message through unchanged.
func roundTrip(marshal func(any) ([]byte, error), unmarshal func([]byte, any) error) (err error) {
	defer func() {
		if p := recover(); p != nil { // codecs often have unchecked type assertions
			err = fmt.Errorf("panic: %v", p)
		}
	}()
	var sent, received wire.Raw
	sent.Init([]byte("\x0a\x06sample"))
	received.Init(nil)
	encoded, err := marshal(&sent)
	if err != nil {
		return err
	}
	if err := unmarshal(encoded, &received); err != nil {
		return err
	}
	if !bytes.Equal(encoded, sent.Bytes) || !bytes.Equal(received.Bytes, sent.Bytes) {
		return errors.New("it does not use the protobuf wire format")
	}
	return nil
}

// protocolStream prepares a stream of the Connection service. Clients request wire.Codec for it,
// but a forced codec takes precedence, and is known to accept only wire.Raw.
func (s *Server) protocolStream(ss grpc.ServerStream) grpc.ServerStream {
	if s.codecForced.Load() {
		return encodedStream{ss}
	}
	return ss
}

// encodedStream passes only encoded messages to the codec.
type encodedStream struct{ grpc.ServerStream }

func (s encodedStream) SendMsg(v any) error {
	b, err := proto.Marshal(v.(proto.Message))
	if err != nil {
		return err
	}
	var raw wire.Raw
	raw.Init(b)
	return s.ServerStream.SendMsg(&raw)
}

func (s encodedStream) RecvMsg(v any) error {
	var raw wire.Raw
	raw.Init(nil)
	if err := s.ServerStream.RecvMsg(&raw); err != nil {
		return err
	}
	return proto.Unmarshal(raw.Bytes, v.(proto.Message))
}
