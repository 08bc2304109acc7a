package ordinary

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
)

// fetch runs f in understudy.Fetch.
func fetch(ctx context.Context, f func()) error {
	_, err := understudy.Fetch(ctx, func(context.Context) (any, error) {
		f()
		return nil, nil
	})
	return err
}

// afterFetch returns a handler that runs h after a Fetch that takes d. It ignores the error of
// Fetch, and so tests that the library needs no help.
func afterFetch(d time.Duration, h handler) handler {
	return func(ctx context.Context) (string, error) {
		_ = fetch(ctx, func() { time.Sleep(d) })
		return h(ctx)
	}
}

// increment adds 1 to a row, and returns the result.
func increment(key understudy.Path) handler {
	return func(ctx context.Context) (string, error) {
		n, _ := strconv.Atoi(get(ctx, key))
		put(ctx, key, strconv.Itoa(n+1))
		return get(ctx, key), nil
	}
}

// concurrently calls f for each number below n, and waits for the calls.
func concurrently(n int, f func(i int)) {
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { f(i) })
	}
	wg.Wait()
}

func TestFetchesOverlapAndTheirWritesDoNot(t *testing.T) {
	forEach(t, map[string]string{"one key": write, "no keys": keyless}, func(t *testing.T, method string) {
		const calls = 40
		g := build{}.start(t)
		var latest time.Time // the key guards it
		checkNow := func(ctx context.Context) (string, error) {
			if now := understudy.Now(ctx); now.Before(latest) {
				t.Errorf("Now has gone back by %v", latest.Sub(now))
			}
			latest = understudy.Now(ctx)
			return increment("ann")(ctx)
		}

		g.wantWithin(2*time.Second, "the calls", func() {
			concurrently(calls, func(i int) {
				// A later call fetches faster, and overtakes the earlier ones.
				time.Sleep(time.Duration(i) * time.Millisecond)
				_, err := g.call(method, "ann", afterFetch(time.Second-time.Duration(3*i)*time.Millisecond, checkNow))
				g.wantCode(err, codes.OK)
			})
		})
		g.wantRow("ann", fmt.Sprint(calls))
		g.wantEqualReplicas()
	})
}

func TestFetchKeepsItsPlaceInTheConcurrencyLimit(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const limit = 4
		g := build{options: []replica.Option{replica.WithConcurrencyLimit(write, limit)}}.start(t)

		// Calls that end in the middle of a Fetch must return their permits.
		concurrently(20, func(i int) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Duration(i+1)*7*time.Millisecond)
			defer cancel()
			_, _ = invoke(ctx, g.conn, write, "ann", afterFetch(30*time.Millisecond, increment("ann/early")))
		})
		time.Sleep(time.Second)

		var mu sync.Mutex
		var running, peak int
		count := func(delta int) {
			mu.Lock()
			defer mu.Unlock()
			running += delta
			peak = max(peak, running)
		}
		concurrently(20, func(int) {
			_, err := g.call(write, "ann", func(ctx context.Context) (string, error) {
				count(1)
				defer count(-1)
				return afterFetch(20*time.Millisecond, increment("ann"))(ctx)
			})
			g.wantCode(err, codes.OK)
		})
		if peak != limit {
			t.Errorf("%d handlers have run at once, want %d", peak, limit)
		}
	})
}

func TestOverlappingAttemptsOfAnIdempotencyKeyCommitOnce(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		g := build{}.start(t)
		conn := dial(g)
		var fetches, reads atomic.Int32
		attempt := func(i int) {
			time.Sleep(time.Duration(i) * 10 * time.Millisecond)
			ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", "1")
			reply := new(text)
			err := conn.Invoke(ctx, write, sameRequest(t, func(ctx context.Context) (string, error) {
				ask := func() {
					fetches.Add(1)
					time.Sleep(time.Second)
				}
				if err := fetch(ctx, ask); err != nil {
					return "", err
				}
				reads.Add(1)
				return increment("ann")(ctx)
			}), reply)
			if reply.GetValue() != "1" || err != nil {
				t.Errorf("attempt %d has returned %q, %v", i, reply.GetValue(), err)
			}
		}

		concurrently(3, attempt)
		attempt(0) // finds the reply, and so fetches nothing
		if fetches.Load() != 3 || reads.Load() != 1 {
			t.Errorf("got %d fetches, of which %d continued; want 3 and 1", fetches.Load(), reads.Load())
		}
		g.wantRow("ann", "1")
	})
}

// sameRequest is like request for the key "ann", but returns equal requests throughout a test.
func sameRequest(t *testing.T, h handler) *text {
	return handlers.NamedRequest("ann", strings.ReplaceAll(t.Name(), "/", "."), h)
}

