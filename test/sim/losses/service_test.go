package losses

import (
	"context"
	crand "crypto/rand"
	"errors"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

type (
	// A text is the key of a call, and names a kind of work.
	text  = wrapperspb.StringValue
	empty = emptypb.Empty
	count = wrapperspb.Int64Value
)

var (
	counts = understudy.NewTable[*count]("counts")

	payment = understudy.NewTask[*text, *empty]("payment", understudy.UniqueKeys)
	order   = understudy.NewTask[*text, *empty]("order", time.Hour)

	stepTimer   = understudy.NewTimer("step")
	postTimer   = understudy.NewTimer("post")
	nestedTimer = understudy.NewTimer("nested")

	referenceTimer = understudy.NewTimer("reference")
	reminderTimer  = understudy.NewTimer("reminder")
)

const methods = "/losses.Service/"

// The shop and the ledger both have these methods. A handler whose key ends with "slow" waits until
// the world resumes.
var serviceDesc = testservice.Describe("losses.Service",
	testservice.Unary("Begin", (*service).begin).Key("value"),
	testservice.Unary("Step", (*service).serveStep).Key("value"),
	testservice.Unary("StepAtPrimary", (*service).serveStepAtPrimary).Key("value"),
	testservice.Unary("StepOneWay", (*service).serveStep).OneWay().Key("value"),
	testservice.Unary("StepWithReference", (*service).serveStepWithReference).Key("value"),
	testservice.Unary("Checkout", (*service).checkout).Key("value"),
	testservice.Unary("NextSeries", (*service).nextSeries).Key("value"),
	testservice.Unary("Remind", (*service).remind).Key("value"),
	testservice.Unary("Linger", (*service).linger).Key("value"),
	testservice.Unary("PostAndWait", (*service).postAndWait).Key("value"),
	testservice.Unary("Add", (*service).add).Key("value"),
	testservice.Unary("Post", (*service).add).OneWay().Key("value"),
	testservice.Unary("Get", (*service).get).ReadOnly().Key("value"),
	testservice.Streaming[*service, *text, *empty]("Watch", false, true, (*service).watch).Key("value"))

// The versions of the shop's releases.
const (
	original = ""
	// renamesAll gives every payment another key, and renamesCheckout only that of Checkout.
	renamesAll      = "renames all"
	renamesCheckout = "renames checkout"
	// auditsCheckout is like renamesAll, but Checkout has one more side effect.
	auditsCheckout = "audits checkout"
)

// A world is what lies outside the replicas, and therefore survives their loss.
type world struct {
	isOrdinary bool
	dueAt      time.Time     // of the timers, and of the end of the stream
	resumed    chan struct{} // closed at dueAt

	reportCheckout   func()        // called when the provider receives a payment of Checkout
	checkoutAnswered chan struct{} // the provider answers such payments once this is closed

	mu       sync.Mutex
	payments map[string]map[string]bool // the idempotency keys that the provider has seen, by kind
	// crashProcess, if not nil, ends a process that executes NextSeries. It does not return.
	crashProcess func(host string)
	// seriesWait, unless it is 0, is the duration of a side effect that NextSeries makes.
	seriesWait time.Duration
}

// pay is the function run of the task payment.
func (w *world) pay(ctx context.Context, idempotencyKey string, kind *text) (*empty, error) {
	w.mu.Lock()
	if w.payments[kind.Value] == nil {
		w.payments[kind.Value] = map[string]bool{}
	}
	w.payments[kind.Value][idempotencyKey] = true
	w.mu.Unlock()

	if kind.Value != checkout {
		return new(empty), nil
	}

	w.reportCheckout()
	select {
	case <-w.checkoutAnswered:
		return new(empty), nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (w *world) paid(kind string) int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return int64(len(w.payments[kind]))
}

func (w *world) awaitResumed(ctx context.Context) ([]byte, error) {
	select {
	case <-w.resumed:
		return nil, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// placeOrder is the function run of the task order. Until the world resumes, it waits or fails.
func (w *world) placeOrder(ctx context.Context, _ string, kind *text) (*empty, error) {
	if strings.HasSuffix(kind.Value, "slow") {
		_, err := w.awaitResumed(ctx)
		return new(empty), err
	}
	if time.Now().Before(w.dueAt) {
		return nil, errors.New("the supplier is down")
	}
	return new(empty), nil
}

// A service is one process of the shop or of the ledger.
type service struct {
	*world
	host, version string
	self, ledger  *grpc.ClientConn
}

func (w *world) release(version string) understudytest.Release {
	return understudytest.Calling(func(p *understudytest.Process) understudytest.Release { return w.build(version, p) })
}

func (w *world) build(version string, p *understudytest.Process) understudytest.Release {
	s := &service{world: w, host: p.Host, version: version, self: p.Dial("shop"), ledger: p.Dial("ledger")}
	step := func(ctx context.Context, key understudy.Path) error { return s.step(ctx, string(key), w.isOrdinary) }
	done := func(ctx context.Context, _ understudy.Path, kind *text, _ *empty) error {
		return step(ctx, understudy.Path(kind.Value))
	}
	post := func(ctx context.Context, key understudy.Path) error { return s.post(ctx, string(key)) }
	remind := func(ctx context.Context, _ understudy.Path) error { return step(ctx, reminder) }
	nested := func(ctx context.Context, key understudy.Path) error {
		return call(ctx, s.ledger, "Add", string(key))
	}

	// With a principal, a replica compares a resent call with the one that it has executed.
	options := []replica.Option{replica.WithPrincipal(replica.Anonymous),
		replica.WithPrimaryOnly(methods + "StepAtPrimary")}
	if w.isOrdinary {
		options = append(options, replica.WithOrdinaryHandlers(),
			replica.WithDeterministic("nested", "reference", methods+"PostAndWait", methods+"StepWithReference",
				methods+"Checkout", methods+"NextSeries", methods+"Linger"))
	}
	return understudytest.Release{
		Version:  version,
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&serviceDesc, s) },
		Options:  options,
		Tables: []understudy.Declaration{counts, payment.Handle(w.pay, nil), order.Handle(w.placeOrder, done),
			stepTimer.Handle(step), postTimer.Handle(post), nestedTimer.Handle(nested),
			referenceTimer.Handle(s.stepWithReference), reminderTimer.Handle(remind)},
	}
}

func call(ctx context.Context, conn *grpc.ClientConn, method, key string) error {
	return conn.Invoke(ctx, methods+method, wrapperspb.String(key), new(empty))
}

// farKey returns the key of a kind's row in the other shard, if there is one.
func farKey(kind string) string { return "far " + kind }

// paymentKey returns the key under which this release pays for a kind of work.
func (s *service) paymentKey(kind string, reference any) understudy.Path {
	renamesOnlyOtherKind := s.version == renamesCheckout && kind != checkout
	if s.version == original || renamesOnlyOtherKind {
		return understudy.Key(kind, reference)
	}
	return understudy.Key(kind, "renamed", reference)
}

// step is the first step of most kinds of work. It counts itself, pays under a random key, and
// posts. A handler that only the primary runs draws its key without the library.
func (s *service) step(ctx context.Context, kind string, isAtPrimary bool) error {
	if _, err := s.add(ctx, wrapperspb.String(kind)); err != nil {
		return err
	}
	if isAtPrimary {
		payment.Start(ctx, understudy.Key(kind, crand.Text()), wrapperspb.String(kind))
	} else {
		payment.Start(ctx, s.paymentKey(kind, understudy.Rand(ctx).Uint64()), wrapperspb.String(kind))
	}
	return s.post(ctx, kind)
}

// stepWithReference is like step, but a side effect chooses the key of the payment.
func (s *service) stepWithReference(ctx context.Context, key understudy.Path) error {
	kind := wrapperspb.String(string(key))
	if _, err := s.add(ctx, kind); err != nil {
		return err
	}
	reference, err := understudy.SideEffect(ctx, "reference", func(context.Context) ([]byte, error) {
		return []byte(crand.Text()), nil
	})
	if err != nil {
		return err
	}
	payment.Start(ctx, s.paymentKey(kind.Value, reference), kind)
	return s.post(ctx, kind.Value)
}

func (s *service) serveStepWithReference(ctx context.Context, kind *text) (*empty, error) {
	return new(empty), s.stepWithReference(ctx, understudy.Path(kind.Value))
}

// checkout is the key of the calls of Checkout and NextSeries.
const checkout = "checkout"

// checkoutDuration is how long the last step of Checkout takes.
const checkoutDuration = 4 * time.Millisecond

// checkout pays under the number of the current series. It does so after a side effect, and thus in
// a later entry than the one that the task names.
func (s *service) checkout(ctx context.Context, key *text) (*empty, error) {
	effects := []string{"quote"}
	if s.version == auditsCheckout {
		effects = append(effects, "audit")
	}
	for _, name := range effects {
		answer := func(context.Context) ([]byte, error) { return []byte(name), nil }
		if _, err := understudy.SideEffect(ctx, name, answer); err != nil {
			return nil, err
		}
	}

	time.Sleep(checkoutDuration)
	series, _ := counts.Get(ctx, understudy.Key(key.Value))
	payment.Start(ctx, s.paymentKey(key.Value, series.Value), key)
	return new(empty), nil
}

func (s *service) nextSeries(ctx context.Context, key *text) (*empty, error) {
	s.mu.Lock()
	crash := s.crashProcess
	wait := s.seriesWait
	s.mu.Unlock()
	if crash != nil {
		crash(s.host)
	}

	if wait > 0 {
		sleep := func(context.Context) ([]byte, error) {
			time.Sleep(wait)
			return nil, nil
		}
		if _, err := understudy.SideEffect(ctx, "wait", sleep); err != nil {
			return nil, err
		}
	}
	return s.add(ctx, key)
}

// reminder is the key of the calls of Remind, and the kind of its timer's step.
const reminder = "reminder"

// laterReminder is the delay of a reminder in every release but the original.
const laterReminder = 5 * time.Minute

// remind sets a timer. Later releases give that another key and a later time.
func (s *service) remind(ctx context.Context, key *text) (*empty, error) {
	if s.version == original {
		reminderTimer.Set(ctx, understudy.Key(key.Value), understudy.Now(ctx).Add(time.Second))
	} else {
		reminderTimer.Set(ctx, understudy.Key(key.Value, "renamed"), understudy.Now(ctx).Add(laterReminder))
	}
	return new(empty), nil
}

// linger delays the checksums of the following entries, which the primary reports in log order.
func (*service) linger(context.Context, *text) (*empty, error) {
	time.Sleep(50 * time.Millisecond)
	return new(empty), nil
}

// postAndWait has made its call when the loss strikes, but has not committed it.
func (s *service) postAndWait(ctx context.Context, kind *text) (*empty, error) {
	if err := call(ctx, s.ledger, "Post", kind.Value); err != nil {
		return nil, err
	}
	_, err := understudy.SideEffect(ctx, "wait", s.awaitResumed)
	return new(empty), err
}

// post sends a one-way call to the ledger, and one to the own service.
func (s *service) post(ctx context.Context, kind string) error {
	return errors.Join(call(ctx, s.ledger, "Post", kind), call(ctx, s.self, "Post", farKey(kind)))
}

func (s *service) begin(ctx context.Context, name *text) (*empty, error) {
	return new(empty), kindNamed(name.Value).begin(ctx, s, name.Value)
}

func (s *service) serveStep(ctx context.Context, kind *text) (*empty, error) {
	return new(empty), s.step(ctx, kind.Value, s.isOrdinary)
}

func (s *service) serveStepAtPrimary(ctx context.Context, kind *text) (*empty, error) {
	return new(empty), s.step(ctx, kind.Value, true)
}

func (s *service) add(ctx context.Context, key *text) (*empty, error) {
	if strings.HasSuffix(key.Value, "slow") {
		if _, err := understudy.SideEffect(ctx, "wait", s.awaitResumed); err != nil {
			return nil, err
		}
	}
	row, _ := counts.Get(ctx, understudy.Key(key.Value))
	counts.Put(ctx, understudy.Key(key.Value), wrapperspb.Int64(row.Value+1))
	return new(empty), nil
}

func (*service) get(ctx context.Context, key *text) (*count, error) {
	row, _ := counts.Get(ctx, understudy.Key(key.Value))
	return row, nil
}

// watch takes its step when it ends, at dueAt or because it is aborted. A stream cannot post, so it
// sets a timer.
func (s *service) watch(stream grpc.ServerStream) error {
	ctx := stream.Context()
	kind := new(text)
	if err := stream.RecvMsg(kind); err != nil {
		return err
	}
	understudy.StreamState(ctx, new(empty))
	_ = understudy.Wait(ctx, s.dueAt.Sub(understudy.Now(ctx)), func() bool { return false }) // ends either way

	payment.Start(ctx, s.paymentKey(kind.Value, understudy.Rand(ctx).Uint64()), kind)
	postTimer.Set(ctx, understudy.Key(kind.Value), understudy.Now(ctx))
	_, err := s.add(ctx, kind)
	return err
}
