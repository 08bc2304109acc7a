package nested

import (
	"context"
	"fmt"
	"path"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Callees is the set of a replica's connections to other groups. The zero value is empty, and it is
// safe for concurrent use.
type Callees struct {
	Log *logs.Logger // the replica's, for the connections that have none; constant

	declared []string // the names of the groups of replica.WithCallees

	mu  sync.Mutex
	all []turn.Callee // oldest first
}

// CalleeOf returns the Callee of a connection that has Understudy's interceptors.
func CalleeOf(conn grpc.ClientConnInterface) (turn.Callee, error) {
	var found turn.Callee
	ctx, cancel := context.WithCancel(turn.WithCalleeQuery(context.Background(), &found))
	cancel() // any other connection must not send the call
	err := conn.Invoke(ctx, pb.Connection_Attach_FullMethodName, new(pb.AttachRequest), new(pb.AttachResponse))
	if found == nil {
		return nil, fmt.Errorf("not an open connection with interceptor.DialOptions: %w", err)
	}
	return found, nil
}

// Declare adds a connection that the replica has before any handler runs. It must not be called
// concurrently with other methods.
func (cs *Callees) Declare(c turn.Callee) {
	cs.declared = append(cs.declared, c.Name())
	cs.Add(c)
}

// Declared returns the names of the groups that were passed to Declare.
func (cs *Callees) Declared() []string { return slices.Clone(cs.declared) }

// Resolve returns the one of the declared names that the target of a stored call means, and whether
// there is one. It otherwise returns target. A name includes the prefix of the group's keys in the
// store, which may differ after a restore.
func Resolve(declared []string, target string) (name string, ok bool) {
	if slices.Contains(declared, target) {
		return target, true
	}
	for _, name := range declared {
		if path.Base(name) == path.Base(target) {
			return name, true
		}
	}
	return target, false
}

// checkDeclared fails unless c's group was declared. A replica that receives a one-way call with a
// checkpoint, a slot or a logged write would otherwise have no connection on which to deliver it.
func (cs *Callees) checkDeclared(c turn.Callee) error {
	if slices.Contains(cs.declared, c.Name()) {
		return nil
	}
	return status.Errorf(codes.FailedPrecondition,
		"understudy: a handler's one-way call needs replica.WithCallees with a connection to group %q", c.Name())
}

// Add adds a connection, unless it is already in the set.
func (cs *Callees) Add(c turn.Callee) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if !slices.Contains(cs.all, c) {
		c.SetDefaultLogger(cs.Log)
		cs.all = append(slices.DeleteFunc(cs.all, turn.Callee.IsClosed), c)
	}
}

// find returns the oldest open connection to a group or shard, or nil.
func (cs *Callees) find(name string) turn.Callee {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	for _, c := range cs.all {
		if c.IsClosed() {
			continue
		}
		if shard := c.Shard(name); shard != nil && shard.Name() == name {
			return shard
		}
	}
	return nil
}

// checkUnique fails if an older connection leads to another group with c's name. The log refers to
// groups by name, because their IDs change in a recovery and their store addresses vary by replica.
func (cs *Callees) checkUnique(c turn.Callee) error {
	first := cs.find(c.Name())
	if first == nil || first == c {
		return nil
	}

	a := first.Group()
	b := c.Group()
	areKnown := a != 0 && b != 0 // an unknown ID is no evidence of a second group
	if areKnown && a != b {
		return status.Errorf(codes.FailedPrecondition,
			"understudy: handlers call two different groups named %q (%x and %x); rename one", c.Name(), a, b)
	}
	return nil
}
