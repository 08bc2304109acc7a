package scenario

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The tests in this file check that a temporary failure does not become final.

// The appender service appends each word of a request to the row of its key, and then passes
// the word to the function. An error rolls the call back.
type appender func(ctx context.Context, key, word string) error

func (f appender) run(ctx context.Context, req *typepb.Type) (*wrapperspb.StringValue, error) {
	row, _ := words.Get(ctx, understudy.Path(req.Name))
	for _, word := range req.Oneofs {
		row.Value += word + ","
		words.Put(ctx, understudy.Path(req.Name), row)
		if err := f(ctx, req.Name, word); err != nil {
			return nil, err
		}
	}
	return row, nil
}

func noEffect(context.Context) ([]byte, error) { return nil, nil }

func succeed(context.Context, string, string) error { return nil }

func appenderOptions(more ...replica.Option) understudytest.Option {
	return understudytest.ReplicaOptions(append(more, replica.WithKey(methodRun, "name..."),
		replica.WithKey(methodPost, "name..."), replica.WithKey(methodRunOnPrimary, "name..."),
		replica.WithOneWay(methodPost), replica.WithPrimaryOnly(methodRunOnPrimary),
		replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous))...)
}

func newAppenders(t *testing.T, name string, f appender, opts ...understudytest.Option) *understudytest.Cluster {
	return understudytest.New(t, 3, func(r grpc.ServiceRegistrar) {
		r.RegisterService(&interpreterDesc, f)
	}, append([]understudytest.Option{understudytest.Name(name), understudytest.Tables(words), appenderOptions(),
		understudytest.Level(understudy.Stable), understudytest.Logger(verbose.With("group", name))}, opts...)...)
}

// newPoster returns a group that posts each word to the same key of another group.
func newPoster(t *testing.T, to *understudytest.Cluster) *understudytest.Cluster {
	conn := to.Dial("poster")
	return newAppenders(t, "poster", func(ctx context.Context, key, word string) error {
		return conn.Invoke(ctx, methodPost, &typepb.Type{Name: key, Oneofs: []string{word}}, new(emptypb.Empty))
	}, appenderOptions(replica.WithCallees(conn)))
}

func primaryStatus(c *understudytest.Cluster) replica.Status { return c.Replica(c.Primary()).Status() }

// outage fails calls with an error while it is set.
type outage struct{ atomic.Pointer[error] }

func (o *outage) start(code codes.Code) { o.Store(new(status.Error(code, "outage"))) }

func (o *outage) err() error {
	if err := o.Load(); err != nil {
		return *err
	}
	return nil
}

// check fails in a side effect, so that all replicas agree.
func (o *outage) check(ctx context.Context) error {
	_, err := understudy.SideEffect(ctx, "check", func(context.Context) ([]byte, error) { return nil, o.err() })
	return err
}

func (o *outage) intercept(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	if err := o.err(); err != nil && info.FullMethod == methodPost {
		return nil, err
	}
	return next(ctx, req)
}

// receiverFaults has the places in which a receiver can fail for a while.
var receiverFaults = map[string]func(*testing.T, *outage, understudytest.Option) *understudytest.Cluster{
	"inner interceptor": func(t *testing.T, o *outage, opt understudytest.Option) *understudytest.Cluster {
		return newAppenders(t, "y", succeed, opt, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(o.intercept)))
	},
	"outer interceptor": func(t *testing.T, o *outage, opt understudytest.Option) *understudytest.Cluster {
		return newAppenders(t, "y", succeed, opt, understudytest.ServerOptions(grpc.UnaryInterceptor(o.intercept)))
	},
	"handler": func(t *testing.T, o *outage, opt understudytest.Option) *understudytest.Cluster {
		return newAppenders(t, "y", func(ctx context.Context, _, word string) error {
			if word != "2" { // the later messages would succeed
				return nil
			}
			return o.check(ctx)
		}, opt)
	},
}

