package replica

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica/internal/member"
	"github.com/understudy-rpc/understudy/replica/internal/node"
)

// Snapshotter is the state of a replicated service, as the library needs it.
type Snapshotter interface {
	// Snapshot is called between turns, and calls wait for it where it is: at a backup, if there is
	// one. It returns a function that writes the state as it is at this moment; write may run
	// concurrently with later turns, so it must not read what they change. If Snapshot takes more
	// than 10 s, no replica can join.
	Snapshot() (write func(io.Writer) error, err error)
	// Restore replaces the state by one that write wrote, which has come whole by then. It is
	// called with no turn running. (A read-only streaming handler may still run, from when this
	// replica was the primary.) After an error the replica tries again, from another snapshot, and
	// executes nothing before. So it does when Restore neither reads nor returns for 30 s, once
	// Restore has returned; and when more calls were made meanwhile than are kept for it: 131,072,
	// or half of what the log may have (Memory).
	Restore(io.Reader) error
}

// Kind says what a group replicates: State or Stateless.
type Kind struct{ state Snapshotter }

// State is a service with a state, which a replica that joins receives as a snapshot, of any size
// (see [Spool]).
func State(s Snapshotter) Kind { return Kind{s} }

// Stateless is a service whose handlers keep nothing from call to call: callers still get each
// reply once, whoever dies.
func Stateless() Kind { return Kind{stateless{}} }

type stateless struct{}

func (stateless) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}

func (stateless) Restore(io.Reader) error { return nil }

// Option changes a default of Join.
type Option func(*config)

type config struct {
	node.Config
	errs    []error              // from invalid options
	replace string               // Replaces, before it is parsed
	etcd    *locator.Credentials // nil for plaintext without a user
}

// check notes an error of Join's when an option can't be what it was given.
func (c *config) check(option string, ok bool, reason string) {
	if !ok {
		c.errs = append(c.errs, fmt.Errorf("replica: %s: %s", option, reason))
	}
}

const msgNil = "it is nil: leave the option out to have the default"

// Name is the replica's name, which outlives its processes; the default is the host's name. Two
// live replicas of a group can't have one name.
func WithName(name string) Option {
	return func(c *config) {
		err := election.ValidName(name)
		c.check("Name", err == nil, fmt.Sprint(err))
		c.Name = name
	}
}

// Journal is where this replica keeps what it holds, so that the group comes back when all its
// replicas have ended; the default is journal.Memory, which keeps nothing. Module
// github.com/understudy-rpc/understudy/journal/disk has one in a directory. All replicas of a group
// must promise the same of theirs. Serve returns an error when the journal fails, or is another
// replica's. The caller closes it when Serve has returned.
func WithJournal(j journal.Journal) Option {
	return func(c *config) {
		c.check("Journal", j != nil, msgNil)
		c.Journal = j
	}
}

// AcceptDataLoss lets a group go on whose replicas have all ended, though some don't come back with
// their disks, and may have more there than the others: an operator's act, for groups below Stable,
// or with disk.Async. The others are waited for 10 s. Callers who have seen what is lost are told
// DataLoss. With Stable and disk.Sync it is needed only if the journal is a copy, or is known to be
// stale.
func WithForceRecovery() Option { return func(c *config) { c.AcceptDataLoss = true } }

// Advertise is the host:port that clients dial; the default is the address of Serve's listener. It
// is needed where that is [::] or 0.0.0.0, which is no address that another host can dial.
func WithAdvertiseAddr(addr string) Option {
	return func(c *config) {
		err := node.CheckAddress(addr)
		c.check("Advertise", err == nil, fmt.Sprint(err))
		c.Advertise = addr
	}
}

// AdvertisePeers is the host:port that the other replicas dial; the default is the address of the
// listener of Peers, with the host that clients dial where the listener's own is [::] or 0.0.0.0.
func WithAdvertisePeerAddr(addr string) Option {
	return func(c *config) {
		err := node.CheckAddress(addr)
		c.check("AdvertisePeers", err == nil, fmt.Sprint(err))
		c.AdvertisePeers = addr
	}
}

