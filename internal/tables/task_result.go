package tables

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// EncodeTaskResult encodes the result of a task's function run, unless no replica could decode it.
func EncodeTaskResult(result proto.Message) ([]byte, error) {
	encoded, err := proto.Marshal(result)
	if err == nil && wire.IsTooDeep(result, encoded) {
		return nil, status.Errorf(codes.InvalidArgument,
			"understudy: the result of the task nests more than %d messages", format.MaxRowDepth)
	}
	return encoded, err
}