func TestOutboxResendsInOrderAfterTemporaryFailure(t *testing.T) {
	for place, newReceiver := range receiverFaults {
		for i, code := range []codes.Code{
			codes.Unauthenticated, codes.Unimplemented, codes.ResourceExhausted, codes.Unavailable,
		} {
			t.Run(fmt.Sprint(place, "/", code), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					var o outage
					load := understudytest.Load(fakeload.Default)
					if i%2 == 0 {
						load = understudytest.Load(fakeload.Busy)
					}
					y := newReceiver(t, &o, load)
					x := newPoster(t, y)
					toX := x.Dial("client")
					o.start(code)
					wantRow(t, "1,2,3,4,", toX, "log", "1", "2", "3", "4")
					time.Sleep(2 * time.Second)
					if i >= 2 {
						x.Kill(0)
						y.Kill(0)
					}
					wantRow(t, "1,2,3,4,5,", toX, "log", "5")
					time.Sleep(3 * time.Second)
					if o := primaryStatus(x).Outbox; o.Calls < 4 || o.OldestAge < 5*time.Second {
						t.Errorf("during the outage, the outbox is %+v", o)
					}
					o.Store(nil)
					time.Sleep(10 * time.Second)
					wantRow(t, "1,2,3,4,5,", y.Dial("client"), "log")
					if o := primaryStatus(x).Outbox; o != (replica.OutboxStatus{}) {
						t.Errorf("after the outage, the outbox is %+v", o)
					}
				})
			})
		}
	}
}

// The filter also sees the errors of the calls that were postponed, whose handlers have not run.
func TestOutboxResendsAlthoughAReplyFilterHidesTheError(t *testing.T) {
	hide := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		resp, err := next(ctx, req)
		if err != nil && info.FullMethod == methodPost {
			return new(emptypb.Empty), nil
		}
		return resp, err
	}
	synctest.Test(t, func(t *testing.T) {
		var o outage
		y := receiverFaults["handler"](t, &o, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(hide)))
		o.start(codes.Unavailable)
		wantRow(t, "1,2,3,4,", newPoster(t, y).Dial("client"), "log", "1", "2", "3", "4")
		time.Sleep(2 * time.Second)
		o.Store(nil)
		time.Sleep(5 * time.Second)
		wantRow(t, "1,2,3,4,", y.Dial("client"), "log")
	})
}

func TestOutboxCountsFinalFailures(t *testing.T) {
	for place, newReceiver := range receiverFaults {
		t.Run(place, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var o outage
				y := newReceiver(t, &o, understudytest.ClientOptions())
				x := newPoster(t, y)
				toX := x.Dial("client")
				o.start(codes.InvalidArgument)
				wantRow(t, "2,2,", toX, "log", "2", "2")
				time.Sleep(time.Second)
				o.Store(nil)
				wantRow(t, "2,2,3,", toX, "log", "3")
				time.Sleep(time.Second)
				wantRow(t, "3,", y.Dial("client"), "log")
				if o := primaryStatus(x).Outbox; o != (replica.OutboxStatus{Dead: 2}) {
					t.Errorf("the outbox is %+v, want two failures", o)
				}
			})
		})
	}
}

// The receiver finishes a message, but the sender gets no reply before its session expires and the
// receiver's replicas are replaced.
func TestOutboxLearnsOutcomeAfterReceiverRestarts(t *testing.T) {
	for _, c := range []struct {
		code   codes.Code
		want   string
		failed int
	}{{codes.OK, "1,2,3,", 0}, {codes.Unavailable, "1,2,3,", 0}, {codes.NotFound, "1,3,", 1}} {
		t.Run(c.code.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var o outage
				y := receiverFaults["handler"](t, &o, understudytest.Journals(journal.Sync))
				x := newPoster(t, y)
				toX := x.Dial("client")
				wantRow(t, "1,", toX, "log", "1")
				time.Sleep(time.Second)
				each := func(f func(host string)) {
					for i := range 3 {
						f(fmt.Sprint("replica", i))
					}
				}
				o.start(c.code)
				each(func(host string) { y.Network().Partition(simnet.Link{From: host, To: "poster"}) })
				wantRow(t, "1,2,3,", toX, "log", "2", "3")
				time.Sleep(time.Second)
				each(func(host string) {
					y.Network().Partition(simnet.Link{From: "poster", To: host})
					y.Network().Reset("poster", host)
				})
				time.Sleep(40 * time.Second)
				o.Store(nil)
				for i := range 3 {
					y.Kill(i)
					y.AwaitInSync(2)
					y.LoseDisk(i) // so that it starts from a checkpoint
					y.Start(i)
					y.AwaitInSync(3)
				}
				each(func(host string) {
					y.Network().Heal(simnet.Link{From: host, To: "poster"})
					y.Network().Heal(simnet.Link{From: "poster", To: host})
				})
				time.Sleep(30 * time.Second)
				wantRow(t, c.want, y.Dial("client"), "log")
				if o := primaryStatus(x).Outbox; o != (replica.OutboxStatus{Dead: c.failed}) {
					t.Errorf("the outbox is %+v, want %d failures", o, c.failed)
				}
			})
		})
	}
}