// Level is the group's level, if this replica makes the group; the default is understudy.Reflected.
// Otherwise it is the least that the group must have. An operator can raise a group's level
// (understudyctl level).
func WithLevel(l understudy.Level) Option {
	return func(c *config) {
		c.check("Level", l >= understudy.Reflected && l <= understudy.Stable, fmt.Sprintf("there is no level %v", l))
		c.Level = l
	}
}

// Version names what the service does with its calls: at most 128 bytes of printable UTF-8, without
// a comma; the default is empty. While a group is led by another version, this replica is refused,
// unless one of them is declared to be [CompatibleWith] the other.
func WithVersion(v string) Option {
	return func(c *config) {
		c.checkVersion("Version", v)
		c.Versions.Own = v
	}
}

// CompatibleWith names versions of the service that do the same as this one: from the same state,
// and the same calls in the same order, they come to the same replies and the same state, and each
// reads the other's snapshots. This replica can then be in one group with them, so that they are
// replaced one by one. That it's true is the caller's word. A backup compares what it says with
// what the primary says: see Counters.
func WithCompatibleVersions(others ...string) Option {
	return func(c *config) {
		for _, v := range others {
			c.checkVersion("CompatibleWith", v)
		}
		c.check("CompatibleWith", len(others) <= maxCompatibleVersions, fmt.Sprintf("%d versions: at most %d", len(others),
			maxCompatibleVersions))
		c.Versions.Compatible = others
	}
}

const maxCompatibleVersions = 3 // besides the own one: what the store takes

func (c *config) checkVersion(option, version string) {
	err := election.Group{ID: 1, Level: version}.Validate() // a text of the same kind
	c.check(option, err == nil, fmt.Sprint(err))
	c.check(option, !strings.Contains(version, ","), fmt.Sprintf("%q has a comma", version))
}

// MinInSync sets the minimum number of in-sync replicas, including the primary. The default is 1:
// the primary serves alone. Give all replicas the same value; the primary's applies.
//
// A write that is acknowledged at Stable has at least n copies. While fewer than n replicas are
// available, new calls fail with Unavailable, and calls in progress, open streams and timers wait.
// Members that fail meanwhile are not evicted: they stay eligible for election until they resume
// or other replicas have joined (see Status.Retained). A primary that is stopping uses at least 2,
// and makes calls wait instead of failing them.
func WithMinInSync(n int) Option {
	return func(c *config) {
		c.check("MinInSync", n >= 1, fmt.Sprintf("%d replicas: at least the primary is in-sync, so the least is 1", n))
		c.MinInSync = n
	}
}

// Memory bounds what the replica keeps in memory for its group, in bytes, at least 16 MiB:
// requests until they are executed and every in-sync replica has them, replies until clients have
// them, timers, and what waits for slow clients and replicas. Status says how much of it is taken.
// Near the bound a replica that joins is dropped first, then an in-sync one that doesn't keep up
// is evicted, and at the bound calls wait, for 3 s, and end with ResourceExhausted then, not
// executed. So may a request that is larger than half of the bound.
//
// The default is a quarter of GOMEMLIMIT, or of the limit of the process's cgroup if that is less,
// and at most 128 MiB: a container of 512 MiB is enough for a replica with a small state. The
// service's own state doesn't count, nor what gRPC and the garbage collector need besides. Several
// replicas in a process need a bound each that fits there together.
func WithMemoryLimit(bytes int) Option {
	return func(c *config) {
		c.check("Memory", bytes >= minMemoryLimit, fmt.Sprintf("%d bytes: the least is %d", bytes, minMemoryLimit))
		c.MemoryLimit = bytes
	}
}

const minMemoryLimit, maxDefaultMemoryLimit = 16 << 20, 128 << 20

