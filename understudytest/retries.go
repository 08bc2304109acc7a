package understudytest

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/journal"
)

// A Send stands for an outside system, such as a payment provider, in [Retries]. Call it from your
// fake of that system with the idempotency key and the arguments of each request, and fail the
// request if it returns an error. It compares arguments by their format %+v, so pass values and
// messages, and no structs that contain pointers. It is safe for concurrent use.
type Send func(idempotencyKey string, arguments ...any) error

// Retries checks that a service repeats each outside operation with the same idempotency key and
// the same arguments. It starts a [Unit] with the release that build returns, in its own synctest
// bubble. It then runs calls, and advances the clock by d. Meanwhile:
//
//   - the first answer to each idempotency key is lost, so Send returns DeadlineExceeded;
//   - a unary call that fails after such a loss is retried with its idempotency key;
//   - each primary-only handler of a service with tables runs twice, as in a failover; and
//   - all unary calls are made again as new ones, to change the state before a timer is retried.
//
// It then restores a snapshot from the end of the calls, and advances the clock by d again.
//
// If some keys were first sent after the calls, as by a later timer, Retries calls build and calls
// a second time, for a new unit. There it makes the unary calls again between the first attempt of
// such a key and its retry, up to 20 times.
//
// The test fails if a key is empty, comes with other arguments or is never retried, if the restore
// causes a new key, or if nothing is sent. Every operation must therefore end within d, with a few
// seconds for its retry, and none may be best-effort. Retries covers only one service. It ignores
// the errors of timers and tasks, so check their results in a unit test.
func Retries(t *testing.T, build func(Send) Release, calls func(context.Context, *grpc.ClientConn), d time.Duration,
	opts ...Option,
) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { checkRetries(t, build, calls, d, opts) })
}

// checkRetries is the part of Retries that runs in its bubble.
func checkRetries(t testing.TB, build func(Send) Release, calls func(context.Context, *grpc.ClientConn),
	d time.Duration, opts []Option,
) {
	start := func() *retryRun {
		p := &lossyProvider{t: t, arguments: map[string]string{}, unanswered: map[string]bool{}}
		u := build(p.send).StartUnit(t, append(slices.Clip(opts), Journals(journal.Sync), runTwice)...)
		r := &retryRun{t: t, unit: u, provider: p, client: &retryingClient{provider: p}}
		calls(t.Context(), u.Dial("client", grpc.WithUnaryInterceptor(r.client.intercept)))
		r.advance(firstAttemptTime)
		return r
	}

	// A restore would lose the calls that follow its snapshot, and so change the arguments of a
	// correct service. Those calls therefore need a unit of their own.
	first := start()
	if hasLaterKeys := first.checkRestore(d); hasLaterKeys && !t.Failed() {
		first.unit.Cluster.Kill(0) // the two units may share a fake, such as a global HTTP client
		first.advance(0)           // drops the errors of the timers that Kill has interrupted
		start().checkLaterKeys(d)
	}
}

const (
	// firstAttemptTime lets the timers that are due make their first attempts, but no retries.
	firstAttemptTime = 100 * time.Millisecond
	// maxRepeats limits checkLaterKeys, because each repeated call may start another operation.
	maxRepeats = 20
)

// A retryRun is a unit that has received the calls of a test.
type retryRun struct {
	t        testing.TB
	unit     *Unit
	provider *lossyProvider
	client   *retryingClient
}

// advance ignores the error of Unit.Advance, because each lost answer fails a timer.
func (r *retryRun) advance(d time.Duration) { _ = r.unit.Advance(d) }

// checkRestore repeats the calls, and lets d pass before and after a restore. It reports whether
// any key was first sent after the repeated calls.
func (r *retryRun) checkRestore(d time.Duration) (hasLaterKeys bool) {
	c := r.unit.Cluster
	r.client.repeatAll(r.t.Context())
	snapshot, err := c.SaveSnapshot()
	if err != nil {
		r.t.Fatal(err)
	}

	keys := r.provider.countKeys()
	r.advance(d)
	hasLaterKeys = r.provider.countKeys() > keys

	// The replica logs that its group is down, which the user would take for a fault of the test.
	r.unit.logLevel.Set(slog.LevelError + 1)
	c.PowerCut(0)
	c.LoseDisk(0)
	r.provider.beginRestore()
	if err := c.RestoreSnapshot(0, snapshot)(); err != nil {
		r.t.Fatal(err)
	}
	r.unit.logLevel.Set(slog.LevelError)

	r.advance(d)
	return hasLaterKeys
}

// checkLaterKeys lets d pass, and repeats the calls whenever a timer has sent a new key. A timer
// that computes its arguments from the rows then retries with other ones.
func (r *retryRun) checkLaterKeys(d time.Duration) {
	s := r.unit.Cluster.units
	end := s.now().Add(d)
	keys := r.provider.countKeys()
	for repeats := 0; repeats < maxRepeats && s.now().Before(end) && !r.t.Failed(); {
		s.settle(end)
		if r.provider.countKeys() == keys {
			s.goToNextStop(end)
			continue
		}

		r.client.repeatAll(r.t.Context())
		r.advance(firstAttemptTime)
		keys = r.provider.countKeys()
		repeats++
	}

	// The repeated calls have started operations that may end at any time, so check only the keys
	// that are waiting for a retry now.
	lost := r.provider.listUnanswered()
	r.advance(d)
	r.provider.checkRetried(lost)
}

