// Package admin serves the Admin service, through which understudyctl operates a replica.
// admin.proto documents the calls, and package peerauth authorizes them.
//
// A handler checks that the request names this replica's group, calls package node, the member or a
// duty, and converts the error to a status. The handlers are grouped by subject:
//
//	inspect.go    reading the status and the rows, and comparing replicas
//	roles.go      handovers, promotions and membership
//	recovery.go   recovering from the loss of replicas or of the store
//	snapshot.go   saving and restoring snapshot files
//	shard.go      moving slots; see package move
//	letters.go    dead letters and pending tasks; see package deadletter
package admin

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/node"
)

// server implements pb.AdminServer.
type server struct {
	pb.UnimplementedAdminServer
	node   *node.Node
	status func() any    // returns the replica.Status
	saving chan struct{} // capacity 1; full while SaveSnapshot runs
}

// Register adds the Admin service of n to s. replicaStatus must return the replica.Status.
func Register(s grpc.ServiceRegistrar, n *node.Node, replicaStatus func() any) {
	pb.RegisterAdminServer(s, &server{node: n, status: replicaStatus, saving: make(chan struct{}, 1)})
}

// checkGroup rejects requests for another group, whose replica may have had this address before.
func (s *server) checkGroup(group string) error {
	if own := s.node.Group(); group != own {
		return status.Errorf(codes.NotFound, "understudy: this is a replica of group %q, not of %q", own, group)
	}
	return nil
}

// member returns the current member, or an error unless the replica runs in the named group.
func (s *server) member(group string) (*member.State, error) {
	if err := s.checkGroup(group); err != nil {
		return nil, err
	}
	m := s.node.Member()
	if m == nil {
		return nil, node.ErrNotRunning
	}
	return m, nil
}

var errNotServing = status.Error(codes.Unavailable, "understudy: this replica is not the serving primary")

// atPrimary calls f if this replica is the serving primary of the named group. The context of f
// ends with the epoch, so that f orders no entry in a later one.
func (s *server) atPrimary(
	ctx context.Context, group string, f func(context.Context, *member.Primary) error,
) error {
	m, err := s.member(group)
	if err != nil {
		return err
	}
	primary := m.ServingPrimary()
	if primary == nil {
		return errNotServing
	}
	epoch, cancel := context.WithCancel(primary.Ctx)
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	switch err := f(epoch, primary); {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	case epoch.Err() != nil || errors.As(err, new(*member.RejectedError)):
		return errNotServing
	default:
		return err
	}
}

// toStatus converts err to a gRPC status for the operator.
func toStatus(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return status.Error(status.FromContextError(ctx.Err()).Code(), err.Error())
	}
	return status.Error(codes.FailedPrecondition, err.Error())
}
