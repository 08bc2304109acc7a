package node

import (
	"context"
	"encoding/json"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// operatorServer serves Operator on the replicas' own listener.
type operatorServer struct {
	pb.UnimplementedOperatorServer
	n *Node
}

// of refuses what is meant for a replica of another group, which had this address before.
func (o *operatorServer) of(group string) error {
	if group != o.n.group {
		return status.Errorf(codes.NotFound, "understudy: this is a replica of group %q, not of %q", o.n.group, group)
	}
	return nil
}

// Status implements pb.OperatorServer.
func (o *operatorServer) Status(_ context.Context, req *pb.StatusRequest) (*pb.StatusResponse, error) {
	if err := o.of(req.GetGroup()); err != nil {
		return nil, err
	}
	s, err := json.Marshal(o.n.config.Status())
	return &pb.StatusResponse{Status: s}, err
}

// Handover implements pb.OperatorServer.
func (o *operatorServer) Handover(ctx context.Context, req *pb.HandoverRequest) (*pb.HandoverResponse, error) {
	if err := o.of(req.GetGroup()); err != nil {
		return nil, err
	}
	raise := election.Group{Protocol: req.GetProtocol()}
	if in := o.n.current(); in != nil && raise.Protocol != 0 && raise.Protocol != in.m.Status().Protocol+1 {
		return nil, status.Errorf(codes.FailedPrecondition,
			"understudy: the group's protocol can't be raised to %d: it is %d", raise.Protocol, in.m.Status().Protocol)
	}
	if req.GetLevel() != pb.Level_LEVEL_UNSPECIFIED {
		wants := understudy.Level(req.GetLevel() - 1)
		if in := o.n.current(); in != nil && (wants <= in.m.Status().Level || wants > understudy.Stable) {
			return nil, status.Errorf(codes.FailedPrecondition,
				"understudy: the group's level can't be raised to %v: it is %v", wants, in.m.Status().Level)
		}
		raise.Level = wants.String()
	}
	if err := o.n.Handover(ctx, req.GetTo(), raise); err != nil {
		return nil, refusal(ctx, err)
	}
	now := o.n.Status()
	return &pb.HandoverResponse{Primary: now.Primary, Epoch: uint64(now.Epoch)}, nil
}

// GiveUp implements pb.OperatorServer.
func (o *operatorServer) GiveUp(ctx context.Context, req *pb.GiveUpRequest) (*pb.GiveUpResponse, error) {
	if err := o.of(req.GetGroup()); err != nil {
		return nil, err
	}
	in := o.n.current()
	if in == nil {
		return nil, errNotRunning
	}
	if err := in.m.GiveUp(req.GetReplica()); err != nil {
		return nil, refusal(ctx, err)
	}
	in.log.Warn("goes on without what another replica may have on its disk, as an operator wants", "replica",
		req.GetReplica())
	if err := o.n.Ready(ctx); err != nil {
		return nil, refusal(ctx, err)
	}
	return &pb.GiveUpResponse{Epoch: uint64(o.n.Status().Epoch)}, nil
}

// ReplaceGroup implements pb.OperatorServer.
func (o *operatorServer) ReplaceGroup(
	ctx context.Context, req *pb.ReplaceGroupRequest,
) (*pb.ReplaceGroupResponse, error) {
	if err := o.of(req.GetGroup()); err != nil {
		return nil, err
	}
	in := o.n.current()
	if in == nil {
		return nil, errNotRunning
	}
	if err := in.mayFound(); err != nil { // else this replica would end of it
		return nil, refusal(ctx, err)
	}
	if err := in.m.BeginAnew(req.GetReplaces()); err != nil {
		return nil, refusal(ctx, err)
	}
	if err := o.n.Ready(ctx); err != nil {
		return nil, refusal(ctx, err)
	}
	view, err := o.n.store.Read(ctx)
	if err != nil {
		return nil, refusal(ctx, err)
	}
	if view.Primary.Name != o.n.config.Name {
		return nil, refusal(ctx, fmt.Errorf("replica: another one has begun the group anew: %v", view.Primary))
	}
	return &pb.ReplaceGroupResponse{Id: view.Group.ID}, nil
}

// refusal is why something wasn't done, in words for a person.
func refusal(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return status.Error(status.FromContextError(ctx.Err()).Code(), err.Error())
	}
	return status.Error(codes.FailedPrecondition, err.Error())
}

// Promote implements pb.OperatorServer.
func (o *operatorServer) Promote(ctx context.Context, req *pb.PromoteRequest) (*pb.PromoteResponse, error) {
	if err := o.of(req.GetGroup()); err != nil {
		return nil, err
	}
	if err := o.n.Promote(ctx, req.GetForce()); err != nil {
		return nil, refusal(ctx, err)
	}
	return &pb.PromoteResponse{Epoch: uint64(o.n.Status().Epoch)}, nil
}
