//go:build unix

package clients

import (
	"context"
	"crypto/rand"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
)

// A writer calls one method from several goroutines, with a new text each time.
type writer struct {
	name, method string
	conn         *grpc.ClientConn
	calls        atomic.Int64

	mu       sync.Mutex
	outcomes map[string]error // by text
}

// newWriter dials with the service config. intercept replaces callWithRetries, and may be nil.
func newWriter(t *testing.T, name, addrs, method string, intercept grpc.UnaryClientInterceptor) *writer {
	conn, err := dial(addrs, grpc.WithUnaryInterceptor(intercept))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() }) // fails only if it is closed
	return &writer{name: name, method: "/clients.Ledger/" + method, conn: conn, outcomes: map[string]error{}}
}

// write makes calls until stop is closed.
func (w *writer) write(ctx context.Context, stop <-chan struct{}) {
	for {
		select {
		case <-stop:
			return
		case <-time.After(10 * time.Millisecond):
		}

		text := rand.Text()
		callCtx, cancel := context.WithTimeout(ctx, stepTimeout)
		err := w.conn.Invoke(callCtx, w.method, wrapperspb.String(text), new(wrapperspb.StringValue))
		cancel()

		w.mu.Lock()
		w.outcomes[text] = err
		w.mu.Unlock()
		w.calls.Add(1)
	}
}

// awaitCalls waits until the writer has finished n further calls.
func (w *writer) awaitCalls(ctx context.Context, n int64) error {
	want := w.calls.Load() + n
	return process.Poll(ctx, stepTimeout, func() error {
		if w.calls.Load() < want {
			return errors.New(w.name + " finishes no calls")
		}
		return nil
	})
}

func isRefusedRetry(err error) bool {
	return status.Code(err) == codes.Unknown && strings.Contains(err.Error(), "its retry was refused")
}

// retryWithoutKey is callWithRetries for an idempotent method. It fails the test if a replica
// refuses one of gRPC's own retries, which the loop would hide.
func retryWithoutKey(t *testing.T) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
		invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		return callWithRetries(ctx, method, req, reply, conn, func(ctx context.Context, _ string, _, _ any,
			_ *grpc.ClientConn, _ ...grpc.CallOption,
		) error {
			err := invoke(metadata.NewOutgoingContext(ctx, nil), method, req, reply, conn, opts...)
			if isRefusedRetry(err) {
				t.Errorf("%s: %v", method, err)
			}
			return err
		})
	}
}

// writeThroughKills kills each replica twice, while writers call addrs. It checks the writes that
// are safe to repeat, and that no write is executed twice. It returns the outcomes of the writes
// without keys, and which texts were executed.
func writeThroughKills(t *testing.T, g *group, addrs string) (outcomes map[string]error, isExecuted map[string]bool) {
	const goroutines = 6
	ctx := t.Context()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	_, _, err := g.awaitReady(ctx, query{})
	check(err)

	keyless := newWriter(t, "without keys", addrs, "Add", nil)
	writers := []*writer{
		keyless,
		newWriter(t, "with keys", addrs, "Add", callWithRetries),
		newWriter(t, "idempotent", addrs, "AddOnce", retryWithoutKey(t)),
	}
	stop := make(chan struct{})
	var writing sync.WaitGroup
	finish := sync.OnceFunc(func() {
		close(stop)
		writing.Wait()
	})
	defer finish()
	for _, w := range writers {
		for range goroutines {
			writing.Go(func() { w.write(ctx, stop) })
		}
	}

	for n := range 2 * groupSize {
		for _, w := range writers {
			check(w.awaitCalls(ctx, 2*goroutines))
		}
		g.replicas[n%groupSize].KillAndWait()
		check(g.startReplica(n % groupSize))
		_, _, err := g.awaitReady(ctx, query{})
		check(err)
	}
	finish()

	_, lines, err := g.awaitReady(ctx, query{WithLines: true})
	check(err)
	isExecuted = map[string]bool{}
	for _, text := range lines {
		if isExecuted[text] {
			t.Errorf("a write was executed twice; without a key it has returned %v", keyless.outcomes[text])
		}
		isExecuted[text] = true
	}

	for _, w := range writers {
		failed := 0
		for text, err := range w.outcomes {
			switch {
			case err == nil && !isExecuted[text]:
				t.Errorf("a write %s was lost", w.name)
			case err != nil && w != keyless:
				t.Errorf("a write %s has failed: %v", w.name, err)
			case err != nil:
				failed++
			}
		}
		t.Logf("%s: calls=%d failed=%d", w.name, len(w.outcomes), failed)
	}
	return keyless.outcomes, isExecuted
}

func startGroup(t *testing.T) *group {
	g := &group{launcher: cluster.NewLauncher(t), dir: t.TempDir()}
	if err := g.start(); err != nil {
		t.Fatal(err)
	}
	return g
}

func TestServiceConfigRepeatsNoWriteWithoutAKey(t *testing.T) {
	g := startGroup(t)
	outcomes, isExecuted := writeThroughKills(t, g, strings.Join(g.addrs[:], ","))

	prevented := 0
	for text, err := range outcomes {
		if isRefusedRetry(err) && isExecuted[text] {
			prevented++
		}
	}
	t.Logf("%d retries of executed writes were refused", prevented)
	if prevented == 0 {
		t.Error("no kill has interrupted an executed write, so the test proves nothing")
	}
}

func TestProxiesRefuseWritesWithoutAKey(t *testing.T) {
	if *logDir == "" {
		t.Skip("needs other programs: run make suite NAME=clients")
	}
	for _, proxy := range []string{"nginx", "haproxy"} {
		t.Run(proxy, func(t *testing.T) {
			g := startGroup(t)
			addr, err := g.startProxy(proxy)
			if err != nil {
				t.Fatal(err)
			}
			outcomes, isExecuted := writeThroughKills(t, g, addr)

			refused := 0
			for text, err := range outcomes {
				if err == nil || isExecuted[text] {
					t.Fatalf("a write without a key was executed, and has returned %v", err)
				}
				if status.Code(err) == codes.InvalidArgument {
					refused++
				}
			}
			if refused == 0 {
				t.Error("no write without a key has reached a replica")
			}
		})
	}
}
