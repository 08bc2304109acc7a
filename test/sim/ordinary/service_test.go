package ordinary

import (
	"context"
	"log/slog"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/hang"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { os.Exit(hang.Run(m)) }

type text = wrapperspb.StringValue

var (
	rows     = understudy.NewTable[*text]("rows")
	reminder = understudy.NewTimer("reminder")
	payout   = understudy.NewTask[*text, *text]("payout", 48*time.Hour)
)

func get(ctx context.Context, key understudy.Path) string {
	row, _ := rows.Get(ctx, key)
	return row.GetValue()
}

func put(ctx context.Context, key understudy.Path, value string) {
	rows.Put(ctx, key, wrapperspb.String(value))
}

type handler = testservice.Closure

// appendTo returns a handler that extends a row, so that a second commit is visible.
func appendTo(key understudy.Path, suffix string) handler {
	return func(ctx context.Context) (string, error) {
		put(ctx, key, get(ctx, key)+suffix)
		return get(ctx, key), nil
	}
}

// The methods run the handler that their request names, as "KEY/NUMBER".
const (
	write   = "/ordinary.Service/Write"
	read    = "/ordinary.Service/Read"
	post    = "/ordinary.Service/Post"
	keyless = "/ordinary.Service/Keyless"
)

const keyOption = "value:{key}/*"

var serviceDesc = testservice.Describe("ordinary.Service",
	testservice.Unary("Write", (*service).serve).Key(keyOption),
	testservice.Unary("Read", (*service).serve).ReadOnly().Key(keyOption),
	testservice.Unary("Post", (*service).servePost).OneWay().Key(keyOption),
	testservice.Unary("Keyless", (*service).serve))

// The handlers that the tests have supplied.
var handlers testservice.Closures

// request returns the request for a call that runs h with the given key.
func request(key string, h handler) *text { return handlers.Request(key, h) }

// A service is the instance of one process.
type service struct {
	version string
	host    string
	ledger  *grpc.ClientConn // to the group "ledger"
}

type serviceKey struct{}

// running returns the instance that runs a call's handler.
func running(ctx context.Context) *service { return ctx.Value(serviceKey{}).(*service) }

func (s *service) serve(ctx context.Context, req *text) (*text, error) {
	return handlers.Serve(context.WithValue(ctx, serviceKey{}, s), req)
}

func (s *service) servePost(ctx context.Context, req *text) (*emptypb.Empty, error) {
	_, err := s.serve(ctx, req)
	return new(emptypb.Empty), err
}

// A build describes a release of the service. The zero value has ordinary handlers, and no timers.
type build struct {
	version           string
	isDeterministic   bool
	lacksStockClients bool
	callsLedger       bool
	remind            handler // of the timer reminder
	declared          []understudy.Declaration
	options           []replica.Option
}

func (b build) release() understudytest.Release {
	return understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
		s := &service{version: b.version, host: p.Host}
		if b.callsLedger {
			p.ClientOptions = []transport.Option{transport.WithUnreplicated("ordinary.Unreplicated")}
			s.ledger = p.Dial("ledger")
		}

		r := understudytest.Release{
			Version:  b.version,
			Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&serviceDesc, s) },
			Tables:   append([]understudy.Declaration{rows}, b.declared...),
		}
		if !b.lacksStockClients {
			r.Options = []replica.Option{replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)}
		}
		r.Options = append(r.Options, b.options...)
		if !b.isDeterministic {
			r.Options = append(r.Options, replica.WithOrdinaryHandlers())
		}
		if b.remind != nil {
			r.Tables = append(r.Tables, reminder.Handle(func(ctx context.Context, _ understudy.Path) error {
				_, err := b.remind(context.WithValue(ctx, serviceKey{}, s))
				return err
			}))
		}
		return r
	})
}

// A group has three replicas with synced journals, and one client.
type group struct {
	*understudytest.Cluster
	t    *testing.T
	conn *grpc.ClientConn
}

// inBubble runs test in fake time, in parallel with the other tests.
func inBubble(t *testing.T, test func(*testing.T)) {
	t.Parallel()
	synctest.Test(t, test)
}

// forEach runs test in a bubble for each of the cases.
func forEach[C any](t *testing.T, cases map[string]C, test func(*testing.T, C)) {
	t.Parallel()
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) { test(t, c) })
		})
	}
}

func (b build) start(t *testing.T, opts ...understudytest.Option) *group {
	all := []understudytest.Option{understudytest.Journals(journal.Sync)}
	if os.Getenv("UNDERSTUDY_LOG") != "" {
		all = append(all, understudytest.Logger(slog.New(slog.NewTextHandler(t.Output(), nil))))
	}

	g := &group{Cluster: b.release().Start(t, 3, append(all, opts...)...), t: t}
	g.conn = g.Dial(g.Group() + " client")
	return g
}

