package scenario

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// slowEffect runs a side effect that sleeps for the given duration and returns it as a string.
func slowEffect(ctx context.Context, delay time.Duration) (string, error) {
	b, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
		time.Sleep(delay)
		return []byte(delay.String()), nil
	})
	return string(b), err
}

// A handler's side effect completes before one that was started earlier with understudy.Go. This
// used to deadlock the group.
func TestSideEffectsMayCompleteOutOfOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				var other string
				var otherErr error
				wait := understudy.Go(ctx, func(ctx context.Context) {
					other, otherErr = slowEffect(ctx, 5*time.Millisecond)
				})
				own, err := slowEffect(ctx, time.Millisecond)
				wait()
				if err != nil || otherErr != nil {
					return 0, fmt.Errorf("%w, %w", err, otherErr)
				}
				n, err := h.ledger.add(ctx, name)
				h.recordEffect(own + " " + other)
				return n, err
			}
		}), understudytest.Logger(verbose))
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if _, err := add(ctx, c.Dial("client"), "call"); err != nil {
			t.Fatal(err)
		}
		c.AwaitExecuted()
		for i := range 3 {
			if all := c.State(i).(*hooked).all(); len(all) != 1 || all[0].Effect != "1ms 5ms" {
				t.Errorf("replica %d has unexpected entries %v", i, all)
			}
		}
	})
}

// Cycle detection also covers nested calls from read-only handlers. A call back into a waiting
// group fails immediately instead of at its deadline.
func TestCallCycleThroughReadOnlyMethodFailsFast(t *testing.T) {
	post := func(conn *grpc.ClientConn, name string) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := add(ctx, conn, name)
			return err
		}
	}
	read := func(conn *grpc.ClientConn) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := get(ctx, conn)
			return err
		}
	}
	for name, begin := range map[string]func(a *grpc.ClientConn) func(context.Context) error{
		"write then read":      func(a *grpc.ClientConn) func(context.Context) error { return post(a, "read") },
		"read then write":      read,
		"two writes then read": func(a *grpc.ClientConn) func(context.Context) error { return post(a, "turn") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var other [2][2]*grpc.ClientConn // connections to the other group, by group and replica
				group := func(g int) *understudytest.Cluster {
					return newReflected(t, 2, registerHooked(func(h *hooked) {
						h.handle = func(ctx context.Context, name string) (int64, error) {
							conn := other[g][h.host]
							switch name {
							case "read":
								if err := read(conn)(ctx); err != nil {
									return 0, err
								}
							case "turn":
								if err := post(conn, "read")(ctx); err != nil {
									return 0, err
								}
							}
							return h.ledger.add(ctx, name)
						}
						h.onRead = func(ctx context.Context) { _ = post(other[g][h.host], "turn")(ctx) }
					}), understudytest.Logger(verbose))
				}
				a := group(0)
				b := group(1)
				for i := range 2 {
					other[0][i], other[1][i] = b.Dial(fmt.Sprint("a", i)), a.Dial(fmt.Sprint("b", i))
				}
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				began := time.Now()
				err := begin(a.Dial("client"))(ctx)
				if took := time.Since(began); took > time.Second {
					t.Errorf("call ended after %v with %v, want it to end within 1s", took, err)
				}
			})
		})
	}
}

// One call's side effect results must not fill the log. The primary would wait for capacity that is
// freed only when that call ends.
func TestSideEffectResultsOfOneCallAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				for i := 0; name == "much" && i < 600; i++ {
					_, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
						return make([]byte, 64<<10), nil
					})
					if err != nil {
						return 0, err
					}
				}
				return h.ledger.add(ctx, name)
			}
		}), understudytest.Logger(verbose), understudytest.ReplicaOptions(replica.WithMemoryLimit(64<<20)))
		conn := c.Dial("client")
		for _, call := range []struct {
			name string
			want codes.Code
		}{{"before", codes.OK}, {"much", codes.Unknown}, {"after", codes.OK}} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			_, err := add(ctx, conn, call.name)
			lacksCause := err != nil && !strings.Contains(err.Error(), "memory quota")
			if status.Code(err) != call.want || lacksCause {
				t.Errorf("call %q returned %v, want %v", call.name, err, call.want)
			}
			cancel()
		}
		if n := len(c.View().InSync); n != 3 {
			t.Errorf("got %d in-sync replicas, want 3", n)
		}
	})
}

