package transport

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// An Option changes a default of a ClientConn. One that can't be what it was given makes every call
// fail with FailedPrecondition, which says why.
type Option func(*config)

type config struct {
	errs             []error              // what options were given
	etcd             *locator.Credentials // nil: plaintext, and no user
	openElection     func(locator.Target) (election.Election, io.Closer, error)
	level            understudy.Level
	serviceConfig    string
	timeout          time.Duration
	timeoutSet       bool // by WithGiveUp
	unreplicated     map[string]bool
	log              *logs.Logger
	elapsed          clock.Clock
	monitor          *Monitor
	fanOut           bool
	handlerCallsOnly bool            // calls must be handlers'
	multiplex        bool            // calls, a stream
	statsHandlers    []stats.Handler // of those calls
}

// defaultGiveUp is how long a call without a deadline goes on.
const defaultCallTimeout = 30 * time.Second

func newConfig(opts []Option) config {
	cfg := config{
		timeout:      defaultCallTimeout,
		unreplicated: map[string]bool{},
		log:          logs.New(nil),
		elapsed:      clock.System(),
		monitor:      new(Monitor),
	}
	WithUnreplicated("grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection",
		"grpc.reflection.v1alpha.ServerReflection")(&cfg)
	for i, opt := range opts {
		if opt == nil {
			cfg.check(fmt.Sprintf("option %d", i), false, "it is nil")
			continue
		}
		opt(&cfg)
	}
	cfg.check("WithEtcd", cfg.openElection == nil || cfg.etcd == nil, "WithStore replaces etcd: give one of them")
	if cfg.openElection == nil {
		creds := *cmp.Or(cfg.etcd, &locator.Credentials{})
		cfg.openElection = func(t locator.Target) (election.Election, io.Closer, error) { return etcds.acquire(t, creds) }
	}
	return cfg
}

// check says whether an option can be what it was given. If it can't, every call fails, and says
// so.
func (c *config) check(option string, ok bool, reason string) bool {
	if !ok {
		c.errs = append(c.errs, fmt.Errorf("transport: %s: %s", option, reason))
	}
	return ok
}

const nilArgument = "it is nil: leave the option out to have the default"

// WithEtcd is how the client enters etcd: with TLS, unless that is nil, and as a user of etcd,
// unless username is empty; the default is plaintext, and no user. The user needs the right to read
// the keys under /understudy/<group>/, as a prefix, and no other. Replicas have replica.Etcd.
func WithEtcd(tls *tls.Config, username, password string) Option {
	return func(c *config) {
		c.check("WithEtcd", (username == "") == (password == ""),
			"a user has a name and a password: one of them is empty")
		c.etcd = &locator.Credentials{TLS: tls, Username: username, Password: password}
	}
}

// WithStore replaces etcd as dialled from the target: election/memory in tests, or an etcd client
// of one's own, which the ClientConn's Close doesn't close. The target then needs a group only
// (replicated:///group). The default is shared by the ClientConns of the process that have one
// target. Replicas have replica.Store.
func WithElection(e election.Election) Option {
	return func(c *config) {
		c.check("WithStore", e != nil, nilArgument)
		c.openElection = func(locator.Target) (election.Election, io.Closer, error) { return e, nil, nil }
	}
}

// WithLevel raises the level of every call of the ClientConn; the default is the group's own level.
// A level below the group's changes nothing.
func WithLevel(l understudy.Level) Option {
	return func(c *config) {
		c.check("WithLevel", l >= understudy.Reflected && l <= understudy.Stable,
			fmt.Sprintf("there is no level %v", l))
		c.level = l
	}
}

// WithServiceConfig adds a gRPC service config (JSON), in place of grpc.WithDefaultServiceConfig,
// which would take away our load-balancing policy: then every call fails with FailedPrecondition.
// It can't have a load-balancing policy of its own.
func WithServiceConfig(json string) Option { return func(c *config) { c.serviceConfig = json } }

// WithGiveUp is how long a call without a deadline goes on before it ends as Unknown; the default
// is 30 s, and 0 is for ever. Of a streaming call only the time counts in which no replica carries
// it. It does not apply to queued one-way calls.
func WithDefaultTimeout(d time.Duration) Option {
	return func(c *config) {
		c.check("WithGiveUp", d >= 0, fmt.Sprintf("%v is no time to wait; 0 is for ever", d))
		c.timeout, c.timeoutSet = d, true
	}
}

// WithUnreplicated names further services (their full names) that each replica serves for itself:
// their calls and streams go, untouched, to the primary's address, or while none is known to any
// replica. Health and reflection are named already.
func WithUnreplicated(services ...string) Option {
	return func(c *config) {
		for _, s := range services {
			c.check("WithUnreplicated", protoreflect.FullName(s).IsValid(),
				fmt.Sprintf("%q isn't the full name of a service", s))
			c.unreplicated[s] = true
		}
	}
}

// WithFanOut makes the client send every ordered request to every replica itself.
//
// By default, a client that makes fewer than 1,000 calls per second (10,000 at Stable) soon sends
// its requests to the primary only, which relays them to the backups in batches. The guarantees are
// the same either way. Fanning out saves the primary's outgoing bandwidth, but costs the group more
// CPU when there are many low-rate clients.
func WithFanOut() Option { return func(c *config) { c.fanOut = true } }

// FromTurns refuses calls whose context isn't that of a handler's turn, with FailedPrecondition. It
// is for a ClientConn that only handlers of a replicated service use: a call that they make with
// another context (context.Background, say) would be made by each replica.
func WithHandlerCallsOnly() Option { return func(c *config) { c.handlerCallsOnly = true } }

// WithLogger is where the client reports failovers, refused streams and malformed messages; the
// default discards. Its handler is called in a goroutine of its own, and may do what it likes; one
// that is too slow loses lines, and is told how many.
func WithLogger(log *slog.Logger) Option {
	return func(c *config) {
		if c.check("WithLogger", log != nil, nilArgument) {
			c.log = logs.New(log)
		}
	}
}

// WithClock tells elapsed time: by it, a reply isn't accepted that was under way for longer than
// its primary could be sure to lead. It must count the time during which the machine is suspended,
// and never go back; the default is CLOCK_BOOTTIME on Linux, elsewhere time.Now. Tests in fake time
// give one that is based on time.Now.
func WithClock(elapsed func() time.Duration) Option {
	return func(c *config) {
		if c.check("WithClock", elapsed != nil, nilArgument) {
			c.elapsed = elapsed
		}
	}
}

// WithMonitor lets m read what the client counts.
func WithMonitor(m *Monitor) Option {
	return func(c *config) {
		if c.check("WithMonitor", m != nil, nilArgument) {
			c.monitor = m
		}
	}
}

// AtLeast raises the level of one call. A level below the group's or the ClientConn's changes
// nothing.
func CallLevel(l understudy.Level) grpc.CallOption { return levelOption{level: l} }

type levelOption struct {
	grpc.EmptyCallOption
	level understudy.Level
}

// isUnreplicated takes a full method name, /service/method.
func (c *config) isUnreplicated(method string) bool {
	service, _, _ := strings.Cut(strings.TrimPrefix(method, "/"), "/")
	return c.unreplicated[service]
}