func TestRunIsDiscardedIfItCannotGetItsKeysBack(t *testing.T) {
	forEach(t, map[string]func(*group){
		"kill":     func(g *group) { g.Kill(g.Primary()) },
		"handover": func(g *group) { g.must(g.Replica(g.Primary()).Handover(g.t.Context(), "")) },
		"move":     func(g *group) { g.AddShard("far", 3).TakeKeys("ann") },
	}, func(t *testing.T, interrupt func(*group)) {
		g := build{}.start(t)
		g.InitShards()
		g.write("ann", increment("ann"))

		var runs atomic.Int32
		interrupted := make(chan struct{})
		firstErr := make(chan error, 1)
		done := g.begin("ann", func(ctx context.Context) (string, error) {
			isFirst := runs.Add(1) == 1
			err := fetch(ctx, func() { <-interrupted })
			if isFirst {
				firstErr <- err
			}
			if get(ctx, "ann") == "" {
				return "", status.Error(codes.NotFound, "the row is missing")
			}
			return increment("ann")(ctx)
		})
		time.Sleep(100 * time.Millisecond)
		interrupt(g)
		close(interrupted)

		g.must(<-done)
		if err := <-firstErr; err == nil || runs.Load() != 2 {
			t.Errorf("got %d runs, and the first Fetch has returned %v; want 2 and an error", runs.Load(), err)
		}
		g.wantRow("ann", "2")
	})
}

func TestCallWhoseDeadlinePassesInTheSecondWaitCommitsNothing(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		time.AfterFunc(100*time.Millisecond, func() {
			g.begin("ann", func(context.Context) (string, error) {
				time.Sleep(3 * time.Second)
				return "", nil
			})
		})

		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		_, err := invoke(ctx, g.conn, write, "ann", afterFetch(time.Second, increment("ann")))
		g.wantCode(err, codes.DeadlineExceeded)
		if got := g.write("ann", increment("ann")); got != "1" {
			t.Errorf("the row is %s after one successful call", got)
		}
	})
}

// The handler logs the error, so it must name the cause.
func TestFetchAndNestedCallReportThatTheDeadlineHasPassed(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		front, _ := build{}.startWithLedger(t)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		errs := make(chan error, 2)
		_, err := invoke(ctx, front.conn, write, "ann", func(ctx context.Context) (string, error) {
			errs <- fetch(ctx, func() { time.Sleep(2 * time.Second) })
			_, err := callLedger(read, increment("ann"))(ctx)
			errs <- err
			return "", err
		})
		front.wantCode(err, codes.DeadlineExceeded)

		// The client's cancellation may arrive before the replica's own deadline passes.
		for range cap(errs) {
			if err := <-errs; status.Code(err) != codes.DeadlineExceeded && status.Code(err) != codes.Canceled {
				t.Errorf("the handler has got %v", err)
			}
		}
	})
}

// The first run is still fetching when the interceptor starts the second, which commits.
func TestInterceptorRetriesASlowFetch(t *testing.T) {
	timeOut := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		first, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
		defer cancel()
		if reply, err := next(first, req); status.Code(err) != codes.DeadlineExceeded {
			return reply, err
		}
		return next(ctx, req)
	}
	hedge := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		second := time.AfterFunc(100*time.Millisecond, func() { _, _ = next(ctx, req) })
		defer second.Stop()
		return next(ctx, req)
	}

	type retrier struct {
		way
		intercept grpc.UnaryServerInterceptor
	}
	cases := map[string]retrier{}
	for name, w := range ways {
		cases["timeout, "+name] = retrier{w, timeOut}
		cases["hedge, "+name] = retrier{w, hedge}
	}

	forEach(t, cases, func(t *testing.T, c retrier) {
		g := c.start(t, c.intercept)
		var runs atomic.Int32
		slowAtFirst := func(ctx context.Context) (string, error) {
			if runs.Add(1) == 1 {
				return afterFetch(time.Second, increment("ann"))(ctx)
			}
			return afterFetch(time.Millisecond, increment("ann"))(ctx)
		}

		g.want("the call", g.send(write, request("ann", slowAtFirst), ""), "1")
		g.want("the runs", fmt.Sprint(runs.Load()), "2")
		g.want("the next call", g.write("ann", increment("ann")), "2")
		g.wantEqualReplicas()
	})
}