// Context cancellation and call options work on a nested call as they do in plain gRPC.
func TestNestedCallHonorsContextAndCallOptions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		back := newReflected(t, 2, registerLedger, understudytest.Logger(verbose))
		var finished [3]atomic.Int64
		front := newReflected(t, 3, registerHooked(func(h *hooked) {
			conn := back.Dial(fmt.Sprint("front", h.host))
			h.handle = func(ctx context.Context, name string) (int64, error) {
				called, cancel := context.WithCancel(ctx)
				defer cancel()
				if strings.HasPrefix(name, "cancelled") {
					cancel()
				}
				err := conn.Invoke(called, "/test.Counter/Add", wrapperspb.String(name), new(wrapperspb.Int64Value),
					grpc.OnFinish(func(error) { finished[h.host].Add(1) }))
				if err != nil {
					return 0, err
				}
				return h.ledger.add(ctx, name)
			}
		}), understudytest.Logger(verbose))
		conn := front.Dial("client")
		for i := range 5 {
			if _, err := add(t.Context(), conn, fmt.Sprint("call", i)); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := add(t.Context(), conn, "cancelled"); status.Code(err) != codes.Canceled {
			t.Errorf("call with a canceled context returned %v, want Canceled", err)
		}
		front.AwaitExecuted()
		for i := range finished {
			if n := finished[i].Load(); n != 6 {
				t.Errorf("replica %d: OnFinish was called %d times for 6 calls", i, n)
			}
		}
		if all := back.State(0).(*ledger).all(); len(all) != 5 {
			t.Errorf("the called group has entries %v, want 5", all)
		}
	})
}

// The handler receives ResourceExhausted. If it returns that code, its caller must not take a retry
// for safe.
func TestOversizedResultReportsExecution(t *testing.T) {
	t.Parallel()
	const limit = 64 << 10
	longText := strings.Repeat("x", limit)
	for name, tt := range map[string]struct {
		result []byte
		err    error
		want   codes.Code
	}{
		"at the limit":    {result: make([]byte, limit), want: codes.OK},
		"above the limit": {result: make([]byte, limit+1), want: codes.Unknown},
		"large error":     {err: status.Error(codes.NotFound, longText), want: codes.Unknown},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerHooked(func(h *hooked) {
					h.handle = func(ctx context.Context, _ string) (int64, error) {
						_, err := understudy.SideEffect(ctx, "charge", func(context.Context) ([]byte, error) {
							return tt.result, tt.err
						})
						return 0, err
					}
				}), understudytest.Logger(verbose))

				_, err := add(t.Context(), c.Dial("client"), "x")
				if status.Code(err) != tt.want {
					t.Fatalf("add() returned %v, want %v", err, tt.want)
				}
				if err != nil && !strings.Contains(err.Error(), "was executed") {
					t.Errorf("add() returned %v, which suggests that nothing was executed", err)
				}
			})
		})
	}
}

// The result of a primary-only handler holds its reply and its writes, which are then discarded.
func TestOversizedPrimaryOnlyResultReportsItsSideEffects(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const method = "/test.Large/Do"
		rows := understudy.NewTable[*wrapperspb.BytesValue]("rows")
		handle := func(_ any, ctx context.Context, hasEffect *wrapperspb.BoolValue) (*wrapperspb.BytesValue, error) {
			if hasEffect.GetValue() {
				if _, err := slowEffect(ctx, time.Millisecond); err != nil {
					return nil, err
				}
			}
			return wrapperspb.Bytes(make([]byte, 20<<20)), nil
		}
		desc := testservice.Describe("test.Large", testservice.Unary("Do", handle))
		c := understudytest.New(t, 1, func(r grpc.ServiceRegistrar) { r.RegisterService(&desc, struct{}{}) },
			understudytest.Tables(rows), understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.WithPrimaryOnly(method), replica.WithMemoryLimit(64<<20)))

		conn := c.Dial("client")
		for _, hasEffect := range []bool{false, true} {
			err := conn.Invoke(t.Context(), method, wrapperspb.Bool(hasEffect), new(wrapperspb.BytesValue))
			reportsExecution := strings.Contains(fmt.Sprint(err), "was executed")
			if status.Code(err) != codes.ResourceExhausted || reportsExecution != hasEffect {
				t.Errorf("side effect %v: got %v", hasEffect, err)
			}
		}
	})
}
