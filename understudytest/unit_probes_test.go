package understudytest_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The tests in this file run handlers that a simplified executor would treat more kindly than a
// group does. Their unit tests would pass, and they would fail in production.

// A probe is a service, what a test does with it, and the outcome in a group.
type probe struct {
	teller
	use  func(context.Context, *grpc.ClientConn) string // by default, one call of Put
	want string
}

func noEffect(context.Context) ([]byte, error) { return nil, nil }

func say(values ...any) (string, error) { return strings.TrimSpace(fmt.Sprintln(values...)), nil }

// performing returns a teller that reports the result of a side effect, and which error it is.
func performing(f func(context.Context) ([]byte, error), options ...replica.Option) teller {
	return teller{options: options, put: func(ctx context.Context) (string, error) {
		result, err := understudy.SideEffect(ctx, "charge", f)
		isOriginal := errors.Is(err, errDeclined) || errors.Is(err, context.DeadlineExceeded)
		return say(len(result), status.Code(err), isOriginal)
	}}
}

func failWith(err error) func(context.Context) ([]byte, error) {
	return func(context.Context) ([]byte, error) { return nil, err }
}

func increment(ctx context.Context) (string, error) { return say(deposit(ctx, 1)) }

func incrementInTimer(ctx context.Context) error {
	deposit(ctx, 1)
	return nil
}

func readAnotherKey(ctx context.Context) (string, error) {
	balances.Get(ctx, "bob")
	return "", nil
}

// balanceAfter returns a use that calls Put, sleeps for d, and reads the balance.
func balanceAfter(d time.Duration) func(context.Context, *grpc.ClientConn) string {
	return func(ctx context.Context, conn *grpc.ClientConn) string {
		put(ctx, conn)
		time.Sleep(d)
		return fmt.Sprint(credit(ctx, conn, 0))
	}
}

var effectProbes = map[string]probe{
	"a sentinel error": {teller: performing(failWith(errDeclined)), want: "OK 0 Unknown false"},
	"a sentinel error, primary-only": {
		teller: performing(failWith(errDeclined), primaryOnly...),
		want:   "OK 0 Unknown true",
	},
	"a context's error": {
		teller: performing(failWith(context.DeadlineExceeded)),
		want:   "OK 0 DeadlineExceeded false",
	},
	"a wrapped timeout": {
		teller: performing(failWith(fmt.Errorf("post: %w", context.DeadlineExceeded))),
		want:   "OK 0 DeadlineExceeded false",
	},
	"a result and an error": {
		teller: performing(func(context.Context) ([]byte, error) {
			return []byte{1}, status.Error(codes.NotFound, "")
		}),
		want: "OK 0 NotFound false",
	},
	"a large result": {
		teller: performing(func(context.Context) ([]byte, error) { return make([]byte, 70_000), nil }),
		want:   "OK 0 ResourceExhausted false",
	},
	"a panic": {
		teller: performing(func(context.Context) ([]byte, error) { panic("in a side effect") }),
		want:   "OK 0 Internal false",
	},
	"it has a key": {
		teller: performing(func(ctx context.Context) ([]byte, error) {
			return make([]byte, min(len(understudy.IdempotencyKey(ctx)), 1)), nil
		}),
		want: "OK 1 OK false",
	},
	"it reads a table": {
		teller: performing(func(ctx context.Context) ([]byte, error) {
			balances.Get(ctx, account)
			return nil, nil
		}),
		want: "OK 0 Internal false",
	},
	"before a failed table operation": {
		teller: teller{put: func(ctx context.Context) (string, error) {
			_, _ = understudy.SideEffect(ctx, "charge", noEffect)
			return readAnotherKey(ctx)
		}},
		want: "Unknown ",
	},
	"within another": {
		teller: teller{put: func(ctx context.Context) (string, error) {
			_, err := understudy.SideEffect(ctx, "outer", func(context.Context) ([]byte, error) {
				return understudy.SideEffect(ctx, "inner", noEffect)
			})
			return say(status.Code(err))
		}},
		want: "OK FailedPrecondition",
	},
	"one name twice, primary-only": {
		teller: teller{options: primaryOnly, put: func(ctx context.Context) (string, error) {
			_, _ = understudy.SideEffect(ctx, "charge", noEffect)
			_, err := understudy.SideEffect(ctx, "charge", noEffect)
			return say(status.Code(err))
		}},
		want: "OK FailedPrecondition",
	},
}

var goroutineProbes = map[string]probe{
	"it starts when the handler blocks": {
		teller: teller{put: func(ctx context.Context) (string, error) {
			var started atomic.Bool
			wait := understudy.Go(ctx, func(context.Context) { started.Store(true) })
			defer wait()
			time.Sleep(time.Millisecond)
			return say(started.Load())
		}},
		want: "OK false",
	},
	"the handler does not wait": {
		teller: teller{put: func(ctx context.Context) (string, error) {
			understudy.Go(ctx, func(ctx context.Context) {
				time.Sleep(time.Millisecond)
				deposit(ctx, 1)
			})
			return "", nil
		}},
		use:  balanceAfter(time.Second),
		want: "1 <nil>",
	},
}

