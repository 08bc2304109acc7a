package node

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

var errNoRows = status.Error(codes.FailedPrecondition,
	"understudy: this replica has not loaded the group's rows; it is joining, or is a cold backup")

// Inspect implements pb.AdminServer.
func (a *adminServer) Inspect(ctx context.Context, req *pb.InspectRequest) (resp *pb.InspectResponse, err error) {
	if !req.GetLocal() {
		err = a.atPrimary(ctx, req.GetGroup(), func(ctx context.Context, pr *member.Primary) error {
			machine := pr.Member().Executor
			resp, err = machine.Inspect(req)
			if err != nil {
				return err
			}
			return pr.AwaitStable(ctx, machine.Visible()) // so that no failover can undo the rows
		})
		return resp, err
	}
	m, err := a.member(req.GetGroup())
	if err != nil {
		return nil, err
	}
	if m.Executor.Executed() == 0 || m.Status().ColdCheckpoint != 0 {
		return nil, errNoRows
	}
	return m.Executor.Inspect(req)
}
