package transport

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/groupview"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// WithSeeds discovers the group through its replicas, so that the client needs no access to etcd.
// Each address is the host:port on which a replica serves clients, or a name or load balancer that
// leads to one. The target then needs no endpoints: replicated:///group. It cannot be combined with
// [WithEtcd] or [WithStore].
//
// One reachable seed is enough, even while etcd is down. The client learns the other replicas from
// it, connects to them directly, and uses them as further seeds. Discovery uses the connection's
// credentials and is subject to replica.WithSessionAuth. For a sharded service, a seed may belong
// to any shard. Repeated options add up.
func WithSeeds(addrs ...string) Option {
	addrs = slices.Clone(addrs)
	return func(c *config) {
		c.check("WithSeeds", len(addrs) > 0, "at least one address is required")
		for _, addr := range addrs {
			_, port, err := net.SplitHostPort(addr)
			c.check("WithSeeds", err == nil && port != "", fmt.Sprintf("%q is not host:port", addr))
		}
		c.seeds = append(c.seeds, addrs...)
	}
}

// seedTimeout is how long a seed may be silent before the client tries the next one. It must exceed
// groupview.HeartbeatInterval.
const seedTimeout = 3 * time.Second

var (
	errSeedSilent = errors.New("no response")
	errSeedCached = errors.New("the replica cannot reach the election store")
)

// seedStore reads the group's record from one replica at a time, over an additional connection of
// the ClientConn. It supports one Watch at a time, and Read while that is running.
type seedStore struct {
	election.Election // nil: clients only read and watch
	c                 *groupConn

	mu      sync.Mutex // guards the fields below
	current *seed      // nil before Watch
	problem error      // why the previous seed was abandoned
}

// seed is one connection to a replica that supplies the record.
type seed struct {
	route.Address // the name is unique, and is not a valid replica name
	abandon       context.CancelCauseFunc
}

// Watch implements election.Election. It tries the seeds and the known replicas in rotation.
func (s *seedStore) Watch(ctx context.Context) <-chan election.State {
	out := make(chan election.State)
	go func() {
		defer close(out)
		var newest election.State
		backoff := client.Backoff{Base: 10 * time.Millisecond, Max: time.Second}
		for n := 0; ctx.Err() == nil; n++ {
			addrs := s.candidates(newest)
			to := route.Address{Group: s.c.id, Name: "seed/" + strconv.Itoa(n), Addr: addrs[n%len(addrs)]}
			err := s.follow(ctx, to, func(view election.State, cached bool) {
				if !cached {
					backoff.Reset()
				} else if view.Revision <= newest.Revision {
					return
				}
				newest = view
				select {
				case out <- cloneState(view):
				case <-ctx.Done():
				}
			})
			s.setProblem(fmt.Errorf("seed %s: %w", to.Addr, err))
			select {
			case <-time.After(backoff.Next()):
			case <-ctx.Done():
			}
		}
	}()
	return out
}

func (s *seedStore) candidates(view election.State) []string {
	addrs := slices.Clone(s.c.cfg.seeds)
	for _, r := range view.Addressable() {
		if !slices.Contains(addrs, r.Addr) {
			addrs = append(addrs, r.Addr)
		}
	}
	if s.c.isSharded() { // any replica of the service supplies the record of any of its groups
		for _, addr := range s.c.addresses.replicaAddrs() {
			if !slices.Contains(addrs, addr) {
				addrs = append(addrs, addr)
			}
		}
	}
	return addrs
}

// follow connects to a seed and delivers its records. It returns the reason to try another seed.
func (s *seedStore) follow(ctx context.Context, to route.Address, deliver func(election.State, bool)) (err error) {
	ctx, abandon := context.WithCancelCause(ctx)
	defer func() { abandon(err); err = context.Cause(ctx) }()
	silence := time.AfterFunc(seedTimeout, func() { abandon(errSeedSilent) })
	defer silence.Stop()
	s.setCurrent(&seed{to, abandon})
	if err := s.c.addresses.setSeed(to); err != nil {
		return err
	}
	stream, err := s.open(ctx, to.Name)
	if err != nil {
		return err
	}
	for {
		msg, err := stream.Recv()
		if err != nil {
			return err
		}
		silence.Reset(seedTimeout)
		if len(msg.GetRecord()) == 0 {
			continue
		}
		view, err := groupview.Unmarshal(msg.GetRecord(), msg.GetRevision())
		if err != nil {
			return err
		}
		deliver(view, msg.GetCached())
		if msg.GetCached() {
			return errSeedCached
		}
	}
}

// open starts a View stream on the named connection.
func (s *seedStore) open(ctx context.Context, name string) (pb.Connection_ViewClient, error) {
	select {
	case <-s.c.lifecycle.bound:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	return s.c.openView(ctx, &route.Choice{Group: s.c.id, Replica: name, Wait: true}, &pb.ViewRequest{Group: s.c.name})
}

// openView starts a View stream and sends req. The ClientConn must be bound.
func (c *serviceConn) openView(
	ctx context.Context, to *route.Choice, req *pb.ViewRequest,
) (pb.Connection_ViewClient, error) {
	stream, err := pb.NewConnectionClient(c.lifecycle.clientConn()).View(to.WithParent(ctx), noStreamRetries,
		grpc.MaxCallRecvMsgSize(groupview.MaxSize), grpc.MaxCallSendMsgSize(groupview.MaxSize),
		grpc.CallContentSubtype(wire.CodecName), grpc.ForceCodecV2(wire.Codec{}))
	if err == nil {
		_ = stream.Send(req) // Recv returns the status
	}
	return stream, err
}

// Read implements election.Election. It never returns a cached record, which the caller would
// mistake for a rollback of the store. After a failure, Watch moves to the next seed.
func (s *seedStore) Read(ctx context.Context) (_ election.State, err error) {
	from := s.currentSeed()
	if from == nil {
		return election.State{}, errSeedSilent
	}
	ctx, cancel := context.WithCancel(ctx)
	defer func() {
		cancel()
		if err != nil {
			from.abandon(err)
		}
	}()
	stream, err := s.open(ctx, from.Name)
	if err != nil {
		return election.State{}, err
	}
	switch msg, err := stream.Recv(); {
	case err != nil:
		return election.State{}, err
	case msg.GetCached():
		return election.State{}, errSeedCached
	default:
		return groupview.Unmarshal(msg.GetRecord(), msg.GetRevision())
	}
}

// recordDial abandons the current seed if the connection to it has failed.
func (s *seedStore) recordDial(name string, err error) {
	if from := s.currentSeed(); err != nil && from != nil && from.Name == name {
		from.abandon(err)
	}
}

// Problem implements diagnoser.
func (s *seedStore) Problem(context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.problem
}

func (s *seedStore) setProblem(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.problem = err
}

func (s *seedStore) currentSeed() *seed {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.current
}

func (s *seedStore) setCurrent(current *seed) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.current = current
}