// provider is an external system that deduplicates operations by their keys.
type provider struct {
	mu   sync.Mutex
	seen map[string]bool
	paid []string
}

// pay is a side effect that takes 100 ms.
func (p *provider) pay(ctx context.Context, payee string) error {
	_, err := understudy.SideEffect(ctx, "pay "+payee, func(ctx context.Context) ([]byte, error) {
		time.Sleep(100 * time.Millisecond)
		return nil, p.record(ctx, understudy.IdempotencyKey(ctx), payee)
	})
	return err
}

func (p *provider) record(ctx context.Context, key, payee string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.seen == nil {
		p.seen = map[string]bool{}
	}
	if ctx.Err() == nil && !p.seen[key] {
		p.seen[key] = true
		p.paid = append(p.paid, payee)
	}
	return ctx.Err()
}

func (p *provider) wantPaid(t *testing.T, want ...string) {
	t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()
	if got := slices.Sorted(slices.Values(p.paid)); !slices.Equal(got, want) {
		t.Errorf("paid %q, want %q", got, want)
	}
}

func callWithKey(ctx context.Context, conn *grpc.ClientConn, method, idempotencyKey string, script ...string) error {
	return conn.Invoke(metadata.AppendToOutgoingContext(ctx, "idempotency-key", idempotencyKey), method,
		&typepb.Type{Name: "row", Oneofs: script}, new(wrapperspb.StringValue))
}

func wantCode(t *testing.T, what string, err error, want codes.Code) {
	t.Helper()
	if status.Code(err) != want {
		t.Errorf("%s returned %v, want %v", what, err, want)
	}
}

// payThenCheck returns a service that pays each word, and fails after it during the outage.
func payThenCheck(p *provider, o *outage) appender {
	return func(ctx context.Context, _, word string) error {
		if err := p.pay(ctx, word); err != nil {
			return err
		}
		return o.check(ctx)
	}
}

func TestResentMessageKeepsTheKeysOfItsSideEffects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var o outage
		var p provider
		y := newAppenders(t, "y", payThenCheck(&p, &o))
		o.start(codes.Unavailable)
		wantRow(t, "ada,ada,", newPoster(t, y).Dial("client"), "log", "ada", "ada")
		time.Sleep(2 * time.Second)
		o.Store(nil)
		time.Sleep(5 * time.Second)
		wantRow(t, "ada,ada,", y.Dial("client"), "log")
		p.wantPaid(t, "ada", "ada")
	})
}

// Any client can send a message ID. If the handler ran again with the same keys, the provider would
// confirm a payment that it has not made.
func TestRepeatedMessageIDDoesNotReuseTheKeysOfSideEffects(t *testing.T) {
	for _, method := range []string{methodRun, methodRunOnPrimary} {
		synctest.Test(t, func(t *testing.T) {
			var p provider
			c := newAppenders(t, "x", payThenCheck(&p, new(outage)))
			conn := c.Dial("client")
			ctx := metadata.AppendToOutgoingContext(t.Context(), "understudy-message", "forged")
			send := func(words ...string) error {
				return conn.Invoke(ctx, method, &typepb.Type{Name: "row", Oneofs: words}, new(wrapperspb.StringValue))
			}
			wantCode(t, "the first call", send("ada"), codes.OK)
			wantCode(t, "the same call", send("ada"), codes.OK)
			c.Kill(0)
			wantCode(t, "another call", send("ada", "bob"), codes.InvalidArgument)
			wantRow(t, "ada,", conn, "row")
			p.wantPaid(t, "ada")
		})
	}
}

