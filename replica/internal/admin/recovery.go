package admin

import (
	"context"
	"fmt"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// ForceRecover implements pb.AdminServer.
func (s *server) ForceRecover(ctx context.Context, req *pb.ForceRecoverRequest) (*pb.ForceRecoverResponse, error) {
	if _, err := s.member(req.GetGroup()); err != nil {
		return nil, err
	}
	missing, err := s.node.ForceRecover(ctx, req)
	if err != nil {
		return nil, toStatus(ctx, err)
	}
	return &pb.ForceRecoverResponse{Epoch: uint64(s.node.Status().Epoch), Missing: missing}, nil
}

// ReplaceGroup implements pb.AdminServer.
func (s *server) ReplaceGroup(ctx context.Context, req *pb.ReplaceGroupRequest) (*pb.ReplaceGroupResponse, error) {
	if _, err := s.member(req.GetGroup()); err != nil {
		return nil, err
	}
	id, err := s.node.ReplaceGroup(ctx, req.GetReplaces())
	if err != nil {
		return nil, toStatus(ctx, err)
	}
	return &pb.ReplaceGroupResponse{Id: id}, nil
}

// Reattach implements pb.AdminServer.
func (s *server) Reattach(ctx context.Context, req *pb.ReattachRequest) (*pb.ReattachResponse, error) {
	if err := s.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	if err := s.node.Reattach(ctx, req.GetWithout()); err != nil {
		return nil, toStatus(ctx, err)
	}
	return &pb.ReattachResponse{}, nil
}

// SetEtcdEndpoints implements pb.AdminServer.
func (s *server) SetEtcdEndpoints(
	ctx context.Context, req *pb.SetEtcdEndpointsRequest,
) (*pb.SetEtcdEndpointsResponse, error) {
	if err := s.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	if err := s.node.SetEtcdEndpoints(req.GetEndpoints()); err != nil {
		return nil, toStatus(ctx, fmt.Errorf("replica: cannot change the etcd endpoints: %w", err))
	}
	return &pb.SetEtcdEndpointsResponse{}, nil
}