// startWithLedger also starts the group that the handlers of the first one call.
func (b build) startWithLedger(t *testing.T, opts ...understudytest.Option) (front, ledger *group) {
	ledger = build{}.start(t, understudytest.Name("ledger"))
	b.callsLedger = true
	return b.start(t, append(opts, understudytest.Beside(ledger.Cluster))...), ledger
}

// A route is a way in which a client reaches the group.
type route func(*group) *grpc.ClientConn

var routes = map[string]route{
	"library":              func(g *group) *grpc.ClientConn { return g.Dial("caller") },
	"stock at the primary": func(g *group) *grpc.ClientConn { return g.DialStock("caller", []int{g.Primary()}) },
	"stock at a backup":    func(g *group) *grpc.ClientConn { return g.DialStock("caller", []int{g.backup()}) },
}

func (g *group) backup() int { return (g.Primary() + 1) % 3 }

// invoke runs h in a call of method with the given key.
func invoke(
	ctx context.Context, conn *grpc.ClientConn, method, key string, h handler, opts ...grpc.CallOption,
) (string, error) {
	reply := new(text)
	err := conn.Invoke(ctx, method, request(key, h), reply, opts...)
	return reply.GetValue(), err
}

// call is like invoke for the group's client, with a deadline of a minute.
func (g *group) call(method, key string, h handler) (string, error) {
	ctx, cancel := context.WithTimeout(g.t.Context(), time.Minute)
	defer cancel()
	return invoke(ctx, g.conn, method, key, h)
}

// write runs h in a writing call, which must succeed.
func (g *group) write(key string, h handler) string {
	g.t.Helper()
	reply, err := g.call(write, key, h)
	g.must(err)
	return reply
}

// begin starts a writing call, and returns the channel for its error.
func (g *group) begin(key string, h handler) <-chan error {
	done := make(chan error, 1)
	go func() {
		_, err := g.call(write, key, h)
		done <- err
	}()
	return done
}

// remindIn sets the timer reminder for the key.
func (g *group) remindIn(key string, d time.Duration) {
	g.t.Helper()
	g.write(key, func(ctx context.Context) (string, error) {
		reminder.Set(ctx, understudy.Path(key), understudy.Now(ctx).Add(d))
		return "", nil
	})
}

func (g *group) row(key understudy.Path) string {
	g.t.Helper()
	got, err := g.call(read, understudy.SplitKey(key)[0], func(ctx context.Context) (string, error) {
		return get(ctx, key), nil
	})
	g.must(err)
	return got
}

func (g *group) wantRow(key understudy.Path, want string) {
	g.t.Helper()
	if got := g.row(key); got != want {
		g.t.Errorf("row %s = %q, want %q", key, got, want)
	}
}

func (g *group) must(err error) {
	g.t.Helper()
	if err != nil {
		g.t.Fatal(err)
	}
}

func (g *group) wantCode(err error, want codes.Code) {
	g.t.Helper()
	if status.Code(err) != want {
		g.t.Errorf("got the error %v, want the code %v", err, want)
	}
}

// wantWithin fails the test unless f returns within limit.
func (g *group) wantWithin(limit time.Duration, what string, f func()) {
	g.t.Helper()
	began := time.Now()
	f()
	if took := time.Since(began); took > limit {
		g.t.Errorf("%s took %v, want at most %v", what, took, limit)
	}
}

func (g *group) status() replica.Status { return g.Replica(g.Primary()).Status() }

// wantEqualReplicas fails the test if a replica has diverged.
func (g *group) wantEqualReplicas() {
	g.t.Helper()
	g.AwaitInSync(3)
	g.AwaitExecuted()
	for i := range 3 {
		if mismatch := g.Replica(i).Status().FirstMismatch; mismatch != nil {
			g.t.Errorf("replica %d has diverged: %+v", i, mismatch)
		}
	}
	if g.Replica(g.backup()).Status().Passive == nil { // a passive backup has no current state
		g.must(g.Compare())
	}
}

func (g *group) snapshot() []byte {
	g.t.Helper()
	snapshot, err := g.SaveSnapshot()
	g.must(err)
	return snapshot
}

// restore destroys all disks, and starts the group from the snapshot.
func (g *group) restore(snapshot []byte) {
	g.t.Helper()
	g.PowerCut(0, 1, 2)
	for i := range 3 {
		g.LoseDisk(i)
	}

	g.must(g.RestoreSnapshot(0, snapshot)())
	g.Start(1)
	g.Start(2)
	g.AwaitInSync(3)
	g.conn = g.Dial("another client")
}

// hangUntilTheEnd returns a function that blocks until the test has ended, whatever its context.
func hangUntilTheEnd(t *testing.T) func() {
	ended := t.Context().Done()
	return func() { <-ended }
}
