package understudytest

import (
	"context"
	"crypto/rand"
	"fmt"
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
// Finally it restores a snapshot from the end of the calls, and advances the clock by d again.
//
// The test fails if a key is empty, comes with other arguments or is never retried, if the restore
// causes a new key, or if nothing is sent. Every operation must therefore end within d, with a few
// seconds for its retry, and none may be best-effort. Retries covers only one service.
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
	p := &lossyProvider{t: t, arguments: map[string]string{}, unanswered: map[string]bool{}}
	u := build(p.send).StartUnit(t, append(slices.Clip(opts), Journals(journal.Sync), runTwice)...)
	client := &retryingClient{provider: p}
	calls(t.Context(), u.Dial("client", grpc.WithUnaryInterceptor(client.intercept)))

	// The timers that are due make their first attempts, but no retries yet. Each lost answer fails
	// a timer, so the errors of Advance are expected.
	_ = u.Advance(100 * time.Millisecond)
	client.repeatAll(t.Context())
	snapshot, err := u.Cluster.SaveSnapshot()
	if err != nil {
		t.Fatal(err)
	}
	_ = u.Advance(d)

	u.Cluster.PowerCut(0)
	u.Cluster.LoseDisk(0)
	p.beginRestore()
	if err := u.Cluster.RestoreSnapshot(0, snapshot)(); err != nil {
		t.Fatal(err)
	}
	_ = u.Advance(d)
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
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isRestored = true

	if len(p.arguments) == 0 {
		p.t.Errorf("understudytest: the service has sent nothing; call Send from the fake of the outside system")
	}
	for _, key := range slices.Sorted(maps.Keys(p.unanswered)) {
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
