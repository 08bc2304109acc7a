package scenario

import (
	"context"
	"fmt"
	"strconv"
	"strings"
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
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The tests in this file check that a handler's error invites a retry only if that repeats no step.

const stepFailure = "out of stock"

// failAfterStep is a handler that makes the named step, and then fails with a code and a detail.
type failAfterStep struct{ callee, external *grpc.ClientConn }

func newFailAfterStep(t *testing.T) *failAfterStep {
	answer := func(context.Context, string, any, any, *grpc.ClientConn, grpc.UnaryInvoker, ...grpc.CallOption) error {
		return nil
	}
	external, err := grpc.NewClient("passthrough:///provider", append(transport.ExternalDialOptions(),
		grpc.WithChainUnaryInterceptor(answer), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(simnet.New().Dialer("x")))...)
	mustSucceed(t, err)
	t.Cleanup(func() { _ = external.Close() })

	return &failAfterStep{callee: newAppenders(t, "y", succeed).Dial("x"), external: external}
}

// run takes a word such as "side effect:14".
func (f *failAfterStep) run(ctx context.Context, _, word string) (err error) {
	step, number, _ := strings.Cut(word, ":")
	code, _ := strconv.Atoi(number)

	switch step {
	case "nested read":
		err = f.callee.Invoke(ctx, "/test.Interpreter/Unused", parseScript("row"), new(wrapperspb.StringValue))
		if status.Code(err) == codes.FailedPrecondition { // the method tries to write
			err = nil
		}
	case "one-way call":
		err = f.callee.Invoke(ctx, methodPost, parseScript("row x"), new(emptypb.Empty))
	case "side effect":
		_, err = understudy.SideEffect(ctx, "charge", noEffect)
	case "external call":
		err = f.external.Invoke(ctx, "/provider/Pay", new(emptypb.Empty), new(emptypb.Empty))
	case "nested write":
		err = f.callee.Invoke(ctx, methodRun, parseScript("row x"), new(wrapperspb.StringValue))
	case "repeated name":
		_, _ = understudy.SideEffect(ctx, "charge", noEffect)
		_, err = understudy.SideEffect(ctx, "charge", noEffect)
	}
	if err != nil {
		return status.Errorf(codes.Internal, "the step has failed: %v", err)
	}

	st, _ := status.New(codes.Code(code), stepFailure).WithDetails(wrapperspb.String("detail"))
	return st.Err()
}

// start returns a function that calls a handler of the given kind. A primary-only one cannot make a
// nested write, or repeat a name.
func (f *failAfterStep) start(t *testing.T, kind string) func(context.Context, string, ...grpc.CallOption) error {
	options := understudytest.ReplicaOptions(replica.WithCallees(f.callee), replica.WithPrincipal(replica.Anonymous))
	if kind == "without tables" {
		conn := understudytest.New(t, 3, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, step string) (int64, error) { return 0, f.run(ctx, "", step) }
		}), options).Dial("client")
		return func(ctx context.Context, step string, opts ...grpc.CallOption) error {
			return conn.Invoke(ctx, "/test.Counter/Add", wrapperspb.String(step), new(emptypb.Empty), opts...)
		}
	}

	method := methodRun
	if kind == "primary-only" {
		method = methodRunOnPrimary
	}
	conn := newAppenders(t, "x", f.run, options).Dial("client")
	return func(ctx context.Context, step string, opts ...grpc.CallOption) error {
		return conn.Invoke(ctx, method, parseScript("row "+step), new(emptypb.Empty), opts...)
	}
}

// wantStepFailure checks an error of failAfterStep, whose handler has returned code.
func wantStepFailure(t *testing.T, what string, err error, code codes.Code, isUnknown bool) {
	t.Helper()
	st := status.Convert(err)
	if !isUnknown {
		if st.Code() != code || st.Message() != stepFailure || len(st.Details()) != 1 {
			t.Errorf("%s: got %v with the details %v, want the handler's %v", what, err, st.Details(), code)
		}
		return
	}

	namesOriginal := strings.Contains(st.Message(), code.String()) && strings.Contains(st.Message(), stepFailure)
	if st.Code() != codes.Unknown || !namesOriginal || len(st.Details()) != 0 {
		t.Errorf("%s: got %v with the details %v, want Unknown with the text of %v", what, err, st.Details(), code)
	}
}

