package grpcprobe

import (
	"context"
	"net/http"
	"os"
	"os/signal"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
)

type wrappedStream struct{ grpc.ServerStream }

func TestProbesDescribeAnRPC(t *testing.T) {
	t.Parallel()
	s := newServer(t, echoAfter(func(stream grpc.ServerStream) {
		if IsWrapped(stream) || !IsWrapped(&wrappedStream{stream}) {
			t.Error("IsWrapped cannot tell gRPC's stream from a wrapper")
		}
		if got := SendCompressor(stream.Context()); got != gzip.Name {
			t.Errorf("SendCompressor = %q, want gzip", got)
		}
	}))
	check(t, call(t, s, grpc.UseCompressor(gzip.Name)))
}

func TestUntaggedContextLacksOnlyTheTagsOfTheRPC(t *testing.T) {
	t.Parallel()
	s := newServer(t, grpc.StatsHandler(tagger{}), echoAfter(func(stream grpc.ServerStream) {
		ctx := UntaggedContext(stream.Context())
		switch {
		case ctx == nil:
			t.Error("UntaggedContext = nil")
		case ctx.Value(rpcTag{}) != nil:
			t.Error("the context has the value of TagRPC")
		case ctx.Value(connTag{}) == nil:
			t.Error("the context lacks the value of TagConn")
		case metadata.ValueFromIncomingContext(ctx, "user") == nil:
			t.Error("the context lacks the metadata")
		}
	}))
	check(t, call(t, s))
}

func TestValuesOfTapsAndMiddlewareAreDetected(t *testing.T) {
	t.Parallel()
	for _, addsValue := range []bool{false, true} {
		derive := func(ctx context.Context) context.Context {
			if addsValue {
				return context.WithValue(ctx, rpcTag{}, true)
			}
			return ctx
		}
		expect := func(ownsConnection bool) grpc.ServerOption {
			return echoAfter(func(stream grpc.ServerStream) {
				if got := OwnsConnection(stream.Context()); got != ownsConnection {
					t.Errorf("OwnsConnection = %v, want %v", got, ownsConnection)
				}
				if got := MayHaveUserValues(UntaggedContext(stream.Context())); got != addsValue {
					t.Errorf("MayHaveUserValues(%v) = %v, want %v", stream.Context(), got, addsValue)
				}
			})
		}

		handle := func(ctx context.Context, _ *tap.Info) (context.Context, error) { return derive(ctx), nil }
		check(t, call(t, newServer(t, grpc.InTapHandle(handle), expect(true))))

		inner := newServer(t, expect(false))
		middleware := func(w http.ResponseWriter, r *http.Request) {
			inner.ServeHTTP(w, r.WithContext(derive(r.Context())))
		}
		outer := &http.Server{Handler: http.HandlerFunc(middleware), Protocols: new(http.Protocols)}
		outer.Protocols.SetUnencryptedHTTP2(true)
		t.Cleanup(func() { _ = outer.Close() })
		check(t, call(t, outer))
	}
}

func TestStandardContextsHaveNoUserValues(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(context.TODO()), time.Hour)
	defer cancel()
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt)
	defer stop()

	if MayHaveUserValues(ctx) {
		t.Errorf("MayHaveUserValues(%v) = true", ctx)
	}
}

func TestSizeErrorsAreRecognized(t *testing.T) {
	t.Parallel()
	const limit = 100
	for name, c := range map[string]struct {
		server  grpc.ServerOption
		client  grpc.CallOption
		sending bool
	}{
		"client sends":        {grpc.EmptyServerOption{}, grpc.MaxCallSendMsgSize(limit), true},
		"client receives":     {grpc.EmptyServerOption{}, grpc.MaxCallRecvMsgSize(limit), false},
		"server sends":        {grpc.MaxSendMsgSize(limit), grpc.EmptyCallOption{}, true},
		"server receives":     {grpc.MaxRecvMsgSize(limit), grpc.EmptyCallOption{}, false},
		"server decompresses": {grpc.MaxRecvMsgSize(limit), grpc.UseCompressor(gzip.Name), false},
	} {
		s := newServer(t, c.server, echoAfter(func(grpc.ServerStream) {}))
		text := status.Convert(call(t, s, c.client)).Message()
		if IsSendLimit(text) != c.sending || IsReceiveLimit(text) == c.sending {
			t.Errorf("%s: the direction of %q is not recognized", name, text)
		}
		if !MatchesLimit(text, limit) || MatchesLimit(text, limit+1) {
			t.Errorf("%s: the limit in %q is not recognized", name, text)
		}
		if !MatchesSize(text, requestSize, requestSize) || MatchesSize(text, limit, limit) {
			t.Errorf("%s: the size in %q is not recognized", name, text)
		}
	}
}
