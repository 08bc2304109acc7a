package replica_test

import (
	"context"
	"errors"
	"io"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// metadataDesc describes streaming methods that use each of gRPC's APIs for setting metadata.
var metadataDesc = testservice.Describe("test.Heads",
	stringStreamMethod("Order", true, true, (*recorder).setMetadata),
	stringStreamMethod("Read", true, true, (*recorder).setMetadata).ReadOnly())

// setMetadata sets metadata as selected by the first message, then echoes the other messages.
func (*recorder) setMetadata(stream grpc.ServerStream) error {
	ctx := stream.Context()
	how, err := testservice.Receive(stream)
	if err != nil {
		return err
	}
	err = errors.Join(grpc.SetHeader(ctx, metadata.Pairs("a", "by the context")),
		stream.SetHeader(metadata.Pairs("a", "by the stream")),
		grpc.SetTrailer(ctx, metadata.Pairs("b", "by the context")))
	stream.SetTrailer(metadata.Pairs("b", "by the stream"))
	switch how {
	case "sent by the context":
		err = errors.Join(err, grpc.SendHeader(ctx, metadata.Pairs("c", how)))
	case "sent by the stream":
		err = errors.Join(err, stream.SendHeader(metadata.Pairs("c", how)))
	case "an error":
		return status.Error(codes.NotFound, how)
	}
	for err == nil {
		var line string
		if line, err = testservice.Receive(stream); err == nil {
			err = testservice.Send(stream, line)
		}
		if err == nil && (stream.SetHeader(metadata.Pairs("a", "late")) == nil ||
			grpc.SetHeader(ctx, metadata.Pairs("a", "late")) == nil) {
			err = status.Error(codes.Internal, "SetHeader succeeded after the header was sent")
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// Headers and trailers set by handlers and server interceptors arrive as they do in plain gRPC.
func TestStreamMetadataMatchesPlainGRPC(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		front := grpc.ChainStreamInterceptor(func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo,
			handler grpc.StreamHandler) error {
			if !strings.HasPrefix(info.FullMethod, "/test.Heads/") {
				return handler(srv, ss)
			}
			err := errors.Join(grpc.SetHeader(ss.Context(), metadata.Pairs("a", "in front")),
				ss.SetHeader(metadata.Pairs("d", "in front")))
			ss.SetTrailer(metadata.Pairs("e", "in front"))
			return errors.Join(err, handler(srv, ss))
		})
		c, plain := newClusterAndPlainServer(t, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			j := registerRecorder(s)
			s.RegisterService(&metadataDesc, j)
			return j
		}, []grpc.ServerOption{front})
		replicated := c.Dial("client")
		for _, how := range []string{
			"set", "sent by the context", "sent by the stream", "an error", "nothing follows",
		} {
			want := metadataOf(t, plain, "/test.Heads/Order", how)
			for _, method := range []string{"/test.Heads/Order", "/test.Heads/Read"} {
				if got := metadataOf(t, replicated, method, how); !reflect.DeepEqual(got, want) {
					t.Errorf("%s, %s:\n%v, want, as in plain gRPC,\n%v", method, how, got, want)
				}
			}
		}
	})
}

// metadataOf makes a call and returns its header, trailer and final error.
func metadataOf(t *testing.T, conn *grpc.ClientConn, method, how string) (of [3]any) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		t.Fatal(err)
	}
	sendLine := func(line string) {
		if err := testservice.Send(stream, line); err != nil && !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
	}
	sendLine(how)
	if how == "set" { // the header is sent with the first reply
		sendLine("a message")
	}
	if how == "nothing follows" {
		_ = stream.CloseSend()
	}
	header, err := stream.Header()
	if err != nil {
		t.Errorf("%s, %s: no header: %v", method, how, err)
	}
	_ = stream.CloseSend()
	for err = nil; err == nil; {
		_, err = testservice.Receive(stream)
	}
	return [3]any{header, stream.Trailer(), err.Error()}
}
