package simulation

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/journal"
)

// The first runs of some requests fail with Go errors, after their writes. Those errors pass a
// chain of server interceptors:
//
//	translate and mask → wrap → retry → time out → the handler
//
// Any later run of such a request succeeds. So if the group fails to log a refusal, another attempt
// or a duplicate commits, and checkChain finds both results.

// The ways in which a run fails. Variant.Failures has one letter for each failing run.
const (
	runDeclines = 'd' // the chain translates the error to a refusal
	runIsBusy   = 'b' // the chain calls the handler again
	runTimesOut = 't' // likewise, after it has ended the run's context
	runHasBug   = 'm' // the chain masks the error
)

const (
	callDeclined      = "the interceptors translated a run's error to a refusal"
	bugMasked         = "the interceptors masked a run's error"
	runRetried        = "an interceptor ran a failed handler again"
	duplicateDeclined = "a late duplicate received the refusal of its idempotency key"
)

// maskedText is in each error of a run, and must reach no caller.
const maskedText = "made-up-password"

// The errors of the runs, and those of the chain.
var (
	errRunDeclined = errors.New("no funds for " + maskedText)
	errRunBusy     = errors.New("no connection for " + maskedText)
	errRunBug      = errors.New("no login for " + maskedText)

	errDeclined = status.Error(codes.FailedPrecondition, "the interceptors have declined the call")
	errMasked   = status.Error(codes.Internal, "the interceptors have masked an error")

	// No caller may receive this one, whose code is Unexpected.
	errMaskedRejection = status.Error(codes.Internal, "the interceptors have masked a rejection of the library")
)

// drawFailures gives some requests runs that fail.
func (p Plan) drawFailures(d rng, r Request) Request {
	if p.Ordinary == nil || r.Read || r.Rollback || !d.percent(p.Ordinary.FailurePct) {
		return r
	}
	for range 1 + d.IntN(3) {
		r.Failures += string(oneOf(d, runDeclines, runDeclines, runIsBusy, runTimesOut, runHasBug))
	}
	return r
}

// nextFailure returns how the run of r that is ending must fail, or 0.
func (l *runLog) nextFailure(r Request) byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := l.failures[r.ID]
	if n >= len(r.Failures) {
		return 0
	}
	l.failures[r.ID]++
	return r.Failures[n]
}

// failRun returns the error with which the handler of e must fail, or nil.
func (s *Service) failRun(ctx context.Context, e Entry) error {
	if !e.isRun() { // every replica runs any other handler, so it must not depend on the runLog
		return nil
	}

	switch s.coverage.runs.nextFailure(e.Request) {
	case runDeclines:
		return errRunDeclined
	case runIsBusy:
		return errRunBusy
	case runHasBug:
		return errRunBug
	case runTimesOut:
		ctx.Value(timeoutKey{}).(*runTimeout).start()
		<-ctx.Done()
		return fmt.Errorf("no answer for %s: %w", maskedText, ctx.Err())
	}
	return nil
}

// chainOptions returns the options that install the chain. It follows all other interceptors,
// unless the plan puts the mask before the library's.
func (r *run) chainOptions() []grpc.ServerOption {
	inner := grpc.ChainUnaryInterceptor(wrapError, r.retryRun, limitRun)
	if r.plan.Ordinary.MaskIsFirst {
		return []grpc.ServerOption{grpc.UnaryInterceptor(maskError), inner}
	}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(maskError), inner}
}

// maskError translates or masks the errors of the runs. It masks the library's rejections too.
func maskError(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	reply, err := next(ctx, req)
	if err == nil {
		return reply, nil
	}

	switch text := err.Error(); {
	case errors.Is(err, errRunDeclined):
		return nil, errDeclined
	case strings.Contains(text, maskedText):
		return nil, errMasked
	case strings.Contains(text, "this replica is not the primary"), strings.Contains(text, "does not own slot"):
		return nil, errMaskedRejection
	}
	return nil, err
}

// wrapError wraps the plain errors, as a logging interceptor might.
func wrapError(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	reply, err := next(ctx, req)
	if err != nil && strings.Contains(err.Error(), maskedText) {
		return nil, fmt.Errorf("%s: %w", info.FullMethod, err)
	}
	return reply, err
}

// retryRun calls the handler again while it is busy or times out.
func (r *run) retryRun(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	for {
		reply, err := next(ctx, req)
		if !errors.Is(err, errRunBusy) {
			return reply, err
		}
		r.coverage.add(runRetried, 1)
	}
}

type timeoutKey struct{}

// A runTimeout ends the context of a run. Only the handler starts it, because a timeout for all
// runs would fail those that merely wait for a fault to end.
type runTimeout struct{ cancel context.CancelFunc }

func (t *runTimeout) start() { time.AfterFunc(time.Millisecond, t.cancel) }

// limitRun gives the handler a runTimeout, and reports its expiry as errRunBusy.
func limitRun(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	limited, cancel := context.WithCancel(ctx)
	defer cancel()
	reply, err := next(context.WithValue(limited, timeoutKey{}, &runTimeout{cancel}), req)
	if ctx.Err() == nil && limited.Err() != nil && errors.Is(err, context.Canceled) {
		return nil, errRunBusy
	}
	return reply, err
}

// wasDeclined reports whether the caller has received the chain's refusal.
func (c Call) wasDeclined() bool { return errors.Is(c.Err, errDeclined) }

// wasMasked reports whether the caller has received the chain's mask, perhaps inside an error of
// the library that reports an earlier attempt.
func (c Call) wasMasked() bool {
	return c.Err != nil && strings.Contains(c.Err.Error(), status.Convert(errMasked).Message())
}

// sendLateDuplicate repeats a stock client's call that was declined. ctx has its idempotency key.
func (r *run) sendLateDuplicate(ctx context.Context, conn *grpc.ClientConn, c *Call, d rng) {
	time.Sleep(d.between(0, 20*time.Millisecond))
	ctx, cancel := context.WithTimeout(ctx, stockTimeout)
	defer cancel()

	_, err := Invoke(ctx, conn, c.Request)
	c.HasSuccessfulDuplicate = err == nil
	r.coverage.add(duplicateDeclined, boolToInt(errors.Is(err, errDeclined)))
}

// checkChain checks that no call or idempotency key has both a refusal and a success, and that no
// caller has received a masked text.
func (v *verifier) checkChain() {
	loss := v.rec.Loss
	mayLoseStable := loss.Possible && loss.Damaged && v.rec.Plan.Disks == journal.Async

	for _, c := range v.rec.Calls {
		if c.Err != nil && strings.Contains(c.Err.Error(), maskedText) {
			v.failf("chain: the caller has received a masked text: %v", c)
		}
		v.rec.Coverage.add(bugMasked, boolToInt(c.wasMasked()))
		if !c.wasDeclined() {
			continue
		}
		v.rec.Coverage.add(callDeclined, 1)

		// A stock client's duplicate runs if the entry of the refusal was lost, as that of any
		// Stable write can be; see checkLostReply.
		mayHaveLostWrites := mayLoseStable || v.rec.Discarded.overlaps(c.Began, c.Ended)
		mayBeLost := c.Host == stockHost && mayHaveLostWrites
		hasSucceeded := v.index[c.Request.ID] != 0 || c.HasSuccessfulDuplicate
		if hasSucceeded && !mayBeLost {
			v.failf("chain: a call was refused, and has also succeeded: %v", c)
		}
	}
}
