package stock

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// isFaulty reports whether the metadata "fault" of a call names the given step.
func isFaulty(ctx context.Context, step string) bool {
	return slices.Contains(metadata.ValueFromIncomingContext(ctx, "fault"), step)
}

func panicAt(ctx context.Context, step string) {
	if isFaulty(ctx, step) {
		panic("a bug in " + step)
	}
}

// brokenError panics in Error if it is a nil pointer.
type brokenError struct{ text string }

func (e *brokenError) Error() string { return e.text }

// interceptWithFaults is the body of an interceptor that fails where the caller wants it to.
func interceptWithFaults(ctx context.Context, next func() error) error {
	panicAt(ctx, "before")
	switch {
	case isFaulty(ctx, "error"):
		return (*brokenError)(nil)
	case isFaulty(ctx, "goroutine"):
		done := make(chan error)
		go func() { done <- next() }()
		return <-done
	}

	defer panicAt(ctx, "after")
	return next()
}

var withFaultyInterceptors = understudytest.ServerOptions(
	grpc.ChainUnaryInterceptor(
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (reply any, err error) {
			err = interceptWithFaults(ctx, func() (err error) {
				reply, err = next(ctx, req)
				return err
			})
			return reply, err
		}),
	grpc.ChainStreamInterceptor(
		func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return interceptWithFaults(ss.Context(), func() error { return next(srv, ss) })
		}))

// faultyStats is a stats handler that can panic, but only for a forwarded read. gRPC itself does
// not recover a panic at the entry replica.
type faultyStats struct{ userTagger }

func (faultyStats) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	if grpc.ServerTransportStreamFromContext(ctx) != nil {
		panicAt(ctx, "tag")
	}
	return ctx
}

// expectReadsToFail checks that both kinds of read end with Internal, and that later ones succeed.
func expectReadsToFail(t *testing.T, conn *grpc.ClientConn, pairs ...string) {
	t.Helper()
	expect(t, call(conn, "Count", "", pairs...), "Internal")

	stream := open(t, conn, "/stock.Ledger/CountEach", pairs...)
	_ = stream.CloseSend() // never fails
	expect(t, outcome("", stream.RecvMsg(new(wrapperspb.StringValue))), "Internal")

	expectReads(t, conn, "0//")
}

func TestPanicInAForwardedReadFailsOnlyThatCall(t *testing.T) {
	for name, load := range map[string]fakeload.Func{"measured": nil, "busy": fakeload.Busy} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				principal := replica.WithPrincipal(func(ctx context.Context) string {
					panicAt(ctx, "principal")
					return ""
				})
				c := newBareLedgers(t, withFaultyInterceptors, withOptions(principal), understudytest.Load(load),
					understudytest.ServerOptions(grpc.StatsHandler(faultyStats{})))
				epoch := c.View().Epoch

				for entry := range 2 {
					conn := c.DialStock("client", []int{entry})
					for _, step := range []string{"before", "after", "error", "principal"} {
						expectReadsToFail(t, conn, "fault", step)
					}
					expectReadsToFail(t, conn, "fault", "goroutine", "fault", "principal")
				}
				expectReadsToFail(t, c.DialStock("client", []int{1}), "fault", "tag")

				if c.View().Epoch != epoch {
					t.Error("the primary has changed")
				}
			})
		})
	}
}

func TestPanicInAReadThatTheEntryInterceptsFailsOnlyThatCall(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newBareLedgers(t)
		restartWith(c, 1, withFaultyInterceptors)
		conn := c.DialStock("client", []int{1})

		for _, step := range []string{"before", "after", "error"} {
			expectReadsToFail(t, conn, "fault", step)
		}
	})
}

func TestCallThatExceedsTheDefaultTimeoutSaysSo(t *testing.T) {
	run(t, func(t *testing.T) {
		hang := func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		}
		c := newBareLedgers(t, understudytest.ServerOptions(checkThenAuthenticate(hang)...))

		for entry := range 2 {
			conn := c.DialStock("client", []int{entry})
			reply := new(wrapperspb.StringValue)
			for kind, read := range map[string]func() error{
				"unary":  func() error { return conn.Invoke(t.Context(), "/stock.Ledger/Count", reply, reply) },
				"stream": func() error { return open(t, conn, "/stock.Ledger/CountEach").RecvMsg(reply) },
			} {
				began := time.Now()
				err := read()
				took := time.Since(began).Round(time.Second)

				expect(t, outcome("", err)+" after "+took.String(), "Unavailable after 30s")
				if err == nil || !strings.Contains(err.Error(), "call without a deadline timed out after 30s") {
					t.Errorf("%s read at replica %d: got %v, want the timeout as the cause", kind, entry, err)
				}
			}
		}
	})
}
