package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// Size is the number of replicas in a group, unless its Spec has another.
const Size = 3

// A Replica is the process of a replica.
type Replica = process.Child[Command, Report]

// A Spec describes the replicas of a group.
type Spec struct {
	Etcd    string
	Name    string // of the group; empty for a random one
	Size    int    // 0 means the constant Size
	Command string // the first argument of this program, with which it runs a replica
	Args    []string
	Env     []string // further variables, as name=value

	HasJournals bool
	TLSDir      string // the replicas' certificates, relative to Group.Dir; empty without TLS

	Poll    string        // the command with which Await polls; empty for DoStatus
	Timeout time.Duration // of Await
}

// A Group runs the processes of some replicas and their clients. It is not safe for concurrent use.
type Group struct {
	Spec
	Dir      string     // temporary
	Replicas []*Replica // an element is nil before Start, and after Kill
	Addrs    []string   // of the client ports, which a replica keeps across restarts
	Primary  int        // an index of Replicas, as of the last View or Await

	peers   []string
	started []*process.Process // every process so far, including those that have exited
}

// NewGroup returns a group without processes. The caller must call Stop even after an error.
func NewGroup(spec Spec) (g *Group, err error) {
	g = &Group{Spec: spec, Replicas: make([]*Replica, cmp.Or(spec.Size, Size))}
	for range g.Replicas {
		listen, listenErr := process.FreeAddr()
		peers, peersErr := process.FreeAddr()
		if err := errors.Join(listenErr, peersErr); err != nil {
			return g, err
		}
		g.Addrs = append(g.Addrs, listen)
		g.peers = append(g.peers, peers)
	}

	g.Dir, err = os.MkdirTemp("", "bench-")
	g.Name = cmp.Or(g.Name, filepath.Base(g.Dir))
	return g, err
}

// NameOf returns the name of replica i, which is also that of its journal's directory in Group.Dir.
func NameOf(i int) string { return string(rune('a' + i)) }

// Start starts or restarts replica i, with further arguments.
func (g *Group) Start(i int, args ...string) (err error) {
	line := []string{g.Command, "-etcd", g.Etcd, "-group", g.Name, "-name", NameOf(i),
		"-listen", g.Addrs[i], "-peers", g.peers[i]}
	if g.HasJournals {
		line = append(line, "-journal", filepath.Join(g.Dir, NameOf(i)))
	}
	if g.TLSDir != "" {
		line = append(line, "-tls", filepath.Join(g.Dir, g.TLSDir))
	}

	spec := process.Spec{Name: NameOf(i), Args: slices.Concat(line, g.Args, args)}
	if len(g.Env) > 0 {
		self, err := os.Executable()
		if err != nil {
			return err
		}
		spec.Program = "env"
		spec.Args = slices.Concat(g.Env, []string{self}, spec.Args)
	}
	g.Replicas[i], err = StartChild[Command, Report](g, spec)
	return err
}

// StartAll calls Start for each replica that is not running.
func (g *Group) StartAll(args ...string) error {
	for i, p := range g.Replicas {
		if p != nil && !p.Exited() {
			continue
		}
		if err := g.Start(i, args...); err != nil {
			return err
		}
	}
	return nil
}

// StartChild starts a process that g.Stop kills, such as a client.
func StartChild[C fmt.Stringer, R any](g *Group, spec process.Spec) (*process.Child[C, R], error) {
	p, err := process.StartChild[C](spec, func(R) {})
	if err == nil {
		g.started = append(g.started, p.Process)
	}
	return p, err
}

// Kill kills running replicas. It signals all of them before it waits, so that none can evict
// another.
func (g *Group) Kill(victims ...int) {
	for _, i := range victims {
		g.Replicas[i].Kill()
	}
	for _, i := range victims {
		<-g.Replicas[i].Done
		g.Replicas[i] = nil
	}
}

// Stop kills all processes, and removes their files.
func (g *Group) Stop() {
	var holders []int
	for _, p := range g.started {
		if holder := process.FindHolder(p.PID()); holder != 0 {
			holders = append(holders, holder)
		}
		p.Kill()
	}
	for _, p := range g.started {
		<-p.Done
	}
	g.started = nil

	// A memory holder that still frees its replica's memory would compete with the next trial.
	for _, holder := range holders {
		_ = process.AwaitExit(context.Background(), holder) // the next trial does not depend on it
	}
	_ = os.RemoveAll(g.Dir) // it is temporary
}

// Dial returns a library client without TLS of the service at host:port/service.
func Dial(target string, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	opts = append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()))
	return grpc.NewClient("replicated://"+target, append(interceptor.DialOptions(), opts...)...)
}
