package transport

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/method"
)

// An Option configures a connection to a group. An invalid option makes every call fail with
// FailedPrecondition and a message that names the option.
type Option func(*config)

type config struct {
	errs             []error              // from invalid options
	etcd             *locator.Credentials // nil for plaintext without authentication
	openElection     func(locator.Target) (election.Election, io.Closer, error)
	seeds            []string
	level            understudy.Level
	serviceConfig    string
	timeout          time.Duration
	timeoutSet       bool // by WithDefaultTimeout
	unreplicated     map[string]bool
	log              *logs.Logger
	elapsed          clock.Clock
	monitor          *Monitor
	principal        func(context.Context) string
	forwarding       bool                 // the connection forwards stock clients' calls for a replica
	local            *client.LocalReplica // that replica, or nil
	fanOut           bool
	handlerCallsOnly bool
}

// defaultCallTimeout limits a call without a deadline.
const defaultCallTimeout = 30 * time.Second

func newConfig(opts []Option) config {
	cfg := config{
		timeout:      defaultCallTimeout,
		unreplicated: method.UnreplicatedServices(),
		log:          logs.NewRelay(),
		elapsed:      clock.System(),
		monitor:      new(Monitor),
	}
	for i, opt := range opts {
		if opt == nil {
			cfg.check(fmt.Sprintf("option %d", i), false, "must not be nil")
			continue
		}
		opt(&cfg)
	}
	cfg.check("WithEtcd", cfg.openElection == nil || cfg.etcd == nil, "cannot be combined with WithStore")
	hasStore := cfg.openElection != nil || cfg.etcd != nil
	cfg.check("WithSeeds", cfg.seeds == nil || !hasStore, "cannot be combined with WithEtcd or WithStore")
	if cfg.openElection == nil {
		creds := *cmp.Or(cfg.etcd, &locator.Credentials{})
		cfg.openElection = func(t locator.Target) (election.Election, io.Closer, error) {
			return etcds.acquire(t, creds, cfg.log)
		}
	}
	return cfg
}

// check records an error for the option unless ok is true, and returns ok.
func (c *config) check(option string, ok bool, reason string) bool {
	if !ok {
		c.errs = append(c.errs, fmt.Errorf("transport: %s: %s", option, reason))
	}
	return ok
}

const nilArgument = "argument is nil; omit the option to use the default"

// WithEtcd sets the credentials for etcd. A nil tls selects plaintext, and an empty username and
// password disable authentication; both are the default. The etcd user needs only read access to
// the prefix /understudy/<group>/. The server's equivalent is replica.WithEtcd.
func WithEtcd(tls *tls.Config, username, password string) Option {
	return func(c *config) {
		c.check("WithEtcd", (username == "") == (password == ""),
			"username and password must be set together")
		c.etcd = &locator.Credentials{TLS: tls, Username: username, Password: password}
	}
}

// WithStore discovers the group through s instead of dialing etcd. Use it with election/kubernetes,
// with election/memory in tests, or with election.NewEtcdStore and your own client, which
// ClientConn.Close leaves open. The target then needs no endpoints: replicated:///group.
// It cannot be combined with [WithEtcd].
//
// By default, all connections in a process with the same target and credentials share one etcd
// client. The server's equivalent is replica.WithStore.
func WithStore(s election.Store) Option {
	return func(c *config) {
		c.check("WithStore", s != nil, nilArgument)
		f, ok := s.(client.ForwardingStore)
		c.forwarding = ok
		c.local = f.Local
		c.openElection = func(t locator.Target) (election.Election, io.Closer, error) {
			return s.Open(t.Group, election.Config{Logger: c.log.Logger}), nil, nil
		}
	}
}

// WithLevel raises the level of every call on the connection. The default is the group's level, and
// a lower one has no effect. The zero Level is an invalid option. See also [CallLevel].
func WithLevel(l understudy.Level) Option {
	return func(c *config) {
		c.check("WithLevel", l >= understudy.Reflected && l <= understudy.Stable,
			fmt.Sprintf("invalid level %v", l))
		c.level = l
	}
}

