package frontend

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// In errors sent to clients, Unavailable and ResourceExhausted mean that the request was not
// executed and never will be under this seqNum.

var errInstalledTwice = status.Error(codes.Internal,
	"understudy: a server interceptor is installed twice; interceptor.ServerOptions already includes both")

var errResponseAdded = status.Error(codes.Internal, "understudy: a server interceptor added a response to a "+
	"stream, or delayed one; send it in the handler, or use replica.WithReplicatedStreamInterceptor")

var errResponseOmitted = status.Error(codes.ResourceExhausted,
	"understudy: a response exceeds the client's receive limit")

func errInterceptorChanged(method string) error {
	return status.Errorf(codes.Internal,
		"understudy: a server interceptor changed the request of %s, but replicas execute the original; "+
			"install it with replica.WithReplicatedUnaryInterceptor", method)
}

func errRequestTooLarge(size int) error {
	return status.Errorf(codes.ResourceExhausted, "understudy: the request has %d bytes; the limit is %d", size,
		wire.MaxMessage)
}

func errHeader(err error) error {
	return status.Errorf(codes.InvalidArgument, "understudy: %v", err)
}

// EndStream returns the final status of a stream, and adds any rejection reason to its trailer.
func EndStream(stream interface{ SetTrailer(metadata.MD) }, err error) error {
	if r := new(member.RejectedError); errors.As(err, &r) {
		stream.SetTrailer(RejectTrailer(r.Reason))
	}
	return StatusOf(err)
}

// pushBack converts a rejection for overload (an *admission.Error) to its status. It counts the
// rejection in the statistics of m, which is nil until the replica has started, and passes
// setTrailer the delay before a retry. It returns any other error unchanged.
func pushBack(m *member.State, err error, setTrailer func(metadata.MD)) error {
	e, ok := errors.AsType[*admission.Error](err)
	if !ok {
		return err
	}
	if m != nil {
		m.Stats.Rejections[e.Reason].Add(1)
	}
	setTrailer(pushbackTrailer(e))
	return e.GRPCStatus().Err()
}

// pushbackTrailer returns the trailer that tells a client how long to wait after e.
func pushbackTrailer(e *admission.Error) metadata.MD {
	return metadata.Pairs(wire.PushbackKey, fmt.Sprint(e.Pushback.Milliseconds()))
}

// RejectTrailer returns a trailer that carries the reason for a rejection.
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

// errRequestChanged refuses the logged reply to an attempt that the interceptors would take for
// another call. The group keeps only a hash of the request, so it cannot tell what differs.
var errRequestChanged = &member.RejectedError{Reason: pb.RejectReason_REJECT_REASON_REQUEST_CHANGED,
	Code: codes.FailedPrecondition, Text: "understudy: the request differs from the first attempt of its call, " +
		"which was executed; a client interceptor must send the same request in every attempt"}

// errRepeatDenied marks an interceptor's rejection of a call that an earlier attempt has executed.
func errRepeatDenied(err error) error {
	st := status.Convert(err)
	return &member.RejectedError{Reason: pb.RejectReason_REJECT_REASON_REPEAT_DENIED, Code: st.Code(),
		Text: st.Message()}
}

func errFailedAfterExecution(err error) error {
	return status.Errorf(codes.Unknown,
		"understudy: the call was executed, but a server interceptor failed it: %v", err)
}

// errCredentialsExpired is Unavailable, so that the client reconnects without failing its calls.
var errCredentialsExpired = status.Error(codes.Unavailable,
	"understudy: the stream's credentials are no longer valid; reconnect")

// The errors of stockCall.Verify. Only the interceptors receive errOnlyAuthenticated.
var (
	errOnlyAuthenticated = status.Error(codes.Canceled,
		"understudy: the interceptors ran only to authenticate a call in progress")
	errPrincipalChanged = status.Error(codes.PermissionDenied,
		"understudy: the caller's principal changed during the call")
	errNotAdmittedAgain = status.Error(codes.Unavailable,
		"understudy: a server interceptor answered a call in progress instead of admitting it; retry the call")
	errNotAdmittedInTime = status.Error(codes.DeadlineExceeded,
		"understudy: the server interceptors did not admit a call in progress in time; retry the call")
	errInterceptorExited = status.Error(codes.Internal,
		"understudy: a server interceptor panicked or called Goexit")
)

// errAuthenticate converts an authentication failure for the client, hiding any panic value.
func errAuthenticate(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	case executor.IsAbnormalExit(err):
		return status.Error(codes.Internal, "understudy: the WithSessionAuth function panicked or called Goexit")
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
