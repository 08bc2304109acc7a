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
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// learn asks something outside, which takes as long as it says.
func learn(ctx context.Context, takes time.Duration) (string, error) {
	b, err := understudy.Once(ctx, func(context.Context) ([]byte, error) {
		time.Sleep(takes)
		return []byte(takes.String()), nil
	})
	return string(b), err
}

// TestGoroutineAsksForLonger: a handler has an answer before a goroutine of understudy.Go, which
// asked first. Such a turn stopped the group for ever.
func TestGoroutineAsksForLonger(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				var other string
				var otherErr error
				wait := understudy.Go(ctx, func(ctx context.Context) {
					other, otherErr = learn(ctx, 5*time.Millisecond)
				})
				own, err := learn(ctx, time.Millisecond)
				wait()
				if err != nil || otherErr != nil {
					return 0, fmt.Errorf("%w, %w", err, otherErr)
				}
				n, err := h.ledger.add(ctx, name)
				h.learns(own + " " + other)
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
			if all := c.State(i).(*hooked).all(); len(all) != 1 || all[0].Learnt != "1ms 5ms" {
				t.Errorf("replica %d has %v", i, all)
			}
		}
	})
}

// TestReadsInACircleFail: a read-only handler's call names the groups that wait for it, too. A call
// that comes back to one of them fails at once, instead of at its deadline.
func TestReadsInACircleFail(t *testing.T) {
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
		"a turn reads":                 func(a *grpc.ClientConn) func(context.Context) error { return post(a, "read") },
		"a read begins a turn":         read,
		"a turn begins one that reads": func(a *grpc.ClientConn) func(context.Context) error { return post(a, "turn") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var other [2][2]*grpc.ClientConn // that group's replica's, to the other one
				group := func(g int) *understudytest.Cluster {
					return understudytest.New(t, 2, registerHooked(func(h *hooked) {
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
						h.reads = func(ctx context.Context) { _ = post(other[g][h.host], "turn")(ctx) }
					}), understudytest.Logger(verbose))
				}
				a, b := group(0), group(1)
				for i := range 2 {
					other[0][i], other[1][i] = b.Dial(fmt.Sprint("a", i)), a.Dial(fmt.Sprint("b", i))
				}
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				began := time.Now()
				err := begin(a.Dial("client"))(ctx)
				if took := time.Since(began); took > time.Second {
					t.Errorf("after %v: %v", took, err)
				}
			})
		})
	}
}

// TestTurnLearnsTooMuch: a turn may not fill what a group keeps of its log. Its primary would wait
// for room that only the turn's end gives.
func TestTurnLearnsTooMuch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				for i := 0; name == "much" && i < 600; i++ {
					_, err := understudy.Once(ctx, func(context.Context) ([]byte, error) {
						return make([]byte, 64<<10), nil
					})
					if err != nil {
						return 0, err
					}
				}
				return h.ledger.add(ctx, name)
			}
		}), understudytest.Logger(verbose), understudytest.ReplicaOptions(replica.Memory(64<<20)))
		conn := c.Dial("client")
		for _, call := range []struct {
			name string
			want codes.Code
		}{{"before", codes.OK}, {"much", codes.ResourceExhausted}, {"after", codes.OK}} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			if _, err := add(ctx, conn, call.name); status.Code(err) != call.want {
				t.Errorf("%s: %v", call.name, err)
			}
			cancel()
		}
		if n := len(c.View().InSync); n != 3 {
			t.Errorf("%d are in-sync", n)
		}
	})
}

// TestHandlersCallLikeAnyClient: what a handler's call is given works as without a group.
func TestHandlersCallLikeAnyClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		back := understudytest.New(t, 2, registerLedger, understudytest.Logger(verbose))
		var finished [3]atomic.Int64
		front := understudytest.New(t, 3, registerHooked(func(h *hooked) {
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
			t.Errorf("a call with a cancelled context: %v", err)
		}
		front.AwaitExecuted()
		for i := range finished {
			if n := finished[i].Load(); n != 6 {
				t.Errorf("replica %d: OnFinish was called %d times for 6 calls", i, n)
			}
		}
		if all := back.State(0).(*ledger).all(); len(all) != 5 {
			t.Errorf("the other group has %v", all)
		}
	})
}
