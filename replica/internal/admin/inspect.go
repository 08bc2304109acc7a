package admin

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/protostruct"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// Status implements pb.AdminServer.
func (s *server) Status(ctx context.Context, req *pb.StatusRequest) (*pb.StatusResponse, error) {
	// The caller may expect a replica of another group, which had this address before.
	if err := s.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	s.node.RefreshWriteProbe(ctx) // so that the status shows whether etcd accepts writes now

	// Record is the group's membership record, as this replica last saw it. s.status returns a
	// replica.Status, a plain struct that Encode copies into the message.
	resp := &pb.StatusResponse{Replica: new(pb.ReplicaStatus), Record: encodeRecord(s.node.Record())}
	protostruct.Encode(resp.Replica, s.status())
	return resp, nil
}

func encodeRecord(view election.State) *pb.GroupRecord {
	record := &pb.GroupRecord{Id: view.Group.ID, Level: view.Group.Level, Protocol: view.Group.Protocol,
		ClientProtocol: view.Group.ClientProtocol, Revision: view.Revision, Epoch: view.Epoch,
		Primary: view.Primary.Name}
	for _, r := range view.Addressable() {
		record.Replicas = append(record.Replicas, &pb.GroupRecord_Replica{Name: r.Name, Incarnation: r.Incarnation,
			Addr: r.Addr, PeerAddr: r.PeerAddr, Versions: r.Versions, Protocol: r.Protocol,
			InSync: view.IsInSync(r.Member)})
	}
	return record
}

var errNoRows = status.Error(codes.FailedPrecondition,
	"understudy: this replica has not loaded the group's rows; it is joining, or is a cold backup")

// Inspect implements pb.AdminServer.
func (s *server) Inspect(ctx context.Context, req *pb.InspectRequest) (resp *pb.InspectResponse, err error) {
	if !req.GetLocal() {
		err = s.atPrimary(ctx, req.GetGroup(), func(ctx context.Context, pr *member.Primary) error {
			machine := pr.Member().Executor
			resp, err = machine.Inspect(req)
			if err != nil {
				return err
			}

			// No failover may undo the rows, and no successor may have changed them.
			if err := pr.AwaitStable(ctx, machine.Visible()); err != nil {
				return err
			}
			return pr.VerifyPrimary(ctx)
		})
		return resp, err
	}
	m, err := s.member(req.GetGroup())
	if err != nil {
		return nil, err
	}
	if m.Executor.Executed() == 0 || m.Status().ColdCheckpoint != 0 {
		return nil, errNoRows
	}
	return m.Executor.Inspect(req)
}

// Compare implements pb.AdminServer.
func (s *server) Compare(ctx context.Context, req *pb.CompareRequest) (*pb.CompareResponse, error) {
	if err := s.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	resp, err := s.node.Compare(ctx, req.GetCalls())
	if err != nil {
		return nil, toStatus(ctx, err)
	}
	return resp, nil
}
