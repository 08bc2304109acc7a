// Package protocodec is a protobuf codec that does not depend on gRPC's codec registry. A program
// may replace the registered "proto" codec with one that accepts only its own message types, and
// gRPC does not export the original.
package protocodec

import (
	"fmt"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
)

// Codec implements encoding.CodecV2.
type Codec struct{}

// Name returns "", so that an RPC that forces the codec keeps the default content type.
func (Codec) Name() string { return "" }

// Marshal implements encoding.CodecV2.
func (Codec) Marshal(v any) (mem.BufferSlice, error) {
	m := MessageOf(v)
	if m == nil {
		return nil, errNotMessage(v)
	}
	size := proto.Size(m)
	options := proto.MarshalOptions{UseCachedSize: true}
	if mem.IsBelowBufferPoolingThreshold(size) {
		b, err := options.Marshal(m)
		return mem.BufferSlice{mem.SliceBuffer(b)}, err
	}
	pool := mem.DefaultBufferPool()
	b := pool.Get(size)
	var err error
	*b, err = options.MarshalAppend((*b)[:0], m)
	return mem.BufferSlice{mem.NewBuffer(b, pool)}, err
}

// Unmarshal implements encoding.CodecV2.
func (Codec) Unmarshal(data mem.BufferSlice, v any) error {
	m := MessageOf(v)
	if m == nil {
		return errNotMessage(v)
	}
	joined := data.MaterializeToBuffer(mem.DefaultBufferPool())
	defer joined.Free()
	return proto.Unmarshal(joined.ReadOnlyData(), m)
}

// MessageOf returns v as a message of the current protobuf API, or nil if it is not a message.
func MessageOf(v any) proto.Message {
	switch v := v.(type) {
	case proto.Message:
		return v
	case protoadapt.MessageV1:
		return protoadapt.MessageV2Of(v)
	}
	return nil
}

func errNotMessage(v any) error { return fmt.Errorf("%T is not a protobuf message", v) }