func TestMisplacedFetchFailsTheCall(t *testing.T) {
	pause := func() { time.Sleep(time.Millisecond) }
	readLedger := callLedger(read, func(context.Context) (string, error) { return "", nil })
	sideEffect := func(ctx context.Context) {
		_, _ = understudy.SideEffect(ctx, "ask", func(context.Context) ([]byte, error) { return nil, nil })
	}

	inBubble(t, func(t *testing.T) {
		front, ledger := build{remind: increment("ann")}.startWithLedger(t)
		for _, c := range []struct {
			name           string
			before, during func(context.Context)
			advice         string // in the error; empty if the call succeeds
		}{
			{name: "after Get", before: func(ctx context.Context) { get(ctx, "ann") }, advice: "call it first"},
			{name: "after Now", before: func(ctx context.Context) { understudy.Now(ctx) }, advice: "call it first"},
			{name: "after a timer", before: func(ctx context.Context) { reminder.Cancel(ctx, "ann") },
				advice: "call it first"},
			{name: "after a side effect", before: sideEffect, advice: "call it first"},
			{name: "after a nested call", before: func(ctx context.Context) { _, _ = readLedger(ctx) },
				advice: "call it first"},
			{name: "around Get", during: func(ctx context.Context) { get(ctx, "ann") }, advice: "has returned"},
			{name: "around Now", during: func(ctx context.Context) { understudy.Now(ctx) }, advice: "has returned"},
			{name: "around Fetch", during: func(ctx context.Context) { _ = fetch(ctx, pause) }, advice: "has returned"},
			{name: "around a one-way call", advice: "has returned",
				during: func(ctx context.Context) { _, _ = postToLedger(increment("ann"))(ctx) }},

			{name: "after Rand", before: func(ctx context.Context) { understudy.Rand(ctx).Int() }},
			{name: "after Fetch", before: func(ctx context.Context) { _ = fetch(ctx, pause) }},
			{name: "around a side effect", during: sideEffect},
			{name: "around a nested read", during: func(ctx context.Context) {
				_, err := readLedger(ctx)
				front.wantCode(err, codes.OK)
			}},
			{name: "after a Fetch that has panicked", before: func(ctx context.Context) {
				defer func() { _ = recover() }()
				_ = fetch(ctx, func() { panic("injected") })
			}},
		} {
			row := understudy.Key("ann", c.name)
			_, err := front.call(write, "ann", func(ctx context.Context) (string, error) {
				if c.before != nil {
					c.before(ctx)
				}
				_ = fetch(ctx, func() {
					if c.during != nil {
						c.during(ctx)
					}
				})
				return increment(row)(ctx)
			})

			isRefused := status.Code(err) == codes.FailedPrecondition && strings.Contains(err.Error(), c.advice)
			hasCommitted := front.row(row) == "1"
			if isAllowed := c.advice == ""; isRefused == isAllowed || hasCommitted != isAllowed {
				t.Errorf("Fetch %s: got the error %v, and a commit: %t", c.name, err, hasCommitted)
			}
		}
		ledger.wantRow("ann", "")
	})
}

func TestFetchNeedsTheOrdinaryHandlerOfACall(t *testing.T) {
	refused := map[string]func(*testing.T, handler){}
	refused["timer"] = func(t *testing.T, h handler) { build{remind: h}.start(t).remindIn("ann", 0) }
	refused["one-way"] = func(t *testing.T, h handler) { _, _ = build{}.start(t).call(post, "ann", h) }
	refused["deterministic"] = func(t *testing.T, h handler) {
		g := build{isDeterministic: true}.start(t)
		_, err := g.call(write, "ann", h)
		g.wantCode(err, codes.FailedPrecondition)
		g.wantEqualReplicas()
	}

	forEach(t, refused, func(t *testing.T, run func(*testing.T, handler)) {
		var code atomic.Uint32
		run(t, func(ctx context.Context) (string, error) {
			code.Store(uint32(status.Code(fetch(ctx, func() { t.Error("Fetch has called its function") }))))
			return "", nil
		})
		time.Sleep(500 * time.Millisecond)
		if got := codes.Code(code.Load()); got != codes.FailedPrecondition {
			t.Errorf("Fetch has returned %v", got)
		}
	})
}

func TestFetchReturnsTheResultsOfItsFunction(t *testing.T) {
	forEach(t, map[string]string{"write": write, "read": read}, func(t *testing.T, method string) {
		errNoPrice := errors.New("no price")
		g := build{}.start(t)
		reply, err := g.call(method, "ann", func(ctx context.Context) (string, error) {
			price, err := understudy.Fetch(ctx, func(context.Context) (int, error) { return 7, errNoPrice })
			return fmt.Sprint(price, errors.Is(err, errNoPrice)), nil
		})
		if reply != "7 true" || err != nil {
			t.Errorf("got %q, %v", reply, err)
		}
	})
}

