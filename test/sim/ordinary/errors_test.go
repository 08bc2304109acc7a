package ordinary

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// secret is in the text of each error that the interceptors mask.
const secret = "made-up-password"

var (
	errNoFunds = errors.New("no funds for " + secret)
	errBusy    = errors.New("no connection for " + secret)
	errBug     = errors.New("no login for " + secret)
)

// These are the results of translate.
const (
	refused = "FailedPrecondition: no funds"
	busy    = "Unavailable: busy"
	masked  = "Internal: masked"
)

// around returns an interceptor that replaces each error of its handler by the results of f.
func around(f func(error) (any, error)) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		reply, err := next(ctx, req)
		if err != nil {
			return f(err)
		}
		return reply, nil
	}
}

// translate masks all errors that it does not know, and so also its own results.
var translate = around(func(err error) (any, error) {
	switch {
	case errors.Is(err, errNoFunds):
		return nil, status.Error(codes.FailedPrecondition, "no funds")
	case errors.Is(err, errBusy):
		return nil, status.Error(codes.Unavailable, "busy")
	}
	return nil, status.Error(codes.Internal, "masked")
})

var replyInstead = around(func(error) (any, error) { return wrapperspb.String("fallback"), nil })

func retryOnce(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if reply, err := next(ctx, req); err == nil {
		return reply, nil
	}
	return next(ctx, req)
}

// slowly delays the errors of an interceptor.
func slowly(d time.Duration, intercept grpc.UnaryServerInterceptor) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		reply, err := intercept(ctx, req, info, next)
		if err != nil {
			time.Sleep(d)
		}
		return reply, err
	}
}

// A way is a client, and the position of the server's interceptor.
type way struct {
	dial    route
	isFirst bool // the interceptor precedes the library's
}

var ways = map[string]way{
	"library, first": {routes["library"], true},
	"library, later": {routes["library"], false},
	"stock, first":   {routes["stock at a backup"], true},
	"stock, later":   {routes["stock at a backup"], false},
}

func (w way) option(intercept grpc.UnaryServerInterceptor) understudytest.Option {
	if w.isFirst {
		return understudytest.ServerOptions(grpc.UnaryInterceptor(intercept))
	}
	return understudytest.ServerOptions(grpc.ChainUnaryInterceptor(intercept))
}

// start returns a group with the interceptor, whose connection goes this way.
func (w way) start(t *testing.T, intercept grpc.UnaryServerInterceptor) *group {
	g := build{}.start(t, w.option(intercept))
	g.conn = w.dial(g)
	return g
}

// send returns the reply to req, or its code and its message. The call has the idempotency key,
// unless that is empty.
func (g *group) send(method string, req *text, key string, opts ...grpc.CallOption) string {
	ctx, cancel := context.WithTimeout(g.t.Context(), time.Minute)
	defer cancel()
	if key != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", key)
	}

	reply := new(text)
	if err := g.conn.Invoke(ctx, method, req, reply, opts...); err != nil {
		return fmt.Sprint(status.Code(err), ": ", status.Convert(err).Message())
	}
	return reply.GetValue()
}

func (g *group) want(what, got, want string) {
	g.t.Helper()
	if got != want {
		g.t.Errorf("%s: got %q, want %q", what, got, want)
	}
}

func (g *group) failOver() {
	old := g.Primary()
	g.Kill(old)
	g.Primary()
	g.Start(old)
	g.AwaitInSync(3)
}

// failFirst returns a handler that appends to Ann's row, and then fails its first run with err.
func failFirst(err error) handler {
	var runs atomic.Int32
	return func(ctx context.Context) (string, error) {
		reply, _ := appendTo("ann", "x")(ctx)
		if runs.Add(1) == 1 {
			return "", fmt.Errorf("first run: %w", err)
		}
		return reply, nil
	}
}

func fail(err error) handler { return func(context.Context) (string, error) { return "", err } }

func TestTranslatedRefusalAnswersEveryRetryOfItsKey(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		g := w.start(t, translate)
		req := request("ann", failFirst(errNoFunds))
		for range 3 {
			var trailer metadata.MD
			g.want("result", g.send(write, req, "1", grpc.Trailer(&trailer)), refused)
			g.want("pushback", fmt.Sprint(trailer["grpc-retry-pushback-ms"]), "[-1]")
			g.want("mark", fmt.Sprint(trailer["understudy-intercepted"]), "[]")
			g.failOver()
			g.conn = w.dial(g)
		}
		g.wantRow("ann", "")
		g.wantEqualReplicas()
	})
}

