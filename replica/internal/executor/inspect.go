package executor

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/inspect"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Inspect reads this replica's committed rows. It blocks no turn.
func (m *Machine) Inspect(req *pb.InspectRequest) (*pb.InspectResponse, error) {
	return inspect.Read(m.rows, m.Schema(), req)
}

// Inspect implements Admin.Inspect at the primary.
func (a *ShardAdmin) Inspect(ctx context.Context, req *pb.InspectRequest) (*pb.InspectResponse, error) {
	resp, err := a.m.Inspect(req)
	if err != nil {
		return nil, err
	}
	return resp, a.log.AwaitStable(ctx, a.m.Visible())
}
