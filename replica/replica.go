package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"os"
	"runtime/debug"
	"strconv"
	"sync"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/node"
)

// Replica is one process's membership in a group. Create it with [Join], register services through
// [Replica.Registrar], then call [Replica.Serve]. After registration its methods are safe for
// concurrent use.
type Replica struct {
	config config
	node   *node.Node
}

// Join prepares a replica of the group that target names: etcd://host:port[,host:port]/group.
// Nothing is published before Serve.
//
// Join sends nothing, and doesn't wait. When ctx has ended, it does nothing, and its error wraps
// ctx's cause. Any other error means that the target or an option is wrong. An etcd that doesn't
// answer is noticed in Serve.
func New(ctx context.Context, target string, kind Kind, opts ...Option) (*Replica, error) {
	if ctx.Err() != nil {
		return nil, fmt.Errorf("replica: Join was called with a context that has ended: %w", context.Cause(ctx))
	}
	if kind.state == nil {
		return nil, errors.New("replica: Join needs State or Stateless")
	}
	r := new(Replica)
	c := &r.config
	c.MinInSync, c.Build, c.Journal = 1, buildID(), new(journal.Memory)
	c.Protocol = wire.Protocol
	c.Server.Unreplicated = map[string]bool{
		pb.Connection_ServiceDesc.ServiceName: true, "grpc.health.v1.Health": true,
		"grpc.reflection.v1.ServerReflection": true, "grpc.reflection.v1alpha.ServerReflection": true,
	}
	for i, o := range opts {
		if o == nil {
			return nil, fmt.Errorf("replica: option %d of Join is nil", i)
		}
		o(c)
	}
	if err := errors.Join(c.errs...); err != nil {
		return nil, err
	}
	if err := c.complete(target); err != nil {
		return nil, err
	}
	c.State, c.Status = kind.state, func() any { return r.Status() }
	_, c.Stateless = kind.state.(stateless)
	r.node = node.New(ctx, c.Config)
	return r, nil
}

// Registrar returns the registrar with which replicated services are registered; what it registers
// goes to s, with turns around the handlers. Interceptors of s itself run where a call arrives;
// those of [InTurn] and [InTurnStream] run on every replica.
//
// A method with option idempotency_level = NO_SIDE_EFFECTS is read-only: the primary alone executes
// it, concurrently with others of that kind, and nothing of it is ordered or logged. It must not
// change the state. A unary one runs between turns, and what it replies is linearizable. A
// streaming one runs during turns, too, so what it reads needs a mutex. All that holds for clients
// that link the method's descriptor; to others it is a method like any.
//
// Call it, and register, before Serve, and before s serves any other listener.
func (r *Replica) Registrar(s grpc.ServiceRegistrar) grpc.ServiceRegistrar {
	return r.node.Server.Registrar(s)
}

// UnaryServerInterceptor implements interceptor.UnaryServerInterceptor, which documents it.
func (r *Replica) UnaryServerInterceptor() grpc.UnaryServerInterceptor {
	return r.node.Server.UnaryInterceptor()
}

// StreamServerInterceptor implements interceptor.StreamServerInterceptor, which documents it.
func (r *Replica) StreamServerInterceptor() grpc.StreamServerInterceptor {
	return r.node.Server.StreamInterceptor()
}

// Serve publishes the replica, joins the group (or makes it), and serves s on lis until ctx ends,
// or Stop is called, or GracefulStop or Stop of s, which end as Stop does; then it returns nil. If
// nobody else is in-sync by then, and a replica is joining, that one is waited for until the join
// succeeds or fails. Stop's ctx limits that wait. Without Stop, a replica that has a journal waits
// for at most 10 s. A handler, or Restore, that doesn't return within a second of
// the end is left behind, and Serve's error names it.
//
// It returns an error, too, when the replica can't be a member: a service of s that is neither
// registered through Registrar nor declared unreplicated, a server made without
// interceptor.ServerOptions, a name that a live replica has, another level than the group's, no
// etcd within 10 s. s may serve other listeners besides. When Serve returns, lis and the listener
// of Peers are closed. A replica that is deposed or evicted joins again by itself.
func (r *Replica) Serve(ctx context.Context, s *grpc.Server, lis net.Listener) error {
	err := r.node.Serve(ctx, s, lis)
	if m := new(node.MismatchError); errors.As(err, &m) {
		return &MismatchError{Field: m.Field, Local: m.Local, Group: m.Group, cause: err}
	}
	return err
}

// Ready waits until this replica is ready: until it is in-sync and hears its primary, or leads,
// with its gate open and etcd's word for it, and believes the store. So it holds all that any
// caller has seen, as far as it knows, and the next replica may be restarted. MinInSync doesn't
// count: the first replica of a new group is ready alone.
//
// It may be called before Serve, and again at any time; a replica that was ready may be so no
// longer. When ctx ends first, the error says what the replica waits for, and wraps ctx's cause:
// with a ctx that has ended, Ready says how it is now. When Serve has ended, the error says so.
func (r *Replica) Ready(ctx context.Context) error {
	return r.node.Ready(ctx)
}