func TestKeyStoresNeitherATemporaryErrorNorABug(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		g := w.start(t, translate)
		for i, c := range []struct {
			err  error
			want string
		}{{errBusy, busy}, {errBug, masked}, {status.Error(codes.Aborted, secret), masked}} {
			g.want("read", g.send(read, request("ann", fail(c.err)), ""), c.want)
			req := request("ann", failFirst(c.err))
			g.want("write", g.send(write, req, fmt.Sprint(i)), c.want)
			g.want("retry", g.send(write, req, fmt.Sprint(i)), strings.Repeat("x", i+1))
		}
	})
}

func TestPlainErrorGetsNoEntryAndIsNoRejection(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		g := build{}.start(t)
		g.conn = dial(g)
		g.write("ann", appendTo("ann", "x"))

		before := g.status()
		g.want("plain", g.send(write, request("ann", fail(errors.New("down"))), "1"), "Unknown: down")
		g.want("panic", g.send(write, request("ann", justPanic), "2"), "Internal: understudy: "+write+" panicked")
		if after := g.status(); after.Ordered != before.Ordered || after.Rejected != before.Rejected {
			t.Errorf("got %d entries and %d rejections, want none", after.Ordered-before.Ordered,
				after.Rejected-before.Rejected)
		}
	})
}

func TestReplyInPlaceOfAnErrorIsStoredUnlessThatWasTemporary(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		g := w.start(t, replyInstead)
		final := request("ann", failFirst(errNoFunds))
		temporary := request("ann", failFirst(status.Error(codes.Unavailable, secret)))

		g.want("final", g.send(write, final, "1"), "fallback")
		g.want("its retry", g.send(write, final, "1"), "fallback")
		g.want("temporary", g.send(write, temporary, "2"), "fallback")
		g.want("its retry", g.send(write, temporary, "2"), "x")
	})
}

func TestServerInterceptorRunsAFailedHandlerAgain(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		g := w.start(t, retryOnce)
		g.want("write", g.send(write, request("ann", failFirst(errBusy)), "1"), "x")

		var runs atomic.Int32
		g.want("read", g.send(read, request("ann", func(ctx context.Context) (string, error) {
			if runs.Add(1) == 1 {
				return "", errBusy
			}
			return get(ctx, "ann"), nil
		}), ""), "x")
		g.wantEqualReplicas()
	})
}

func TestInterceptorWithATimeoutReceivesTheHandlersError(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		limit := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			reply, err := next(ctx, req)
			if errors.Is(err, context.DeadlineExceeded) {
				return nil, status.Error(codes.FailedPrecondition, "too slow")
			}
			return reply, err
		}
		g := w.start(t, limit)

		var runs atomic.Int32
		req := request("ann", func(ctx context.Context) (string, error) {
			if runs.Add(1) == 1 {
				<-ctx.Done()
			}
			return "done", ctx.Err()
		})
		g.want("first", g.send(write, req, "1"), "FailedPrecondition: too slow")
		g.want("late duplicate", g.send(write, req, "1"), "FailedPrecondition: too slow")
	})
}

func TestReplicatedInterceptorCommitsNeitherTwoRunsNorAFailedOne(t *testing.T) {
	forEach(t, map[string]grpc.UnaryServerInterceptor{"retry": retryOnce, "fallback": replyInstead},
		func(t *testing.T, intercept grpc.UnaryServerInterceptor) {
			g := build{options: []replica.Option{replica.WithReplicatedUnaryInterceptor(intercept)}}.start(t)
			got := g.send(write, request("ann", failFirst(errBusy)), "")
			if !strings.HasPrefix(got, "Internal") || !strings.Contains(got, "make it a server interceptor") {
				t.Errorf("got %q, want an error that names the remedy", got)
			}
			g.wantRow("ann", "")
			g.write("ann", appendTo("ann", "x"))
		})
}

