package admin

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Handover implements pb.AdminServer.
func (s *server) Handover(ctx context.Context, req *pb.HandoverRequest) (*pb.HandoverResponse, error) {
	if err := s.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	raise := election.Group{Protocol: req.GetProtocol(), FailureTimeout: time.Duration(req.GetFailureTimeoutNs())}
	if m := s.node.Member(); m != nil && raise.Protocol != 0 && raise.Protocol != m.Status().Protocol+1 {
		return nil, status.Errorf(codes.FailedPrecondition,
			"understudy: cannot upgrade to protocol %d from protocol %d", raise.Protocol, m.Status().Protocol)
	}
	if req.GetLevel() != pb.Level_LEVEL_UNSPECIFIED {
		level := understudy.Level(req.GetLevel())
		if level < understudy.Reflected || level > understudy.Stable {
			return nil, status.Errorf(codes.InvalidArgument, "understudy: unknown level %v", level)
		}
		raise.Level = level.String()
	}
	if req.QuorumCommit != nil {
		raise.Durability = record.Synced
		if req.GetQuorumCommit() {
			raise.Durability = record.QuorumSynced
		}
	}

	var err error
	onlyUpgrades := raise.Protocol != 0 && raise == election.Group{Protocol: raise.Protocol} && req.GetTo() == ""
	if onlyUpgrades {
		err = s.node.Upgrade(ctx, raise.Protocol)
	} else {
		err = s.node.Handover(ctx, req.GetTo(), raise)
	}
	if err != nil {
		return nil, toStatus(ctx, err)
	}
	now := s.node.Status()
	return &pb.HandoverResponse{Primary: now.Primary, Epoch: uint64(now.Epoch)}, nil
}

// Promote implements pb.AdminServer.
func (s *server) Promote(ctx context.Context, req *pb.PromoteRequest) (*pb.PromoteResponse, error) {
	if err := s.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	if err := s.node.Promote(ctx, req.GetForce()); err != nil {
		return nil, toStatus(ctx, err)
	}
	return &pb.PromoteResponse{Epoch: uint64(s.node.Status().Epoch)}, nil
}

// SetNeverPrimary implements pb.AdminServer.
func (s *server) SetNeverPrimary(
	_ context.Context, req *pb.SetNeverPrimaryRequest,
) (*pb.SetNeverPrimaryResponse, error) {
	m, err := s.member(req.GetGroup())
	if err != nil {
		return nil, err
	}
	m.SetNeverPrimary(req.GetNeverPrimary())
	return new(pb.SetNeverPrimaryResponse), nil
}

// Forget implements pb.AdminServer.
func (s *server) Forget(ctx context.Context, req *pb.ForgetRequest) (*pb.ForgetResponse, error) {
	m, err := s.member(req.GetGroup())
	if err != nil {
		return nil, err
	}
	if err := m.Forget(req.GetReplica()); err != nil {
		return nil, toStatus(ctx, err)
	}
	return new(pb.ForgetResponse), nil
}