// Handover makes another in-sync replica the primary, in place of this one, which stays in-sync as
// a backup: the one of that name, or, if that is empty, the one that has executed most. No call
// fails, and none is lost: those that come meanwhile wait for some milliseconds, and streaming
// calls go on at the successor. A turn that takes long holds it up, as it does every call:
// until the deadline of ctx, or for one second if it has none.
//
// Handover returns nil once the successor leads, and this replica follows it: then this one may be
// stopped. Otherwise this replica leads on, and the error says why, unless ctx has ended: its cause
// is in the error then, and a handover that had begun may still come about. It is an error to call
// it on a replica that isn't the primary.
func (r *Replica) Handover(ctx context.Context, to string) error {
	return r.node.Handover(ctx, to, election.Group{})
}

// Promote accepts the state and the release of this quarantined replica (see [Status.Quarantine])
// as the group's, and makes the replica the primary. The replica holds every acknowledged request,
// but executing them may have produced another state than the one that clients have observed.
//
// Promote fails if the replica is not quarantined or not in-sync. Unless force is set, it also
// fails if an in-sync replica that is not quarantined responds. With force, a running primary
// hands over to this replica, which is how to roll out a release that changes replies on purpose.
//
// Promote returns nil once the replica serves calls. If ctx ends first, the error wraps its cause
// and the quarantine applies again. It may be called concurrently with any method.
func (r *Replica) Promote(ctx context.Context, force bool) error {
	return r.node.Promote(ctx, force)
}

// Stop ends Serve: the replica withdraws, its streams are cut, replies on their way leave, and
// Serve returns. If it led, it hands over first, as Handover does, for half a second at most: no
// call fails, nor is one lost. With a ctx that has ended it goes at once, and another in-sync
// replica takes over, as if this one had died. Stop waits for the end of Serve within ctx; calling
// it again is harmless. Before Serve, it releases what Join has made, and Serve then returns nil at
// once.
//
// If ctx has a deadline, a running turn, its side effects and unary calls of unreplicated services
// may take until 2 s before it. Without one, they are abandoned after about a second.
//
// A replica with a journal then writes a checkpoint, so that the next release has nothing to
// replay. It abandons the checkpoint when ctx ends, or after 20 s if ctx has no deadline.
//
// The last in-sync replica of a group has nobody who takes over. As long as another one is joining,
// Stop waits for that, within ctx; then it stops all the same, and its error is ErrLastInSync.
func (r *Replica) Stop(ctx context.Context) error {
	return r.node.Stop(ctx)
}

// complete fills in the defaults, and checks.
func (c *config) complete(target string) error {
	t, err := locator.Parse("etcd", target)
	if err != nil {
		return fmt.Errorf("replica: %w", err)
	}
	c.Group = t.Group
	if c.Name == "" {
		if c.Name, err = os.Hostname(); err != nil {
			return fmt.Errorf("replica: no name was given, and the host has none: %w", err)
		}
	}
	if err := election.ValidName(c.Name); err != nil {
		return fmt.Errorf("replica: the host's name can't be the replica's, give one with replica.Name: %w", err)
	}
	if c.replace != "" {
		if c.Replaces, err = strconv.ParseUint(c.replace, 16, 64); err != nil || c.Replaces == 0 {
			return fmt.Errorf("replica: ReplaceGroup: %q is no group's id in hexadecimal", c.replace)
		}
	}
	if c.Log == nil {
		c.Log = logs.Default()
	}
	c.Log = c.Log.With("group", t.Group)
	if c.Clock == nil {
		c.Clock = clock.System()
	}
	// Another version of the service is another program, though one file may run as both.
	c.Build += uint64(crc32.ChecksumIEEE([]byte(c.Versions.Own)))
	if c.Store != nil && c.etcd != nil {
		return errors.New("replica: Etcd says how etcd is entered, and Store replaces it: give one of them")
	}
	if c.Store == nil {
		if len(t.Endpoints) == 0 {
			return fmt.Errorf("replica: target %q names no etcd: it is etcd://host:port[,host:port]/group", target)
		}
		creds := cmp.Or(c.etcd, &locator.Credentials{})
		if c.EtcdClient, err = election.DialAs(t.Endpoints, creds.TLS, creds.Username, creds.Password); err != nil {
			return err
		}
		c.Store = election.NewEtcd(c.EtcdClient, t.Group)
	}
	if c.MemoryLimit == 0 {
		c.MemoryLimit = defaultMemoryLimit(debug.SetMemoryLimit(-1), memlimit.FromCgroup)
	}
	if c.Health != nil {
		c.Health.SetServingStatus("", healthpb.HealthCheckResponse_NOT_SERVING)
	}
	return nil
}

// thisBuild says which program this process runs: by its file's size and checksum; 0 if that can't
// be read. The file may be replaced while the process runs, so it is read early.
var buildID = sync.OnceValue(func() uint64 {
	path, err := os.Executable()
	if err != nil {
		return 0
	}
	f, err := os.Open(path)
	if err != nil {
		return 0
	}
	defer f.Close()
	sum := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	size, err := io.Copy(sum, f)
	if err != nil {
		return 0
	}
	return uint64(size)<<32 | uint64(sum.Sum32())
})