// defaultMemory is a quarter of what the process may have, as far as that is known.
func defaultMemoryLimit(runtime int64, cgroup func() (uint64, error)) int {
	limit := uint64(runtime)
	if c, err := cgroup(); err == nil { // else there is no limit, or nothing that tells it
		limit = min(limit, c)
	}
	return int(max(minMemoryLimit, min(limit/4, maxDefaultMemoryLimit)))
}

// Peers is the listener on which the replicas speak to each other, and the mutual TLS by which they
// know each other; client and server credentials are usually made from one certificate. The default
// listener has port 0 on the host of Serve's listener, and is used without TLS on a loopback
// address only. Credentials are both given, or both nil: plaintext.
func WithPeerListener(lis net.Listener, client, server credentials.TransportCredentials) Option {
	return func(c *config) {
		c.check("Peers", lis != nil, "its listener is nil")
		c.check("Peers", (client == nil) == (server == nil),
			"its credentials for clients or for servers are nil: give both, or neither")
		c.PeerListener, c.PeerCreds, c.PeerServerCreds = lis, client, server
	}
}

// InsecurePeers lets the replicas speak to each other in plaintext on any address: whoever reaches
// the port can read and change the group's state.
func WithInsecurePeers() Option { return func(c *config) { c.InsecurePeers = true } }

// Unreplicated declares services, by their full names, that are served by each replica for itself.
// Health and reflection are declared already.
func WithUnreplicated(services ...string) Option {
	return func(c *config) {
		for _, s := range services {
			c.check("Unreplicated", protoreflect.FullName(s).IsValid(),
				fmt.Sprintf("%q isn't the full name of a service", s))
			c.Server.Unreplicated[s] = true
		}
	}
}

// Logger is where the replica logs; the default is slog.Default, since a replica that waits for
// something says so there. Its handler is called in a goroutine of its own, and may do what it
// likes; one that is too slow loses lines, and is told how many.
func WithLogger(l *slog.Logger) Option {
	return func(c *config) {
		c.check("Logger", l != nil, msgNil)
		c.Log = logs.New(l)
	}
}

// OnFailover is called when this replica has taken over, once its gate is open, in a goroutine of
// its own: whatever it does holds nothing up.
func WithFailoverHook(f func(Failover)) Option {
	return func(c *config) {
		c.check("OnFailover", f != nil, msgNil)
		c.OnFailover = func(report node.Failover) { f(Failover(report)) }
	}
}

// AuthenticateSession is called with the context of a source's stream before its session is opened
// or attached; an error refuses it; a panic is one. It may be called concurrently, and take until
// its context ends, after which it isn't waited for. (The user's interceptors don't see that
// stream.)
func WithSessionAuth(f func(context.Context) error) Option {
	return func(c *config) {
		c.check("AuthenticateSession", f != nil, msgNil)
		c.Server.Authenticate = f
	}
}

// ReplaceGroup begins the group anew, with the state that this replica's service has, in the place
// of the group with this id, whose state is given up: an operator's act, when the state is lost, or
// the store is. The id is in hexadecimal, as it is in the errors and log lines that call for this.
// Callers of the old group are told DataLoss, once; its replicas, should any be alive, give up
// their state and join the new one. Nothing is done while in-sync replicas of the old group are
// registered, or once it was replaced: so the option may stay while all replicas are started.
//
// If a journal of the group is left, use [RecoverFrom] instead, which keeps the data.
func WithReplaceGroup(id string) Option { return func(c *config) { c.replace = id } }

