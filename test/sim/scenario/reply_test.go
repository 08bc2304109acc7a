package scenario

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

// An error message with invalid UTF-8, or invalid metadata, must not make the reply log impossible
// to transfer to a joiner.
func TestUnsendableErrorsDontStopJoins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				_, _ = h.ledger.add(ctx, name)
				switch name { // like gRPC, the library does not validate the metadata of a unary call here
				case "header":
					return 0, grpc.SetHeader(ctx, metadata.MD{"Key\xff": {"x"}})
				case "trailer":
					return 0, grpc.SetTrailer(ctx, metadata.MD{"key": {"a\nb"}})
				}
				return 0, errors.New("no such key: \xff\xfe")
			}
		}))
		for _, name := range []string{"header", "trailer"} { // each session keeps its last reply
			if _, err := add(t.Context(), c.Dial(name), name); status.Code(err) != codes.Internal {
				t.Errorf("call with an invalid %s returned %v, want Internal", name, err)
			}
		}
		_, err := add(t.Context(), c.Dial("client"), "x")
		if status.Convert(err).Message() != "no such key: \uFFFD\uFFFD" {
			t.Errorf("call returned %v, want the message with invalid bytes replaced", err)
		}
		time.Sleep(time.Second)
		c.Start(c.AddReplica())
		awaitStatus(t, c, 2, time.Minute, joined)
		c.AwaitInSync(3)
	})
}

// An oversized reply fails only its own call, with the same result on every replica.
func TestTooLargeReplyIsAnError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				n, err := h.ledger.add(ctx, name)
				if name == "large" {
					err = grpc.SetTrailer(ctx, metadata.MD{"large-bin": {strings.Repeat("x", 65<<20)}})
				}
				return n, err
			}
		}), understudytest.Level(understudy.Stable))
		conn := c.Dial("client")
		_, err := add(t.Context(), conn, "large")
		if status.Code(err) != codes.ResourceExhausted ||
			!strings.Contains(err.Error(), "/test.Counter/Add was executed, but its reply has") {
			t.Errorf("call returned %v, want ResourceExhausted for an oversized reply", err)
		}
		if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
			t.Errorf("add() = %d, %v; want 2", n, err)
		}
		c.AwaitExecuted()
	})
}

// A method name that cannot be encoded is rejected immediately, without closing the session's
// streams.
func TestUnsendableMethodIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := newReflected(t, 2, registerLedger, log.option())
		conn := c.Dial("client")
		for _, method := range []string{"Add\xff", strings.Repeat("x", 2000)} {
			if _, err := invoke(t.Context(), conn, method, "x"); status.Code(err) != codes.Unimplemented {
				t.Errorf("call returned %v, want Unimplemented", err)
			}
		}
		if n, err := add(t.Context(), conn, "x"); n != 1 || err != nil {
			t.Errorf("add() = %d, %v; want 1", n, err)
		}
		time.Sleep(time.Second)
		if lines := log.lines("session stream ended"); len(lines) > 0 {
			t.Errorf("a session stream was closed: %q", lines)
		}
	})
}

// A read-only handler's context has the caller's deadline and ends with the call, so a long poll
// stops blocking writes when its caller leaves.
func TestReadEndsWithItsCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var ended []error
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			h.onRead = func(ctx context.Context) {
				if at, ok := ctx.Deadline(); !ok || time.Until(at) > 20*time.Second {
					t.Errorf("ctx.Deadline() = %v, %v; want the caller's deadline", at, ok)
				}
				<-ctx.Done()
				ended = append(ended, ctx.Err())
			}
		}))
		reader := c.Dial("reader")
		writer := c.Dial("writer")
		if _, err := add(t.Context(), writer, "x"); err != nil {
			t.Fatal(err)
		}
		for _, want := range []error{context.DeadlineExceeded, context.Canceled} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			if errors.Is(want, context.Canceled) {
				time.AfterFunc(100*time.Millisecond, cancel)
			}
			began := time.Now()
			if _, err := get(ctx, reader); status.FromContextError(want).Code() != status.Code(err) {
				t.Errorf("the read returned %v, want %v", err, want)
			}
			cancel()
			if _, err := add(t.Context(), writer, "x"); err != nil || time.Since(began) > 1100*time.Millisecond {
				t.Errorf("the next write ended after %v with %v, want success within 1.1s", time.Since(began), err)
			}
		}
		if len(ended) != 2 || !errors.Is(ended[1], context.Canceled) {
			t.Errorf("the handlers' contexts ended with %v, want two errors, the second Canceled", ended)
		}
	})
}

// A slow read-only handler is logged with its method and the number of calls waiting for it.
func TestSlowReadsAreLogged(t *testing.T) {
	forEachLoad(t, func(t *testing.T, mode understudytest.Option) {
		synctest.Test(t, func(t *testing.T) {
			log := &logRecorder{}
			c := newReflected(t, 2, registerHooked(func(h *hooked) {
				h.onRead = func(context.Context) { time.Sleep(4 * time.Second) }
			}), log.option(), mode)
			reader := c.Dial("reader")
			writer := c.Dial("writer")
			read := make(chan error, 1)
			go func() {
				_, err := get(t.Context(), reader)
				read <- err
			}()
			time.Sleep(time.Second)
			if _, err := add(t.Context(), writer, "x"); err != nil {
				t.Error(err)
			}
			if err := <-read; err != nil {
				t.Error(err)
			}
			log.want(t, "level=WARN", "slow read-only handler", "/test.Counter/Get", "waiting=1")
			lines := len(log.lines("slow read-only handler"))
			time.Sleep(5 * time.Second)
			if n := len(log.lines("slow read-only handler")); n != lines || n > 4 {
				t.Errorf("got %d warnings during the read and %d in total, want the same number and at most 4",
					lines, n)
			}
		})
	})
}