func TestHandlerErrorBecomesUnknownIfARetryCouldRepeatAStep(t *testing.T) {
	steps := []struct {
		name                string
		withoutKey, withKey bool // the code becomes Unknown
	}{
		{"nothing", false, false},
		{"nested read", false, false},
		{"one-way call", false, false},
		{"side effect", true, false},
		{"external call", true, false},
		{"nested write", true, true},
		{"repeated name", true, true},
	}
	invitesRetry := map[codes.Code]bool{
		codes.Unavailable: true, codes.ResourceExhausted: true, codes.Aborted: true,
		codes.FailedPrecondition: false, codes.DeadlineExceeded: false,
	}

	for _, kind := range []string{"deterministic", "primary-only", "without tables"} {
		t.Run(kind, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFailAfterStep(t)
				call := f.start(t, kind)
				for _, step := range steps {
					if kind == "primary-only" && step.withKey {
						continue
					}
					for code, converts := range invitesRetry {
						word := fmt.Sprintf("%s:%d", step.name, code)
						what := fmt.Sprint(step.name, ", ", code)
						wantStepFailure(t, what, call(t.Context(), word), code, converts && step.withoutKey)

						keyed := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", what)
						isUnknown := converts && step.withKey
						wantStepFailure(t, what+", with a key", call(keyed, word), code, isUnknown)

						var trailer metadata.MD
						wantStepFailure(t, what+", retried", call(keyed, word, grpc.Trailer(&trailer)), code,
							isUnknown)
						if isUnknown && len(trailer["idempotent-replayed"]) == 0 {
							t.Errorf("%s: the retry has run the handler again", what)
						}
					}
				}
			})
		})
	}
}

// The first run pays and is lost with its primary. The second fails before it reaches the payment.
func TestSecondRunOfPrimaryOnlyHandlerCannotPromiseThatNothingWasExecuted(t *testing.T) {
	for key, want := range map[string]codes.Code{"": codes.Unknown, "order": codes.Unavailable} {
		synctest.Test(t, func(t *testing.T) {
			var p provider
			var runs atomic.Int32
			c := newAppenders(t, "x", func(ctx context.Context, _, word string) error {
				if runs.Add(1) > 1 {
					return status.Error(codes.Unavailable, "outage")
				}
				err := p.pay(ctx, word)
				<-ctx.Done() // the process has crashed
				return err
			})

			ctx := t.Context()
			if key != "" {
				ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", key)
			}
			time.AfterFunc(250*time.Millisecond, func() { c.Crash(0) })
			err := c.Dial("client").Invoke(ctx, methodRunOnPrimary, parseScript("row ada"), new(emptypb.Empty))
			c.Reap(0)

			wantCode(t, fmt.Sprintf("the call with the key %q", key), err, want)
			p.wantPaid(t, "ada")
		})
	}
}

// Two handlers each write to their own row at the other group, and then ask for the other's key.
func TestDeadlockAfterANestedWriteIsUnknown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		peers := map[string]*grpc.ClientConn{}
		start := func(name, peer string) *understudytest.Cluster {
			return newAppenders(t, name, func(ctx context.Context, _, word string) error {
				if word != "cross" {
					return nil
				}
				if err := peers[peer].Invoke(ctx, methodRun, parseScript("charged x"), new(emptypb.Empty)); err != nil {
					return err
				}
				return peers[peer].Invoke(ctx, methodRun, parseScript("row x"), new(emptypb.Empty))
			})
		}
		x := start("x", "y")
		y := start("y", "x")
		peers["x"] = x.Dial("y")
		peers["y"] = y.Dial("x")

		results := make(chan error)
		for _, c := range []*understudytest.Cluster{x, y} {
			conn := c.Dial("client")
			go func() {
				_, err := interpret(t, conn, "row", "cross")
				results <- err
			}()
		}

		failures := 0
		for range 2 {
			if err := <-results; err != nil {
				failures++
				if status.Code(err) != codes.Unknown || !strings.Contains(err.Error(), "deadlock between groups") {
					t.Errorf("got %v, want Unknown with the text of the deadlock", err)
				}
			}
		}
		if failures != 1 {
			t.Errorf("%d calls have failed, want 1", failures)
		}
	})
}