// RecoverFrom re-creates the group from one of its journals, when etcd or all in-sync replicas are
// lost. Writes that only other journals hold are lost, so choose the newest one. The new group
// needs another [Journal], or none. Give the option to one replica; it has no effect once the group
// was re-created. The caller closes old after Serve has returned.
//
// The replica replays old, completes an unfinished turn under its original idempotency keys, and
// cancels open streaming calls so that their handlers clean up. It appends the results of these
// side effects to old. The new group keeps the service's state, timers, time, order numbers and
// replies. Groups that call it resume without executing a call twice; other clients get DataLoss
// once and then continue.
//
// The new group replaces the journal's group. If etcd holds another group by now, stop that group
// and also pass its ID to [ReplaceGroup].
func WithRecoverFrom(old journal.Journal) Option {
	return func(c *config) {
		if c.check("RecoverFrom", old != nil, msgNil); old == nil {
			return
		}
		contents, err := old.Load()
		if err == nil {
			err = contents.Corrupt
		}
		c.check("RecoverFrom", err == nil, fmt.Sprintf("the journal has no state: %v", err))
		c.check("RecoverFrom", err != nil || !contents.IsEmpty(), "the journal has no state: it is empty; check its path")
		c.RecoverGroupID = contents.Owner.Group
		c.RecoverFrom, c.replace = old, cmp.Or(c.replace, strconv.FormatUint(contents.Owner.Group, 16))
	}
}

// Etcd is how this replica enters etcd: with TLS, unless that is nil, and as a user of etcd, unless
// username is empty; the default is plaintext, and no user. The user needs the right to read and
// write the keys under /understudy/<group>/, as a prefix, and no other. Clients have
// transport.WithEtcd.
func WithEtcd(tls *tls.Config, username, password string) Option {
	return func(c *config) {
		c.check("Etcd", (username == "") == (password == ""), "a user has a name and a password: one of them is empty")
		c.etcd = &locator.Credentials{TLS: tls, Username: username, Password: password}
	}
}

// Standby says how a passive replica is kept ready.
type Standby int

const (
	// Warm: the service has a recent state. To take over, it executes what was called since.
	Warm Standby = iota
	// Cold: the library keeps that state, and gives it to the service's Restore when the replica
	// takes over, which then takes that much longer. Until then the service needs no memory for
	// it.
	Cold
)

// Passive lets this replica execute nothing while it is a backup, which saves it the CPU for that.
// It logs the group's calls, and takes a new state of another replica when a second's worth of
// calls was executed since the last one, or 16,384 calls, 64 MiB or 10 s were: but not while it
// would do little else. The default standby is Warm. Handlers must be deterministic all the same.
//
// Replicas of a group may differ in that. A passive one is elected if no other is there; then it
// does what any primary does.
func WithPassive(standby ...Standby) Option {
	return func(c *config) {
		c.check("Passive", len(standby) < 2, "give one standby, or none")
		c.Standby = member.Warm
		for _, s := range standby {
			c.check("Passive", s == Warm || s == Cold, fmt.Sprintf("there is no standby %d", s))
			if s == Cold {
				c.Standby = member.Cold
			}
		}
	}
}

// Spool names the folder in which this replica keeps a snapshot while it receives and restores it,
// if that has more than 16 MiB, or more than an eighth of its Memory. The default is os.TempDir's.
// The folder needs room for one snapshot, and should be on a disk: many a /tmp is memory. The file
// has no name, and is gone with the process.
func WithSpoolDir(dir string) Option {
	return func(c *config) {
		info, err := os.Stat(dir)
		c.check("Spool", err == nil && info.IsDir(), fmt.Sprintf("%q is no folder", dir))
		c.SpoolDir = dir
	}
}

// Store replaces etcd: election/memory in tests, or an etcd client of one's own. The target of Join
// then needs a group only. Clients have transport.WithStore.
func WithElection(e election.Election) Option {
	return func(c *config) {
		c.check("Store", e != nil, msgNil)
		c.Store = e
	}
}

// PeerDialer is how this replica reaches the others; the default dials TCP.
func WithPeerDialer(dial func(ctx context.Context, addr string) (net.Conn, error)) Option {
	return func(c *config) {
		c.check("PeerDialer", dial != nil, msgNil)
		c.Dial = dial
	}
}