func TestRetryWithIdempotencyKeySucceedsAfterTemporaryError(t *testing.T) {
	for _, method := range []string{methodRun, methodRunOnPrimary} {
		synctest.Test(t, func(t *testing.T) {
			var o outage
			var p provider
			c := newAppenders(t, "x", payThenCheck(&p, &o))
			conn := c.DialStock("client", []int{1})
			o.start(codes.Unavailable)
			wantCode(t, "the first attempt", callWithKey(t.Context(), conn, method, "1", "ada"), codes.Unavailable)
			o.start(codes.NotFound)
			wantCode(t, "another call", callWithKey(t.Context(), conn, method, "2", "bob"), codes.NotFound)
			o.Store(nil)
			c.Kill(0)
			for range 2 {
				wantCode(t, "the retry", callWithKey(t.Context(), conn, method, "1", "ada"), codes.OK)
				wantCode(t, "the retry after a final error", callWithKey(t.Context(), conn, method, "2", "bob"),
					codes.NotFound)
			}
			wantRow(t, "ada,", c.Dial("check"), "row")
			p.wantPaid(t, "ada", "bob")
		})
	}
}

// A rerun is safe only if the first run has left nothing that the second could repeat.
func TestTemporaryErrorIsStoredOnlyIfRerunIsUnsafe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var own, atCallee outage
		y := newAppenders(t, "y", func(ctx context.Context, _, word string) error {
			switch word {
			case "callee rolls back":
				return atCallee.err() // changes only between calls
			case "callee has a side effect":
				return atCallee.check(ctx)
			}
			return nil
		})
		toY := y.Dial("x")
		x := newAppenders(t, "x", func(ctx context.Context, _, word string) (err error) {
			switch word {
			case "name is repeated":
				_, _ = understudy.SideEffect(ctx, "name", noEffect)
				_, err = understudy.SideEffect(ctx, "name", noEffect)
			case "one-way call":
				err = toY.Invoke(ctx, methodPost, parseScript("posts once"), new(emptypb.Empty))
			default:
				err = toY.Invoke(ctx, methodRun, parseScript("calls "+word), new(wrapperspb.StringValue))
			}
			if err != nil {
				return err
			}
			return own.check(ctx)
		}, eachReplica(replica.WithCallees(toY)))
		conn := x.DialStock("client", []int{1})
		for word, want := range map[string]codes.Code{
			"callee rolls back": codes.OK, "one-way call": codes.OK,
			"callee commits": codes.Unknown, "callee has a side effect": codes.Unknown,
			"name is repeated": codes.Unknown,
		} {
			own.start(codes.Unavailable)
			atCallee.start(codes.Unavailable)
			wantCode(t, word, callWithKey(t.Context(), conn, methodRun, word, word), cmp.Or(want, codes.Unavailable))
			y.AwaitExecuted()
			own.Store(nil)
			atCallee.Store(nil)
			wantCode(t, word+": the retry", callWithKey(t.Context(), conn, methodRun, word, word), want)
			y.AwaitExecuted()
		}
		time.Sleep(time.Second)
		wantRow(t, "once,", y.Dial("check"), "posts")
	})
}

// The callee allows a retry with the same idempotency key, but a second run may choose another.
func TestRerunDoesNotRepeatTheSideEffectOfACallee(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var o outage
		var p provider
		toY := newAppenders(t, "y", payThenCheck(&p, &o)).Dial("x")
		x := newAppenders(t, "x", func(ctx context.Context, _, word string) error {
			key := metadata.ValueFromIncomingContext(ctx, "idempotency-key")[0]
			if word == "random" {
				key = fmt.Sprint(understudy.Rand(ctx).Uint64())
			}
			return callWithKey(ctx, toY, methodRun, key, word)
		})
		conn := x.Dial("client")
		for word, want := range map[string]codes.Code{"passed": codes.OK, "random": codes.Unknown} {
			o.start(codes.Unavailable)
			wantCode(t, word, callWithKey(t.Context(), conn, methodRun, word, word), cmp.Or(want, codes.Unavailable))
			o.Store(nil)
			wantCode(t, word+": the retry", callWithKey(t.Context(), conn, methodRun, word, word), want)
		}
		p.wantPaid(t, "passed", "random")
	})
}

func TestSideEffectOfAKeylessCallKeepsItsKeyAfterARestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p provider
		c := newReflected(t, 2, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&interpreterDesc, payThenCheck(&p, new(outage)))
		}, understudytest.Tables(words), understudytest.Logger(verbose), withDisks,
			understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
		g := shard{&rowGroup{t: t, Cluster: c}, c.Group()}
		restore := g.save()
		mustSucceed(t, callWithKey(t.Context(), g.Dial("client"), methodRun, "1", "ada"))
		restore()
		mustSucceed(t, callWithKey(t.Context(), g.Dial("retry"), methodRun, "1", "ada"))
		p.wantPaid(t, "ada")
	})
}