var callProbes = map[string]probe{
	"an idempotency key": {
		teller: teller{put: increment},
		use: func(ctx context.Context, conn *grpc.ClientConn) string {
			ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", "k")
			return put(ctx, conn) + ", " + put(ctx, conn)
		},
		want: "OK 1, OK 1",
	},
	"a large reply": {
		teller: teller{put: func(context.Context) (string, error) { return strings.Repeat("x", 5<<20), nil }},
		want:   "ResourceExhausted ",
	},
	"a large request": {
		teller: teller{put: increment},
		use: func(ctx context.Context, conn *grpc.ClientConn) string {
			req := &order{Name: account, TypeUrl: strings.Repeat("x", 5<<20)}
			return status.Code(conn.Invoke(ctx, tellerPath+"Put", req, new(emptypb.Empty))).String()
		},
		want: "ResourceExhausted",
	},
	"the caller's deadline": {
		teller: teller{put: func(ctx context.Context) (string, error) {
			_, _ = understudy.SideEffect(ctx, "pause", func(context.Context) ([]byte, error) {
				time.Sleep(time.Second)
				return nil, nil
			})
			return increment(ctx)
		}},
		use: func(ctx context.Context, conn *grpc.ClientConn) string {
			impatient, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
			defer cancel()
			return put(impatient, conn) + fmt.Sprint(credit(ctx, conn, 0))
		},
		want: "DeadlineExceeded 1 <nil>",
	},
	"a primary-only handler's deadline": {
		teller: teller{options: primaryOnly, put: func(context.Context) (string, error) {
			time.Sleep(11 * time.Second)
			return "", nil
		}},
		use: func(ctx context.Context, conn *grpc.ClientConn) string {
			defer time.Sleep(2 * time.Second) // the abandoned handler returns
			return put(ctx, conn)
		},
		want: "DeadlineExceeded ",
	},
	"the caller's context values": {
		teller: teller{options: primaryOnly, put: func(ctx context.Context) (string, error) {
			return say(ctx.Value(interceptedKey{}))
		}},
		use: func(ctx context.Context, conn *grpc.ClientConn) string {
			return put(context.WithValue(ctx, interceptedKey{}, true), conn)
		},
		want: "OK <nil>",
	},
	"a primary-only handler's metadata": {
		teller: teller{options: primaryOnly, put: func(ctx context.Context) (string, error) {
			return say(metadata.ValueFromIncomingContext(ctx, "x-tenant"))
		}},
		use: func(ctx context.Context, conn *grpc.ClientConn) string {
			return put(metadata.AppendToOutgoingContext(ctx, "x-tenant", "a"), conn)
		},
		want: "OK []",
	},
	"an invalid trailer": {
		teller: teller{put: func(ctx context.Context) (string, error) {
			_ = grpc.SetTrailer(ctx, metadata.MD{"x": {"\n"}}) // the client rejects it
			return "", nil
		}},
		want: "Internal ",
	},
	"RetryOnChange": {
		teller: teller{put: func(ctx context.Context) (string, error) {
			balance, found := balances.Get(ctx, account)
			if !found {
				return "", understudy.RetryOnChange(status.Error(codes.NotFound, ""), 5*time.Second)
			}
			return say(balance.Value)
		}},
		use: func(ctx context.Context, conn *grpc.ClientConn) string {
			time.AfterFunc(time.Second, func() { _, _ = credit(ctx, conn, 7) })
			return put(ctx, conn)
		},
		want: "OK 7",
	},
	"Now advances between calls": {
		teller: teller{put: func(ctx context.Context) (string, error) { return say(understudy.Now(ctx)) }},
		use: func(ctx context.Context, conn *grpc.ClientConn) string {
			first := put(ctx, conn)
			time.Sleep(time.Second)
			return fmt.Sprint(put(ctx, conn) != first)
		},
		want: "true",
	},
	"the quota": {
		teller: teller{options: []replica.Option{replica.WithStateQuota(1 << 20)},
			put: func(ctx context.Context) (string, error) {
				pages.Put(ctx, account, wrapperspb.String(strings.Repeat("x", 3<<20)))
				return "", nil
			}},
		want: "ResourceExhausted ",
	},
	"a plain error": {
		teller: teller{put: func(context.Context) (string, error) { return "", errDeclined }},
		want:   "Unknown ",
	},
	"a panic": {
		teller: teller{put: func(context.Context) (string, error) { panic("in the handler") }},
		want:   "Internal ",
	},
	"another key": {teller: teller{put: readAnotherKey}, want: "FailedPrecondition "},
}