func runTwice(c *Cluster) { c.runsTwice = true }

// A lossyProvider implements Send. It executes every operation, but loses its first answer.
type lossyProvider struct {
	t testing.TB

	mu         sync.Mutex
	arguments  map[string]string // of the first request, by idempotency key
	unanswered map[string]bool   // the keys that have not been retried
	isRestored bool
}

func (p *lossyProvider) send(key string, arguments ...any) error {
	sent := formatArguments(arguments)
	p.mu.Lock()
	defer p.mu.Unlock()

	first, isKnown := p.arguments[key]
	if !isKnown {
		p.arguments[key] = sent
	}
	delete(p.unanswered, key)

	switch {
	case key == "":
		p.t.Errorf("understudytest: the arguments %s were sent with an empty idempotency key, so a retry would "+
			"repeat the operation; pass on the key of an understudy.Task, or understudy.IdempotencyKey", sent)
	case isKnown && sent != first:
		p.t.Errorf("understudytest: idempotency key %q was sent with the arguments %s, and then with %s; "+
			"a retry must keep its arguments, so store them in the request of an understudy.Task", key, first, sent)
	case !isKnown && p.isRestored:
		p.t.Errorf("understudytest: after a restore, the arguments %s were sent with the new idempotency key %q; "+
			"an operation must keep its key, so start an understudy.Task whose key names the row and the step, "+
			"as in Key(plan, month); if the operation is new, give Retries enough time for it", sent, key)
	case !isKnown:
		p.unanswered[key] = true
		return status.Error(codes.DeadlineExceeded, "understudytest: the answer was lost")
	}
	return nil
}

// formatArguments shows a body as text, and quotes text so that its boundaries count.
func formatArguments(arguments []any) string {
	var parts []string
	for _, argument := range arguments {
		switch argument.(type) {
		case string, []byte:
			parts = append(parts, fmt.Sprintf("%q", argument))
		default:
			parts = append(parts, fmt.Sprintf("%+v", argument))
		}
	}
	return fmt.Sprint(parts)
}

// countKeys returns the number of different keys so far, each of which has lost an answer.
func (p *lossyProvider) countKeys() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.arguments)
}

// beginRestore checks that all operations have ended. From now on, every key must be known.
func (p *lossyProvider) beginRestore() {
	p.checkRetried(p.listUnanswered())

	p.mu.Lock()
	defer p.mu.Unlock()
	p.isRestored = true

	if len(p.arguments) == 0 {
		p.t.Errorf("understudytest: the service has sent nothing; call Send from the fake of the outside system")
	}
}

// listUnanswered returns the keys that have not been retried.
func (p *lossyProvider) listUnanswered() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Sorted(maps.Keys(p.unanswered))
}

// checkRetried fails the test for each of the keys that has not been retried.
func (p *lossyProvider) checkRetried(keys []string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, key := range keys {
		if !p.unanswered[key] {
			continue
		}
		p.t.Errorf("understudytest: the answer to idempotency key %q with the arguments %s was lost, and the key "+
			"was never sent again; an operation must be retried with its key, so start an understudy.Task, and "+
			"return the error from its run function", key, p.arguments[key])
	}
}

// maxAttempts limits the attempts of a call whose handler sends new keys every time.
const maxAttempts = 100

// A retryingClient retries calls as errors-and-retries.md advises, and remembers them.
type retryingClient struct {
	provider *lossyProvider

	mu      sync.Mutex
	repeats []func(context.Context) // each makes an earlier call again, with a new idempotency key
}

func (c *retryingClient) intercept(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	md, _ := metadata.FromOutgoingContext(ctx)
	call := func(ctx context.Context, key string, req, reply any, opts ...grpc.CallOption) (err error) {
		keyed := md.Copy()
		keyed.Set("idempotency-key", key)
		ctx = metadata.NewOutgoingContext(ctx, keyed)

		for range maxAttempts {
			before := c.provider.countKeys()
			err = invoke(ctx, method, req, reply, conn, opts...)
			if err == nil || c.provider.countKeys() == before {
				break
			}
		}
		return err
	}

	// The test may reuse its messages. The repeated call may fail, for example with AlreadyExists.
	request := proto.Clone(req.(proto.Message))
	response := proto.Clone(reply.(proto.Message))
	c.mu.Lock()
	c.repeats = append(c.repeats, func(ctx context.Context) { _ = call(ctx, rand.Text(), request, response, opts...) })
	c.mu.Unlock()

	key := rand.Text()
	if own := md["idempotency-key"]; len(own) > 0 {
		key = own[0]
	}
	return call(ctx, key, req, reply, opts...)
}

func (c *retryingClient) repeatAll(ctx context.Context) {
	c.mu.Lock()
	repeats := c.repeats
	c.mu.Unlock()

	for _, repeat := range repeats {
		repeat(ctx)
	}
}