func TestSecondRunOfPrimaryOnlyHandlerMayReorderSideEffects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p provider
		var runs atomic.Int32
		c := newAppenders(t, "x", func(ctx context.Context, _, _ string) error {
			payees := []string{"a", "b", "c", "d"}
			first := runs.Add(1) == 1
			if !first {
				slices.Reverse(payees)
			}
			for i, payee := range payees {
				if first && i == 2 {
					<-ctx.Done() // the process has crashed
				}
				if err := p.pay(ctx, payee); err != nil {
					return err
				}
			}
			return nil
		})
		time.AfterFunc(250*time.Millisecond, func() { c.Crash(0) })
		err := c.Dial("client").Invoke(t.Context(), methodRunOnPrimary, parseScript("row x"), new(emptypb.Empty))
		c.Reap(0)
		wantCode(t, "the call", err, codes.OK)
		p.wantPaid(t, "a", "b", "c", "d")
	})
}

func TestPrimaryOnlyHandlerCannotRepeatTheNameOfASideEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p provider
		c := newAppenders(t, "x", func(ctx context.Context, _, word string) error { return p.pay(ctx, word) })
		conn := c.Dial("client")
		wantCode(t, "a primary-only call", callWithKey(t.Context(), conn, methodRunOnPrimary, "1", "ada", "ada"),
			codes.FailedPrecondition)
		wantCode(t, "a deterministic call", callWithKey(t.Context(), conn, methodRun, "2", "bob", "bob"), codes.OK)
		p.wantPaid(t, "ada", "bob", "bob")
	})
}

func TestSecondRunOfPrimaryOnlyHandlerKeepsTheDeadline(t *testing.T) {
	for _, fromCheckpoint := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			deadlines := make(chan time.Time, 2)
			c := newAppenders(t, "x", func(ctx context.Context, _, _ string) error {
				deadline, _ := ctx.Deadline()
				deadlines <- deadline
				select {
				case <-time.After(20 * time.Second):
				case <-ctx.Done():
				}
				return ctx.Err()
			})
			want := time.Now().Add(time.Minute)
			ctx, cancel := context.WithDeadline(t.Context(), want)
			defer cancel()
			var wg sync.WaitGroup
			wg.Go(func() {
				err := c.Dial("client").Invoke(ctx, methodRunOnPrimary, parseScript("row x"), new(emptypb.Empty))
				wantCode(t, "the call", err, codes.OK)
			})
			time.Sleep(5 * time.Second)
			for i := 1; fromCheckpoint && i <= 2; i++ {
				c.Kill(i)
				c.AwaitInSync(2)
				c.Start(i)
				c.AwaitInSync(3)
			}
			c.Kill(0)
			wg.Wait()
			for range 2 {
				if late := (<-deadlines).Sub(want); late.Abs() > 10*time.Millisecond {
					t.Errorf("a run has a deadline %v after the caller's", late)
				}
			}
		})
	}
}

func TestExternalCallIDFollowsTheName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p provider
		record := func(ctx context.Context, _ string, req, _ any, _ *grpc.ClientConn, _ grpc.UnaryInvoker,
			_ ...grpc.CallOption) error {
			md, _ := metadata.FromOutgoingContext(ctx)
			return p.record(ctx, md["understudy-call-id"][0], req.(*wrapperspb.StringValue).GetValue())
		}
		external, err := grpc.NewClient("passthrough:///provider", append(transport.ExternalDialOptions(),
			grpc.WithChainUnaryInterceptor(record), grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(simnet.New().Dialer("x")))...)
		if err != nil {
			t.Fatal(err)
		}
		defer external.Close()
		var runs atomic.Int32
		c := newAppenders(t, "x", func(ctx context.Context, _, _ string) error {
			payees := []string{"b", "a"}
			result := error(nil)
			if runs.Add(1) == 1 {
				payees = []string{"a"}
				result = status.Error(codes.Unavailable, "outage")
			}
			for _, payee := range payees {
				result = cmp.Or(result, external.Invoke(ctx, "/provider/Pay", wrapperspb.String(payee),
					new(emptypb.Empty), transport.CallName(payee)))
			}
			return result
		})
		conn := c.Dial("client")
		for _, want := range []codes.Code{codes.Unavailable, codes.OK} {
			wantCode(t, "the call", callWithKey(t.Context(), conn, methodRunOnPrimary, "1", "x"), want)
		}
		p.wantPaid(t, "a", "b")
	})
}