func TestRefusalAfterAWriteWithAKeyBecomesUnknown(t *testing.T) {
	refuseWrite := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		reply, err := next(ctx, req)
		if info.FullMethod == write {
			return nil, status.Error(codes.PermissionDenied, "denied")
		}
		return reply, err
	}
	forEach(t, ways, func(t *testing.T, w way) {
		for _, isDeterministic := range []bool{false, true} {
			b := build{isDeterministic: isDeterministic, options: []replica.Option{replica.WithoutContextValues()}}
			g := b.start(t, w.option(refuseWrite))
			g.conn = w.dial(g)

			if got := g.send(write, request("ann", appendTo("ann", "x")), "1"); !strings.HasPrefix(got, "Unknown") {
				t.Errorf("deterministic=%t: got %q, want Unknown", isDeterministic, got)
			}
			g.wantRow("ann", "x")
		}
	})
}

// The interceptors of the failed attempt hold no keys while they return.
func TestRefusalYieldsToADuplicateThatHasSucceeded(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		g := w.start(t, slowly(time.Second, translate))
		req := request("ann", failFirst(errNoFunds))
		first := make(chan string)
		go func() { first <- g.send(write, req, "1") }()
		time.Sleep(time.Second / 2)

		g.want("duplicate", g.send(write, req, "1"), "x")
		g.want("first", <-first, "x")
		g.wantRow("ann", "x")
	})
}

// dropReply returns a handler whose n-th run reaches the backups, but not the library client
// "caller".
func (g *group) dropReply(n int32, runs *atomic.Int32, h handler) handler {
	return func(ctx context.Context) (string, error) {
		if host := running(ctx).host; runs.Add(1) == n {
			primary := g.Primary()
			g.Network().Partition(simnet.Link{From: host, To: "caller"})
			time.AfterFunc(20*time.Millisecond, func() { g.Kill(primary) })
		}
		return h(ctx)
	}
}

func TestRetryAtTheNextPrimaryIsNotTranslatedTwice(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := ways["library, first"].start(t, translate)
		var runs atomic.Int32
		g.want("result", g.send(write, request("ann", g.dropReply(1, &runs, fail(errNoFunds))), ""), refused)
		g.want("runs", fmt.Sprint(runs.Load()), "1")
	})
}

// The log lacks the error of RetryOnChange, so the call must run again after any lost reply.
func TestWaitingCallGetsItsErrorAfterALostReply(t *testing.T) {
	forEach(t, map[string]int32{"first attempt": 1, "last attempt": 3}, func(t *testing.T, lost int32) {
		g := ways["library, later"].start(t, translate)
		var runs atomic.Int32
		wait := g.dropReply(lost, &runs, func(ctx context.Context) (string, error) {
			return get(ctx, "ann"), understudy.RetryOnChange(errNoFunds, 5*time.Second)
		})

		// A method's first wait is repeated at once, so the third run follows the timeout.
		g.want("result", g.send(write, request("ann", wait), ""), refused)
		if runs.Load() <= lost {
			t.Errorf("the handler has run %d times, and the reply to run %d was lost", runs.Load(), lost)
		}
	})
}

func TestStoredPlainErrorOfADeterministicHandlerIsMasked(t *testing.T) {
	maskPlain := around(func(err error) (any, error) {
		if _, isStatus := status.FromError(err); !isStatus {
			return nil, status.Error(codes.Internal, "masked")
		}
		return nil, err
	})
	forEach(t, ways, func(t *testing.T, w way) {
		old := build{version: "1", isDeterministic: true, options: []replica.Option{replica.WithoutContextValues()}}
		g := old.start(t, w.option(maskPlain))
		g.conn = w.dial(g)
		req := request("ann", fail(errBug))
		g.want("deterministic", g.send(write, req, "1"), masked)

		g.must(g.Deploy(build{version: "2"}.release()))
		g.conn = w.dial(g)
		var trailer metadata.MD
		g.want("ordinary", g.send(write, req, "1", grpc.Trailer(&trailer)), masked)
		g.want("replayed", fmt.Sprint(trailer["idempotent-replayed"]), "[true]")
	})
}

// slowWrite keeps its keys for 20 ms.
func slowWrite(ctx context.Context) (string, error) {
	time.Sleep(20 * time.Millisecond)
	_, err := appendTo("ann", "x")(ctx)
	return "", err
}

