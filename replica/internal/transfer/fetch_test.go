package transfer

import (
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// unfinishedRecord is a donor that sends some chunks of a record, but never the last.
type unfinishedRecord struct {
	pb.PeerClient
	grpc.ClientStream
	sizes []int
}

func (d *unfinishedRecord) FetchLog(
	context.Context, *pb.FetchLogRequest, ...grpc.CallOption,
) (grpc.ServerStreamingClient[pb.FetchLogResponse], error) {
	return d, nil
}

func (d *unfinishedRecord) Recv() (*pb.FetchLogResponse, error) {
	if len(d.sizes) == 0 {
		return nil, io.EOF
	}
	chunk := make([]byte, d.sizes[0])
	d.sizes = d.sizes[1:]
	return &pb.FetchLogResponse{Record: chunk, Continued: true}, nil
}

func TestFetchLogLimitsTheSizeOfARecord(t *testing.T) {
	ctx, timer, stop := WithStallTimer(t.Context(), time.Hour, ErrStalled)
	defer stop()

	err := FetchLog(ctx, timer, &unfinishedRecord{sizes: []int{1, 2 * wire.MaxMessage}}, nil, nil)
	if err == nil || !strings.Contains(err.Error(), "exceeds") {
		t.Errorf("FetchLog returned %v, want an error that names the limit", err)
	}
}
