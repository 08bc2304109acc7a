package wire

import (
	"google.golang.org/grpc/metadata"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A SessionStream is the part of pb.Connection_AttachClient that a session's client needs.
type SessionStream interface {
	Send(*pb.AttachRequest) error
	Recv() (*pb.AttachResponse, error)
	CloseSend() error
	Header() (metadata.MD, error)
	Trailer() metadata.MD
}