// WithServiceConfig sets the gRPC service config, as JSON. It must not specify a load-balancing
// policy. Use it instead of grpc.WithDefaultServiceConfig, which would remove Understudy's policy
// and make every call fail with FailedPrecondition.
func WithServiceConfig(json string) Option { return func(c *config) { c.serviceConfig = json } }

// WithDefaultTimeout limits calls that have no deadline; on expiry they fail with Unknown. The
// default is 30 s, or 10 s for a handler's nested call, and 0 disables it. For a streaming call it
// limits each period in which no replica serves the call. Queued one-way calls are exempt.
// Whatever its timeout, a read-only stream fails with Unavailable after 40 s without a primary.
func WithDefaultTimeout(d time.Duration) Option {
	return func(c *config) {
		c.check("WithDefaultTimeout", d >= 0, fmt.Sprintf("negative timeout %v; use 0 for no timeout", d))
		c.timeout = d
		c.timeoutSet = true
	}
}

// WithUnreplicated lists services, by full name, that bypass replication. Their calls are sent
// unmodified to the primary, or to any replica if the primary is unknown or disconnected. gRPC's
// health, reflection, channelz, CSDS and ORCA services are always unreplicated.
func WithUnreplicated(services ...string) Option {
	return func(c *config) {
		for _, s := range services {
			c.check("WithUnreplicated", protoreflect.FullName(s).IsValid(),
				fmt.Sprintf("%q is not a full service name", s))
			c.unreplicated[s] = true
		}
	}
}

// WithFanOut keeps the patent's path (FIG. 8) at any load: each call is an RPC of its own, with its
// order information in the metadata, and the client sends each ordered request to every replica.
//
// By default the client takes that path until the primary is busy, which it is above 200 calls per
// second over all clients, in a burst of more than 32, or when 16 calls wait to be ordered. The
// client then multiplexes its calls on one stream to the primary, which relays them to the backups
// in batches. The guarantees are the same either way. Fanning out saves the primary's outgoing
// bandwidth, but about doubles the CPU per call under load. If all of a service's writes are
// ordinary, its backups need no requests, so by default even a quiet client does not fan them out.
func WithFanOut() Option { return func(c *config) { c.fanOut = true } }

// WithHandlerCallsOnly fails calls with FailedPrecondition unless their context derives from a
// replicated handler's. Use it on a connection for nested calls, to catch a handler that passes
// another context, such as context.Background: every replica would make that call.
func WithHandlerCallsOnly() Option { return func(c *config) { c.handlerCallsOnly = true } }

// WithLogger sets the logger for failovers, failing connections, stream errors and malformed
// messages. By default nothing is logged, except that a connection for nested calls uses its
// replica's logger. The handler runs in its own goroutine and may block; if it falls behind,
// records are dropped and their number is logged.
func WithLogger(log *slog.Logger) Option {
	return func(c *config) {
		if c.check("WithLogger", log != nil, nilArgument) {
			c.log = logs.New(log)
		}
	}
}

// WithClock sets the clock that checks whether a reply arrived within the primary's lease. elapsed
// must be monotonic, safe for concurrent use, and keep running during system suspend. The default
// is CLOCK_BOOTTIME on Linux and time.Now elsewhere. Under testing/synctest, base it on time.Now.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func WithClock(elapsed func() time.Duration) Option {
	return func(c *config) {
		if c.check("WithClock", elapsed != nil, nilArgument) {
			c.elapsed = elapsed
		}
	}
}

// WithMonitor attaches m to the connection, so that [Monitor.Stats] reports its statistics. If
// several connections share the option, m reports the one that was opened last.
func WithMonitor(m *Monitor) Option {
	return func(c *config) {
		if c.check("WithMonitor", m != nil, nilArgument) {
			c.monitor = m
		}
	}
}

// CallLevel raises the level of one call. A level below the group's or the connection's has no
// effect, and neither has the zero Level.
func CallLevel(l understudy.Level) grpc.CallOption { return levelOption{level: l} }

type levelOption struct {
	grpc.EmptyCallOption
	level understudy.Level
}

// isUnreplicated reports whether a method, given as /service/method, bypasses replication.
func (c *config) isUnreplicated(method string) bool {
	service, _, _ := strings.Cut(strings.TrimPrefix(method, "/"), "/")
	return c.unreplicated[service]
}
