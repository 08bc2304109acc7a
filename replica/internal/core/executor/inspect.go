package executor

import (
	"github.com/understudy-rpc/understudy/internal/inspect"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Inspect reads this replica's committed rows. It blocks no turn.
func (m *Machine) Inspect(req *pb.InspectRequest) (*pb.InspectResponse, error) {
	return inspect.Read(m.rows, m.Schema(), req)
}