// The handler gives up on a goroutine that is still in Fetch. Its entry needs the keys all the
// same.
func TestHandlerThatReturnsDuringAFetchWaitsForItsKeys(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var isReported bool
		t.Cleanup(func() {
			if !isReported {
				t.Error("the goroutine was not reported")
			}
		})
		g := build{}.startRecorded(t, func(errors, _ string) { isReported = errors != "" })

		done := g.begin("ann", func(ctx context.Context) (string, error) {
			go func() { _, _ = afterFetch(5*time.Second, increment("ann"))(ctx) }()
			time.Sleep(time.Second)
			return "", nil
		})
		time.Sleep(100 * time.Millisecond)
		g.write("ann", func(ctx context.Context) (string, error) {
			time.Sleep(2 * time.Second)
			if len(done) > 0 {
				t.Error("the call has ended while another had its keys")
			}
			return increment("ann")(ctx)
		})
		g.must(<-done)
		time.Sleep(5 * time.Second)
		g.wantRow("ann", "1")
	})
}

func TestFetchingCallsWaitForAChangeInTheirOrder(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{options: []replica.Option{replica.WithConcurrencyLimit(write, 2)}}.start(t)
		acquire := afterFetch(20*time.Millisecond, func(ctx context.Context) (string, error) {
			if get(ctx, "ann") != "" {
				return "", understudy.RetryOnChange(nil, time.Minute)
			}
			return appendTo("ann", "held")(ctx)
		})
		release := func(ctx context.Context) (string, error) {
			rows.Delete(ctx, "ann")
			return "", nil
		}

		var order []int
		var mu sync.Mutex
		concurrently(12, func(i int) {
			time.Sleep(time.Duration(i) * 55 * time.Millisecond)
			_, err := g.call(write, "ann", acquire)
			g.wantCode(err, codes.OK)
			mu.Lock()
			order = append(order, i)
			mu.Unlock()

			time.Sleep(100 * time.Millisecond)
			_, err = g.call(keyless, "ann", release)
			g.wantCode(err, codes.OK)
		})
		if !slices.IsSorted(order) {
			t.Errorf("the calls have acquired the row in the order %v", order)
		}
	})
}

// The woken call goes first, but needs the only permit, which the fetching call has.
func TestFetchYieldsItsPermitToAWokenCall(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{options: []replica.Option{replica.WithConcurrencyLimit(write, 1)}}.start(t)
		woken := g.begin("ann", func(ctx context.Context) (string, error) {
			if get(ctx, "ann") == "" {
				return "", understudy.RetryOnChange(nil, time.Minute)
			}
			return appendTo("ann", ";woken")(ctx)
		})
		time.Sleep(time.Second)
		fetching := g.begin("ann", afterFetch(time.Second, appendTo("ann", ";fetched")))
		time.Sleep(100 * time.Millisecond)

		g.wantWithin(2*time.Second, "the calls", func() {
			_, err := g.call(keyless, "ann", appendTo("ann", "changed"))
			g.must(errors.Join(err, <-woken, <-fetching))
		})
		g.wantRow("ann", "changed;woken;fetched")
	})
}

// A handler without keys that blocks would block the whole group, and fail readiness.
func TestWatchdogIgnoresAFetch(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.startRecorded(t, func(_, log string) {
			if strings.Contains(log, "slow handler") || strings.Contains(log, "stuck") {
				t.Errorf("the watchdog has reported the handler:\n%s", log)
			}
		})
		_, err := g.call(keyless, "ann", afterFetch(8*time.Second, increment("ann")))
		g.must(err)

		if took := g.Replica(g.Primary()).Stats().Handlers[keyless].Time; took > time.Second {
			t.Errorf("the handler's time is %v, and would raise the alert about slow handlers", took)
		}
	})
}

func TestBurstOfFetchesKeepsTheQuota(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const quota, rowSize = 1 << 20, 20 << 10
		g := build{options: []replica.Option{replica.WithStateQuota(quota)}}.start(t)
		var refused atomic.Int32
		concurrently(200, func(i int) {
			grow := appendTo(understudy.Key("ann", i), strings.Repeat("x", rowSize))
			_, err := g.call(write, "ann", afterFetch(time.Second, grow))
			if err != nil {
				g.wantCode(err, codes.ResourceExhausted)
				refused.Add(1)
			}
		})

		if size := g.status().State.Bytes; size > quota*5/4 || size < quota*3/4 || refused.Load() == 0 {
			t.Errorf("the state has %d bytes after %d refusals, want about %d", size, refused.Load(), quota)
		}
	})
}
