// Package codecs_test runs a group in a program that has replaced gRPC's protobuf codec. The codec
// registry is global, so these tests need their own binary and do not run in parallel.
package codecs_test

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"

	vtcodec "github.com/planetscale/vtprotobuf/codec/grpc"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

type echo struct{}

func (echo) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}
func (echo) Restore(io.Reader) error { return nil }

func (echo) unary(_ context.Context, m *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	return m, nil
}

func (echo) stream(s grpc.ServerStream) error {
	line, err := testservice.Receive(s)
	if err != nil {
		return err
	}
	return testservice.Send(s, line)
}

var echoDesc = testservice.Describe("codecs.Echo", testservice.Unary("Unary", echo.unary),
	testservice.Streaming[echo, *wrapperspb.StringValue, *wrapperspb.StringValue]("Stream", true, true, echo.stream))

func register(r grpc.ServiceRegistrar) replica.Snapshotter {
	r.RegisterService(&echoDesc, echo{})
	return echo{}
}

func registerCodec(t *testing.T, c encoding.Codec) {
	original := encoding.GetCodecV2("proto")
	t.Cleanup(func() { encoding.RegisterCodecV2(original) })
	encoding.RegisterCodec(c)
}

func checkFailover(t *testing.T, server grpc.ServerOption, call grpc.CallOption) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, register, understudytest.ServerOptions(server))
		conn := c.Dial("client", grpc.WithDefaultCallOptions(call))
		stream, err := conn.NewStream(t.Context(), &echoDesc.Streams[0], "/codecs.Echo/Stream")
		if err != nil {
			t.Fatal(err)
		}
		for i, text := range []string{"before", "after"} {
			if i > 0 {
				c.Kill(c.Primary())
			}
			reply := new(wrapperspb.StringValue)
			err := conn.Invoke(t.Context(), "/codecs.Echo/Unary", wrapperspb.String(text), reply)
			if err != nil || reply.Value != text {
				t.Fatalf("got %v, %v; want %q", reply, err, text)
			}
		}
		if err := testservice.Send(stream, "streamed"); err != nil {
			t.Fatal(err)
		}
		if got, err := testservice.Receive(stream); err != nil || got != "streamed" {
			t.Errorf("stream: got %q, %v", got, err)
		}
	})
}

func TestRegisteredVTProtobuf(t *testing.T) {
	registerCodec(t, vtcodec.Codec{})
	checkFailover(t, grpc.EmptyServerOption{}, grpc.EmptyCallOption{})
}

func TestForcedVTProtobuf(t *testing.T) {
	checkFailover(t, grpc.ForceServerCodec(vtcodec.Codec{}), grpc.ForceCodec(vtcodec.Codec{}))
}

type jsonCodec struct{}

func (jsonCodec) Name() string                    { return "proto" }
func (jsonCodec) Marshal(v any) ([]byte, error)   { return json.Marshal(v) }
func (jsonCodec) Unmarshal(b []byte, v any) error { return json.Unmarshal(b, v) }

func TestServeRejectsAnotherFormat(t *testing.T) {
	check := func(opts ...grpc.ServerOption) {
		t.Helper()
		r, err := replica.New(t.Context(), "etcd:///echo", replica.Stateless(),
			replica.WithStore(memory.NewStore()))
		if err != nil {
			t.Fatal(err)
		}
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		s := grpc.NewServer(append(interceptor.ServerOptions(r), opts...)...)
		register(r.Registrar(s))
		if err := r.Serve(t.Context(), s, lis); err == nil || !strings.Contains(err.Error(), "make it fall back") {
			t.Errorf("Serve returned %v, want an error with the remedy", err)
		}
	}
	check(grpc.ForceServerCodec(jsonCodec{}))
	registerCodec(t, jsonCodec{})
	check()
}
