package server

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// gRPC statuses are made here. Unavailable and ResourceExhausted mean: not executed, and never will
// be under this seqNum.

func errPlainClient(method string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: %s is replicated, and this call comes from a client without the middleware: dial "+
			"replicated://… with interceptor.DialOptions()", method)
}

func errRequestReplaced(method string) error {
	return status.Errorf(codes.Internal,
		"understudy: an interceptor of the server has replaced the request of %s: every replica executes the bytes "+
			"that the caller has sent; what changes requests is given to Registrar", method)
}

func errRequestTooLarge(size int) error {
	return status.Errorf(codes.ResourceExhausted, "understudy: the request has %d bytes; at most %d are taken", size,
		wire.MaxMessage)
}

func errHeader(err error) error {
	return status.Errorf(codes.InvalidArgument, "understudy: %v", err)
}

// EndStream is the status with which a stream ends. A refusal is in its trailer, too.
func EndStream(stream grpc.ServerStream, err error) error {
	if r := new(member.RejectedError); errors.As(err, &r) {
		stream.SetTrailer(RejectTrailer(r.Reason))
	}
	return StatusOf(err)
}

// RefusalTrailer returns a trailer that carries the reason for a rejection.
func RejectTrailer(r pb.RejectReason) metadata.MD {
	return metadata.Pairs(wire.HeaderKey, (&wire.Header{RejectReason: r}).MetadataValue())
}

// StatusOf converts err to a gRPC status error. The default code is Unavailable.
func StatusOf(err error) error {
	if err == nil {
		return nil
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return status.FromContextError(err).Err()
	}
	return status.Error(codes.Unavailable, err.Error())
}

func errMuxReplyTooLarge(size, limit int) error {
	return status.Errorf(codes.Internal, "understudy: the call was executed, and an interceptor has made its reply %d "+
		"bytes large; calls that share a stream may have %d then", size, limit)
}

// errAuthenticate is what a source is told. What was panicked with isn't its business.
func errAuthenticate(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	case executor.IsAbnormalExit(err):
		return status.Error(codes.Internal, "understudy: AuthenticateSession has panicked, or ended its goroutine")
	default:
		return err
	}
}

// missingInterceptor describes a server that lacks the "Unary" or the "Stream" interceptor.
func missingInterceptor(kind string) string {
	return fmt.Sprintf("the gRPC server lacks this replica's interceptor.%[1]sServerInterceptor; add it to "+
		"grpc.Chain%[1]sInterceptor, or pass interceptor.ServerOptions to grpc.NewServer", kind)
}

func errMissingInterceptor(kind string) error {
	return status.Error(codes.Internal, "understudy: "+missingInterceptor(kind))
}