func TestMaskFailsNoCallInAGracefulStopOrAMove(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		g := w.start(t, translate)
		g.InitShards()
		far := g.AddShard("far", 3)

		var callers sync.WaitGroup
		for range 4 {
			callers.Go(func() {
				for range 10 {
					g.want("write", g.send(write, request("ann", slowWrite), ""), "")
					g.row("ann")
				}
			})
		}
		time.Sleep(110 * time.Millisecond)
		g.Stop(g.Primary())
		far.TakeKeys("ann")
		callers.Wait()
		g.wantRow("ann", strings.Repeat("x", 40))
	})
}

// describeShedding returns the code of err, and the reason of its ErrorInfo.
func describeShedding(err error) string {
	description := status.Code(err).String()
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			description += " " + info.GetDomain() + " " + info.GetReason()
		}
	}
	return description
}

// flood makes n calls, one in each interval, and returns the distinct results of describeShedding.
func (g *group) flood(n int, interval time.Duration, method string, req *text) string {
	results := make([]string, n)
	var callers sync.WaitGroup
	for i := range n {
		time.Sleep(interval)
		callers.Go(func() {
			ctx, cancel := context.WithTimeout(g.t.Context(), 2*time.Second)
			defer cancel()
			results[i] = describeShedding(g.conn.Invoke(ctx, method, req, new(text)))
		})
	}
	callers.Wait()
	slices.Sort(results)
	return strings.Join(slices.Compact(results), ", ")
}

func TestSheddingOfAWritePassesAMask(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		for _, isDeterministic := range []bool{false, true} {
			b := build{isDeterministic: isDeterministic, options: []replica.Option{replica.WithoutContextValues()}}
			g := b.start(t, w.option(translate))
			g.conn = w.dial(g)

			got := g.flood(200, 5*time.Millisecond, write, request("ann", slowWrite))
			g.want(fmt.Sprint("deterministic=", isDeterministic), got, "OK, ResourceExhausted understudy OVERLOAD")
		}
	})
}

func TestSheddingOfAReadPassesAMask(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		g := build{options: []replica.Option{replica.WithMemoryLimit(16 << 20)}}.start(t, w.option(translate))
		g.conn = w.dial(g)
		req := request("ann", func(context.Context) (string, error) {
			time.Sleep(time.Second)
			return "", nil
		})
		padding := protowire.AppendTag(nil, 2, protowire.BytesType)
		req.ProtoReflect().SetUnknown(protowire.AppendBytes(padding, make([]byte, 200<<10)))

		got := g.flood(100, time.Millisecond, read, req)
		g.want("results", got, "OK, ResourceExhausted understudy MEMORY_SHARE")
	})
}

// If the mask made it a refusal, no idempotency key would store that.
func TestFullQuotaPassesAMask(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		g := build{options: withQuota}.start(t, w.option(translate))
		g.conn = w.dial(g)
		g.fill()
	})
}

func TestOutboxKeepsItsOrderBehindAMask(t *testing.T) {
	type expectation struct {
		err  error
		row  string
		dead int
	}
	forEach(t, map[string]expectation{
		"made temporary":   {errBusy, "axc", 0},
		"masked temporary": {status.Error(codes.Unavailable, secret), "axc", 0},
		"refused":          {errNoFunds, "ac", 1},
		"masked bug":       {errBug, "ac", 1},
	}, func(t *testing.T, e expectation) {
		mask := ways["library, first"].option(slowly(50*time.Millisecond, translate))
		ledger := build{}.start(t, understudytest.Name("ledger"), mask)
		front := build{callsLedger: true}.start(t, understudytest.Beside(ledger.Cluster))
		front.write("ann", postToLedger(appendTo("ann", "a"), failFirst(e.err), appendTo("ann", "c")))
		time.Sleep(10 * time.Second)

		ledger.wantRow("ann", e.row)
		if got := front.status().Outbox; int(got.Dead) != e.dead || got.Calls != 0 {
			t.Errorf("the outbox is %+v, want only %d dead letters", got, e.dead)
		}
		if strings.Contains(string(front.snapshot()), secret) {
			t.Error("the sender's snapshot has the masked text")
		}
	})
}
