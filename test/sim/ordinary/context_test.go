package ordinary

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/understudytest"
)

// everyMode is a number of calls in which the kit's primary passes through all its modes.
const everyMode = 20

type userKey struct{}

// authenticate puts the user whom the token names into the context, and counts its runs.
func authenticate(runs *atomic.Int32) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		runs.Add(1)
		token := strings.Join(metadata.ValueFromIncomingContext(ctx, "authorization"), "")
		user, ok := strings.CutPrefix(token, "secret of ")
		if !ok {
			return nil, status.Error(codes.Unauthenticated, "no token")
		}
		return next(context.WithValue(ctx, userKey{}, user), req)
	}
}

func describeContext(ctx context.Context) (string, error) {
	p, _ := peer.FromContext(ctx)
	method, _ := grpc.Method(ctx)
	deadline, _ := ctx.Deadline()
	description := fmt.Sprintln(ctx.Value(userKey{}), metadata.ValueFromIncomingContext(ctx, "tenant"),
		strings.HasPrefix(p.Addr.String(), "caller"), method, time.Until(deadline).Round(time.Second))

	put(ctx, "ann", description)
	return description, errors.Join(
		grpc.SetHeader(ctx, metadata.Pairs("header", "h")), grpc.SetTrailer(ctx, metadata.Pairs("trailer", "t")))
}

func TestHandlerHasTheContextOfItsRPC(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		var runs atomic.Int32
		g := build{}.start(t, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(authenticate(&runs))))
		conn := dial(g)

		for i := range everyMode {
			user := fmt.Sprint("user", i)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "secret of "+user, "tenant", "north")
			var header, trailer metadata.MD
			got, err := invoke(ctx, conn, write, "ann", describeContext, grpc.Header(&header), grpc.Trailer(&trailer))
			cancel()

			if want := user + " [north] true " + write + " 1m0s\n"; got != want || err != nil {
				t.Errorf("the handler has seen %q, %v; want %q", got, err, want)
			}
			if !slices.Equal(header["header"], []string{"h"}) || !slices.Equal(trailer["trailer"], []string{"t"}) {
				t.Errorf("got the header %v and the trailer %v", header, trailer)
			}
			if n := runs.Swap(0); n != 1 {
				t.Errorf("the interceptor has run %d times for one call", n)
			}
		}

		_, err := invoke(t.Context(), conn, write, "ann", appendTo("ann", "x"))
		g.wantCode(err, codes.Unauthenticated)
		if bytes.Contains(g.snapshot(), []byte("secret of")) {
			t.Error("the snapshot contains a token")
		}
		g.wantEqualReplicas()
	})
}

func TestHandlerThatOutlivesItsContextLosesItsKeysAndItsWrites(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		g := build{}.start(t)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := invoke(ctx, dial(g), write, "ann", func(ctx context.Context) (string, error) {
			put(ctx, "ann", "early")
			time.Sleep(20 * time.Second)
			put(ctx, "ann", "late")
			return "", nil
		})
		g.wantCode(err, codes.DeadlineExceeded)

		g.wantWithin(100*time.Millisecond, "the next call", func() { g.write("ann", appendTo("ann", "next")) })
		time.Sleep(time.Minute)
		g.wantRow("ann", "next")
		g.wantEqualReplicas()
	})
}

// A handler that has noticed the end of its context may have done only a part of its work.
func TestCanceledHandlerCommitsNothingEvenIfItSucceeds(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		g := build{}.start(t)
		ctx, cancel := context.WithCancel(t.Context())
		_, err := invoke(ctx, dial(g), write, "ann", func(ctx context.Context) (string, error) {
			put(ctx, "ann", "half")
			cancel()
			<-ctx.Done()
			return "", nil
		})
		g.wantCode(err, codes.Canceled)

		time.Sleep(time.Minute)
		g.wantRow("ann", "")
	})
}

func TestHandlerWithoutADeadlineGetsTenSeconds(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		g := build{}.start(t)
		began := time.Now()
		_, err := invoke(t.Context(), dial(g), write, "ann", func(ctx context.Context) (string, error) {
			<-ctx.Done()
			return "", ctx.Err()
		})

		g.wantCode(err, codes.DeadlineExceeded)
		if took := time.Since(began).Round(time.Second); took != 10*time.Second {
			t.Errorf("the call took %v", took)
		}
	})
}

func TestTimerThatHangsFreesItsKeysAndIsRetried(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		hang := hangUntilTheEnd(t)
		var runs atomic.Int32
		g := build{remind: func(ctx context.Context) (string, error) {
			put(ctx, "ann", get(ctx, "ann")+"reminded;")
			if runs.Add(1) == 1 {
				hang()
			}
			return "", nil
		}}.start(t)

		g.remindIn("ann", time.Second)
		time.Sleep(2 * time.Second)
		g.wantWithin(10*time.Second, "a call behind the timer", func() { g.write("ann", appendTo("ann", "call;")) })
		time.Sleep(time.Minute)
		g.wantRow("ann", "call;reminded;")
		g.wantEqualReplicas()
	})
}

func TestErrorTextOfATimerIsNotStored(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{remind: func(context.Context) (string, error) {
			return "", errors.New("the password hunter2 is wrong")
		}}.start(t)
		g.remindIn("ann", time.Second)
		time.Sleep(1500 * time.Millisecond)

		if failed := g.status().Timers.Retrying; failed != 1 {
			t.Errorf("%d timers have failed, want 1", failed)
		}
		if bytes.Contains(g.snapshot(), []byte("hunter2")) {
			t.Error("the snapshot contains the text of the error")
		}
	})
}