// Clock tells elapsed time: by it, a primary that hasn't read in etcd for a second that it leads
// lets no reply leave. It must count the time during which the machine is suspended, and never go
// back; the default is CLOCK_BOOTTIME on Linux, elsewhere time.Now. Tests in fake time give one
// that is based on time.Now.
func WithClock(elapsed func() time.Duration) Option {
	return func(c *config) {
		c.check("Clock", elapsed != nil, msgNil)
		c.Clock = elapsed
	}
}

// Health lets the replica set the statuses of a health server, which serves where the user
// registers it: on Serve's server, or on one of its own, in plaintext, for probes. The names are
// those of the replicated services, and "" for the whole process. They are SERVING while the
// replica is ready, as Ready says, and NOT_SERVING otherwise: from Join until it is in-sync, and
// from the beginning of its end, before its listener closes. Other names are the user's. A health
// server is one replica's.
//
// It is for readiness. A replica that isn't ready may be joining, or wait for etcd or for the
// others: whoever kills it for that, makes it worse. Let a liveness probe see whether the port
// accepts.
func WithHealthServer(h *health.Server) Option {
	return func(c *config) {
		c.check("Health", h != nil, msgNil)
		c.Health = h
	}
}

// IncomingMetadata lets handlers read these keys of their callers' metadata, as
// metadata.FromIncomingContext has them; the default is none. All replicas must be given the same.
// It can't be authorization, nor a key of gRPC's own. Callers set them before the call, with
// metadata.AppendToOutgoingContext. What is added later, by per-RPC credentials or an interceptor
// behind interceptor.DialOptions, isn't in what the replicas have, and such a call is refused.
//
// What is there is the caller's word. The server's interceptors see the same values, where a call
// arrives, and nothing is executed, on any replica, that they haven't let pass: so they can compare
// them with who the caller has proved to be, and refuse. Without such an interceptor nothing may be
// allowed by these values.
func WithIncomingMetadata(keys ...string) Option {
	return func(c *config) {
		for _, k := range keys {
			if k = strings.ToLower(k); k == "" || k == "authorization" || strings.HasPrefix(k, "grpc-") ||
				k == wire.HeaderKey {
				c.errs = append(c.errs, fmt.Errorf("replica: IncomingMetadata: handlers can't be given %q", k))
			}
			c.Server.Metadata = append(c.Server.Metadata, k)
		}
	}
}

// InTurn are interceptors that run around the handler of each unary method, on every replica, the
// first outermost: they must keep the determinism contract. The default is none.
func WithReplicatedUnaryInterceptor(interceptors ...grpc.UnaryServerInterceptor) Option {
	return func(c *config) { c.Server.ReplicatedUnary = append(c.Server.ReplicatedUnary, interceptors...) }
}

// InTurnStream is InTurn for streaming methods.
func WithReplicatedStreamInterceptor(interceptors ...grpc.StreamServerInterceptor) Option {
	return func(c *config) { c.Server.ReplicatedStream = append(c.Server.ReplicatedStream, interceptors...) }
}

// SharedStream lets clients that have transport.WithSharedStream send their calls on one stream,
// many in one message, and gives them the replies so: calls then cost much less. The default is an
// RPC for each.
//
// The server's interceptors see every call as ever, with its deadline and its metadata. What gRPC
// itself does for an RPC it doesn't do for such a call: a tap, channelz, MaxConcurrentStreams and
// the server's stats handlers (grpc.StatsHandler) know only of the stream. Give the stats handlers
// here, too, and they are told of each call as gRPC would tell them.
func WithMultiplexing(handlers ...stats.Handler) Option {
	return func(c *config) {
		c.check("SharedStream", !slices.Contains(handlers, nil), "a stats handler is nil")
		c.Server.Multiplexing, c.Server.StatsHandlers = true, handlers
	}
}
