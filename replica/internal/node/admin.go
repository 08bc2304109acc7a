package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/protostruct"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/lifecycle"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// adminServer serves the Admin service on the peer listener.
type adminServer struct {
	pb.UnimplementedAdminServer
	n      *Node
	saving chan struct{} // capacity 1; full while SaveSnapshot runs
}

// checkGroup rejects requests for another group, whose replica may have had this address before.
func (a *adminServer) checkGroup(group string) error {
	if group != a.n.group {
		return status.Errorf(codes.NotFound, "understudy: this is a replica of group %q, not of %q", a.n.group, group)
	}
	return nil
}

// Status implements pb.AdminServer.
func (a *adminServer) Status(_ context.Context, req *pb.StatusRequest) (*pb.StatusResponse, error) {
	if err := a.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	view, _ := a.n.store.Latest()
	resp := &pb.StatusResponse{Replica: new(pb.ReplicaStatus), Record: encodeRecord(view)}
	protostruct.Encode(resp.Replica, a.n.config.Status())
	return resp, nil
}

func encodeRecord(view election.State) *pb.GroupRecord {
	record := &pb.GroupRecord{Id: view.Group.ID, Level: view.Group.Level, Protocol: view.Group.Protocol,
		Revision: view.Revision, Epoch: view.Epoch, Primary: view.Primary.Name}
	for _, r := range view.Addressable() {
		record.Replicas = append(record.Replicas, &pb.GroupRecord_Replica{Name: r.Name, Incarnation: r.Incarnation,
			Addr: r.Addr, PeerAddr: r.PeerAddr, Versions: r.Versions, Protocol: r.Protocol,
			InSync: view.IsInSync(r.Member)})
	}
	return record
}

// member returns the current member, or an error unless the replica runs in the named group.
func (a *adminServer) member(group string) (*member.Member, error) {
	in := a.n.current()
	if in == nil {
		return nil, errNotRunning
	}
	return in.m, a.checkGroup(group)
}

// SetNeverPrimary implements pb.AdminServer.
func (a *adminServer) SetNeverPrimary(
	_ context.Context, req *pb.SetNeverPrimaryRequest,
) (*pb.SetNeverPrimaryResponse, error) {
	m, err := a.member(req.GetGroup())
	if err != nil {
		return nil, err
	}
	m.SetNeverPrimary(req.GetNeverPrimary())
	return new(pb.SetNeverPrimaryResponse), nil
}

// Forget implements pb.AdminServer.
func (a *adminServer) Forget(ctx context.Context, req *pb.ForgetRequest) (*pb.ForgetResponse, error) {
	m, err := a.member(req.GetGroup())
	if err != nil {
		return nil, err
	}
	if err := m.Forget(req.GetReplica()); err != nil {
		return nil, adminError(ctx, err)
	}
	return new(pb.ForgetResponse), nil
}

// Handover implements pb.AdminServer.
func (a *adminServer) Handover(ctx context.Context, req *pb.HandoverRequest) (*pb.HandoverResponse, error) {
	if err := a.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	raise := election.Group{Protocol: req.GetProtocol(), FailureTimeout: time.Duration(req.GetFailureTimeoutNs())}
	if in := a.n.current(); in != nil && raise.Protocol != 0 && raise.Protocol != in.m.Status().Protocol+1 {
		return nil, status.Errorf(codes.FailedPrecondition,
			"understudy: cannot upgrade to protocol %d from protocol %d", raise.Protocol, in.m.Status().Protocol)
	}
	if req.GetLevel() != pb.Level_LEVEL_UNSPECIFIED {
		level := understudy.Level(req.GetLevel() - 1)
		if level < understudy.Reflected || level > understudy.Stable {
			return nil, status.Errorf(codes.InvalidArgument, "understudy: unknown level %v", level)
		}
		raise.Level = level.String()
	}
	if err := a.n.Handover(ctx, req.GetTo(), raise); err != nil {
		return nil, adminError(ctx, err)
	}
	now := a.n.Status()
	return &pb.HandoverResponse{Primary: now.Primary, Epoch: uint64(now.Epoch)}, nil
}

// ForceRecover implements pb.AdminServer.
func (a *adminServer) ForceRecover(ctx context.Context, req *pb.ForceRecoverRequest) (*pb.ForceRecoverResponse, error) {
	if err := a.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	in := a.n.current()
	if in == nil {
		return nil, errNotRunning
	}
	missing, err := in.forceRecover(ctx, req)
	if err == nil && len(missing) == 0 {
		err = a.n.Ready(ctx)
	}
	if err != nil {
		return nil, adminError(ctx, err)
	}
	return &pb.ForceRecoverResponse{Epoch: uint64(a.n.Status().Epoch), Missing: missing}, nil
}

// ReplaceGroup implements pb.AdminServer.
func (a *adminServer) ReplaceGroup(
	ctx context.Context, req *pb.ReplaceGroupRequest,
) (*pb.ReplaceGroupResponse, error) {
	if err := a.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	if a.n.current() == nil {
		return nil, errNotRunning
	}
	err := a.n.restartWith(ctx, req.GetReplaces(), &startPlan{Plan: lifecycle.Plan{Replaces: req.GetReplaces()}})
	if err != nil && !errors.Is(err, errNotRecovered) { // otherwise another replica was faster
		return nil, adminError(ctx, err)
	}
	if err := a.n.Ready(ctx); err != nil {
		return nil, adminError(ctx, err)
	}
	view, err := a.n.store.Read(ctx)
	if err != nil {
		return nil, adminError(ctx, err)
	}
	if view.Primary.Name != a.n.config.Name {
		return nil, adminError(ctx, fmt.Errorf("replica: the group was already replaced by %v", view.Primary))
	}
	return &pb.ReplaceGroupResponse{Id: view.Group.ID}, nil
}

// adminError converts err to a gRPC status for the operator.
func adminError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return status.Error(status.FromContextError(ctx.Err()).Code(), err.Error())
	}
	return status.Error(codes.FailedPrecondition, err.Error())
}

// Promote implements pb.AdminServer.
func (a *adminServer) Promote(ctx context.Context, req *pb.PromoteRequest) (*pb.PromoteResponse, error) {
	if err := a.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	if err := a.n.Promote(ctx, req.GetForce()); err != nil {
		return nil, adminError(ctx, err)
	}
	return &pb.PromoteResponse{Epoch: uint64(a.n.Status().Epoch)}, nil
}