var timerProbes = map[string]probe{
	"it fires unasked": {
		teller: teller{put: setReminder, timer: incrementInTimer},
		use:    balanceAfter(time.Second),
		want:   "1 <nil>",
	},
	"it fires once": {
		teller: teller{put: setReminder, timer: incrementInTimer},
		use:    balanceAfter(10 * time.Second),
		want:   "1 <nil>",
	},
	"it fails at first": {
		teller: teller{
			put: func(ctx context.Context) (string, error) {
				pages.Put(ctx, account, wrapperspb.String("not yet"), understudy.TTL(500*time.Millisecond))
				return setReminder(ctx)
			},
			timer: func(ctx context.Context) error {
				deposit(ctx, 1)
				if _, isEarly := pages.Get(ctx, account); isEarly {
					return errDeclined
				}
				return nil
			},
		},
		use:  balanceAfter(10 * time.Second),
		want: "1 <nil>",
	},
}

// inUnitAndGroup checks that a test has the given outcome with a unit, and with three replicas.
func inUnitAndGroup(t *testing.T, name, want string, test func(*testing.T, starter) string) {
	for kind, start := range starters {
		t.Run(name+"/"+kind, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				if got := test(t, start); got != want {
					t.Errorf("got %q, want %q", got, want)
				}
			})
		})
	}
}

func TestUnitBehavesLikeAGroupOfThree(t *testing.T) {
	for subject, probes := range map[string]map[string]probe{
		"side effect": effectProbes, "Go": goroutineProbes, "call": callProbes, "timer": timerProbes,
	} {
		for name, p := range probes {
			inUnitAndGroup(t, subject+"/"+name, p.want, func(t *testing.T, start starter) string {
				conn := start(t, p.release(pages)).Dial("client")
				if p.use == nil {
					return put(t.Context(), conn)
				}
				return p.use(t.Context(), conn)
			})
		}
	}
}

// A fake provider that deduplicates would drop the second charge if the keys were equal or empty.
func TestTimersOfAUnitHaveDistinctIdempotencyKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		keys := map[string]bool{"": true}
		u := newUnit(t, tick.Handle(func(ctx context.Context, _ understudy.Path) error {
			_, err := understudy.SideEffect(ctx, "charge", func(ctx context.Context) ([]byte, error) {
				keys[understudy.IdempotencyKey(ctx)] = true
				return nil, nil
			})
			return err
		}))

		ctx := u.Context()
		for _, key := range []understudy.Path{"ann", "bob", "ann"} {
			tick.Set(ctx, key, understudy.Now(ctx))
			advance(t, u, time.Second)
		}
		if len(keys) != 4 {
			t.Errorf("three timers have used the keys %v", keys)
		}
	})
}

func TestCallsBetweenUnitsBehaveLikeThoseBetweenGroups(t *testing.T) {
	type wallet = grpc.ClientConnInterface

	// debitAndRefund compensates with a one-way call, which commits only with its handler.
	debitAndRefund := func(result error) func(context.Context, wallet) error {
		return func(ctx context.Context, w wallet) error {
			_, err := credit(ctx, w, -100)
			return errors.Join(err, post(ctx, w, 100), result)
		}
	}
	debit := func(ctx context.Context, w wallet) error {
		_, err := credit(ctx, w, -100)
		return err
	}

	for name, tt := range map[string]struct {
		handle  func(context.Context, wallet) error
		options []replica.Option
		want    string
	}{
		"a refund and a reply":  {handle: debitAndRefund(nil), want: "OK , balance 0, 0 dead"},
		"a refund and an error": {handle: debitAndRefund(errDeclined), want: "Unknown , balance -100, 0 dead"},
		"a declined one-way call": {
			handle: func(ctx context.Context, w wallet) error { return post(ctx, w, 13) },
			want:   "OK , balance 0, 1 dead",
		},
		"a write from a primary-only handler": {
			handle: debit, options: primaryOnly,
			want: "FailedPrecondition , balance 0, 0 dead",
		},
		"a call with another context": {
			handle: func(_ context.Context, w wallet) error { return debit(context.Background(), w) },
			want:   "FailedPrecondition , balance 0, 0 dead",
		},
	} {
		inUnitAndGroup(t, name, tt.want, func(t *testing.T, start starter) string {
			orders := start(t, understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
				w := p.Dial("wallet")
				return teller{options: tt.options, put: func(ctx context.Context) (string, error) {
					return "", tt.handle(ctx, w)
				}}.release()
			}))
			wallets := start(t, teller{}.release(), understudytest.Name("wallet"), understudytest.Beside(orders))

			outcome := put(t.Context(), orders.Dial("client"))
			time.Sleep(5 * time.Second)
			balance, err := credit(t.Context(), wallets.Dial("auditor"), 0)
			mustSucceed(t, err)
			dead := orders.Replica(orders.Primary()).Status().Outbox.Dead
			return fmt.Sprintf("%s, balance %d, %d dead", outcome, balance, dead)
		})
	}
}
