package transport

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// This file makes every gRPC status that a caller can have from this package. Unavailable and
// ResourceExhausted mean that the call wasn't executed, and never will be.

// errGaveUp is the cause with which the context of a call ends by WithGiveUp.
var errDefaultTimeout = errors.New("understudy: gave up")

// abortedError is the cause with which the context of a streaming call ends that this side can't go
// on with.
type abortedError struct{ error }

// errGoesOn is how an attempt on the session's stream has ended to stats handlers, when another
// follows.
var errRetriedAsRPC = status.Error(codes.Unavailable, "understudy: an RPC goes on with the call")

// errUnheard ends a group's call in a session that is over: it opens another one.
var errSessionExpired = status.Error(codes.Unavailable,
	"understudy: the called group has forgotten the session of this one")

func statusClosing() error {
	return status.Error(codes.Canceled, "grpc: the client connection is closing")
}

// statusMisused is for what a program must change.
func statusMisused(err error) error {
	return status.Error(codes.FailedPrecondition, err.Error())
}

func statusRejected(reason error) error {
	if e := new(client.Error); errors.As(reason, &e) {
		reason = status.Error(codeOf[e.Kind], e.Error())
	}
	return status.Errorf(status.Code(reason), "understudy: every replica refuses this client; nothing was sent (%v)",
		status.Convert(reason).Message())
}

func statusNoTurn(method string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: %s is called without the context of a handler's turn: every replica would make the call, see "+
			"transport.FromTurns", method)
}

func statusExited(method string) error {
	return status.Errorf(codes.Internal, "understudy: an interceptor has exited its goroutine in %s", method)
}

func statusStreamInTurn(method string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: %s is a streaming method: handlers of a replicated service can't call such", method)
}

func statusCallCycle(method string) error {
	return status.Errorf(codes.FailedPrecondition, "understudy: %s is of a group that waits for this call itself",
		method)
}

func statusCodec(method string) error {
	return status.Errorf(codes.Unimplemented,
		"understudy: %s is called with a codec of its own; replicated calls use protobuf", method)
}

func statusMarshal(err error) error {
	return status.Errorf(codes.Internal, "understudy: marshalling the request: %v", err)
}

func statusUnmarshal(err error) error {
	return status.Errorf(codes.Internal, "understudy: unmarshalling a message: %v", err)
}

func statusMethod(method string) error {
	return status.Errorf(codes.Unimplemented,
		"understudy: %.100q is no method's name: it isn't UTF-8, or has more than %d bytes", method, wire.MaxMethod)
}

func statusTooLarge(size, limit int) error {
	return status.Errorf(codes.ResourceExhausted, "understudy: the request has %d bytes; at most %d are sent", size,
		limit)
}

func statusReplyTooLarge(size, limit int) error {
	return status.Errorf(codes.ResourceExhausted,
		"understudy: the call was executed, and its reply has %d bytes; at most %d are received", size, limit)
}

// statusEnded is the end of a call by its own context, or by WithGiveUp. why says what it waited
// for.
func statusCanceled(ctx context.Context, sent bool, reason string) error {
	if aborted := new(abortedError); errors.As(context.Cause(ctx), &aborted) {
		return aborted.error
	}
	outcome := "nothing was sent"
	if sent {
		outcome = "the outcome is unknown"
	}
	if errors.Is(context.Cause(ctx), errDefaultTimeout) {
		return status.Errorf(codes.Unknown, "understudy: gave up on a call without a deadline; %s (%s)", outcome, reason)
	}
	err := ctx.Err()
	return status.Errorf(status.FromContextError(err).Code(), "understudy: %v; %s (%s)", err, outcome, reason)
}

// statusForeign is for an error that doesn't come from a replica's middleware. ResourceExhausted
// would say that the call wasn't executed, which nobody knows.
func statusExternal(err error) error {
	if s := status.Convert(err); s.Code() == codes.ResourceExhausted {
		return status.Errorf(codes.Internal, "understudy: the outcome is unknown: %v: %s", s.Code(), s.Message())
	}
	return err
}

// codeOf says how a call ends that the source has ended.
var codeOf = map[client.Kind]codes.Code{
	client.Down:              codes.Unavailable,
	client.TooLarge:          codes.ResourceExhausted,
	client.TooManyStreams:    codes.ResourceExhausted,
	client.DataLoss:          codes.DataLoss,
	client.Replaced:          codes.FailedPrecondition,
	client.ProtocolMismatch:  codes.FailedPrecondition,
	client.Unknown:           codes.Unknown,
	client.ProtocolViolation: codes.Internal,
}

// statusOf turns what the source says into a status.
func statusOf(ctx context.Context, e *client.Error) error {
	switch e.Kind {
	case client.SessionExpired:
		return errSessionExpired
	case client.Canceled:
		return statusCanceled(ctx, e.Sent, e.Error())
	case client.Rejected:
		return statusRejected(e.Cause)
	case client.External:
		return statusExternal(e.Cause)
	}
	return status.Error(codeOf[e.Kind], e.Error())
}
