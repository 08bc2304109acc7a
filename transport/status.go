package transport

import (
	"context"
	"errors"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// errDefaultTimeout is the cancellation cause of a call that exceeded the default timeout.
var errDefaultTimeout = errors.New("understudy: default timeout expired")

// abortedError is the cancellation cause of a streaming call that failed locally.
type abortedError struct{ error }

// errRetriedAsRPC is reported to stats handlers when a multiplexed attempt falls back to an RPC.
var errRetriedAsRPC = status.Error(codes.Unavailable, "understudy: multiplexed call is retried as an RPC")

// errSessionExpired fails a nested call that was not executed, so that its group opens a new
// session.
var errSessionExpired = status.Error(codes.Unavailable,
	"understudy: nested call: session expired at the called group")

func statusClosing() error {
	return status.Error(codes.Canceled, "grpc: the client connection is closing")
}

// statusMisused reports a programming or configuration error.
func statusMisused(err error) error {
	return status.Error(codes.FailedPrecondition, err.Error())
}

// statusRejected returns the status for the calls of a client whose session every replica rejects
// for the given reason.
func statusRejected(reason error) error {
	// The client's own errors, such as a protocol mismatch, have a kind instead of a status code.
	if e := new(client.Error); errors.As(reason, &e) {
		reason = status.Error(codeOf[e.Kind], e.Error())
	}
	return statusRejectedBy("every replica", reason)
}

// statusRejectedBy is for a client whose own streams, such as its session, the servers reject.
func statusRejectedBy(servers string, reason error) error {
	s := status.Convert(reason)
	remedy := ""
	if isDenial(reason) { // the server's text says only that a token is missing, although the call has one
		remedy = "; if only the calls have a token, send it with the dial option grpc.WithPerRPCCredentials, " +
			"because the session needs it too"
	}
	return status.Errorf(s.Code(), "understudy: %s rejects this client; nothing was sent (%v)%s",
		servers, s.Message(), remedy)
}

// isDenial reports whether err is a failure of authentication or authorization.
func isDenial(err error) bool {
	code := status.Code(err)
	return code == codes.Unauthenticated || code == codes.PermissionDenied
}

func statusSessionUnsupported(err error) error {
	return status.Errorf(codes.FailedPrecondition, "understudy: a client interceptor refuses session streams: %s; "+
		"make it skip the service understudy.v1.Connection", status.Convert(err).Message())
}

func statusDenied(err error) error {
	return status.Errorf(codes.FailedPrecondition, "understudy: the store rejects this client's credentials; nothing "+
		"was sent; check the user, password and role (transport.WithEtcd), or RBAC (%v)", err)
}

// statusSeedRefused is for a client that has never received a record, and whose group a seed does
// not have. Unless all seeds have refused it, one that is unreachable may have the group.
func statusSeedRefused(addr string, refusal error, byAll bool) error {
	code := codes.Unavailable
	if byAll {
		code = codes.FailedPrecondition
	}
	return status.Errorf(code, "understudy: no seed supplies the group; nothing was sent (seed %s: %s)", addr,
		status.Convert(refusal).Message())
}

func statusNewerRecord(err error) error {
	return status.Errorf(codes.FailedPrecondition, "understudy: nothing was sent: %v", err)
}

// withWatchError adds cause, unless it is nil, to the status of a call that found no primary.
func withWatchError(err, cause error) error {
	if cause == nil {
		return err
	}
	s := status.Convert(err)
	return status.Errorf(s.Code(), "%s; the list of replicas may be outdated, because the store cannot be watched: %v",
		s.Message(), cause)
}

func statusNoTurn(method string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: call %s: every replica would make this call; pass the handler's context, as required by "+
			"server.Callee and transport.WithHandlerCallsOnly", method)
}

func statusTokenInOutbox(method string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: call %s: the outbox would store the authorization metadata of this one-way call; "+
			"send the token with the dial option grpc.WithPerRPCCredentials instead", method)
}

// statusForwardedMetadata returns the status for a one-way call to which a handler has attached a
// copy of all its incoming metadata.
func statusForwardedMetadata(method string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: call %s: the outbox would store all the incoming metadata that the handler has copied to this "+
			"one-way call, which may have secrets; copy only the keys that the callee needs", method)
}

func statusExited(method string) error {
	return status.Errorf(codes.Internal, "understudy: an interceptor called runtime.Goexit in %s", method)
}

func statusStreamInTurn(method string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: call %s: a replicated handler cannot call a streaming method", method)
}

func statusCallCycle(method string, groups []string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: call %s: nested calls form a cycle or are too deep: %s", method, strings.Join(groups, " -> "))
}

func statusCodec(method string) error {
	return status.Errorf(codes.Unimplemented,
		"understudy: call %s: custom codecs are not supported; use protobuf", method)
}

func statusMarshal(err error) error {
	return status.Errorf(codes.Internal, "understudy: marshalling the request: %v", err)
}

func statusUnmarshal(err error) error {
	return status.Errorf(codes.Internal, "understudy: unmarshalling a message: %v", err)
}

func statusMethod(method string) error {
	return status.Errorf(codes.Unimplemented,
		"understudy: invalid method name %.100q: not UTF-8, or longer than %d bytes", method, wire.MaxMethod)
}

func statusTooLarge(size, limit int) error {
	return status.Errorf(codes.ResourceExhausted, "understudy: the request has %d bytes; the send limit is %d", size,
		limit)
}

// statusReplyTooLarge has gRPC's code and its description of the cause. Unlike the other errors
// with that code, it is for a call that was executed.
func statusReplyTooLarge(cause string) error {
	return status.Errorf(codes.ResourceExhausted,
		"understudy: the call was executed, but its reply has too many bytes: %s", cause)
}

// statusCanceled returns the status of a call that was ended by its context or the default timeout.
// reason describes what the call was waiting for.
func statusCanceled(ctx context.Context, sent bool, reason string) error {
	if aborted := new(abortedError); errors.As(context.Cause(ctx), &aborted) {
		return aborted.error
	}
	outcome := "nothing was sent"
	if sent {
		outcome = "the outcome is unknown"
	}
	if errors.Is(context.Cause(ctx), errDefaultTimeout) {
		return status.Errorf(codes.Unknown, "understudy: call without a deadline timed out; %s (%s)", outcome, reason)
	}
	err := ctx.Err()
	return status.Errorf(status.FromContextError(err).Code(), "understudy: %v; %s (%s)", err, outcome, reason)
}

// statusUnsent is statusCanceled for a call that has not begun. An entry replica passes the result
// to its stock client, which retries only after Unavailable.
func (c *serviceConn) statusUnsent(ctx context.Context, reason string) error {
	err := statusCanceled(ctx, false, reason)
	if c.cfg.forwarding && errors.Is(context.Cause(ctx), errDefaultTimeout) {
		return status.Error(codes.Unavailable, status.Convert(err).Message())
	}
	return err
}

// statusUnsentTicket returns the error for a call that has failed with err before this process sent
// it. If a former primary may have sent the ticket t, the error must not suggest that the call was
// not executed, or the handler would repeat or refund it. t is nil if the call has no ticket.
func statusUnsentTicket(t *turn.Ticket, err error) error {
	if t == nil || !t.MaybeExecuted {
		return err
	}
	return status.Errorf(codes.Unknown, client.UnsentRetryFormat, err)
}

// statusExternal converts an error that did not come from a replica's middleware. It replaces codes
// that would wrongly promise that the call was not executed: ResourceExhausted, and any rejection
// if the call had an earlier attempt.
func statusExternal(err error, repeated bool) error {
	s := status.Convert(err)
	code := codes.Unknown
	switch s.Code() {
	case codes.ResourceExhausted:
		code = codes.Internal
	case codes.Unknown, codes.Internal, codes.Canceled, codes.DeadlineExceeded:
		return err
	default:
		if !repeated {
			return err
		}
	}
	return status.Errorf(code, "understudy: the outcome is unknown: %v: %s", s.Code(), s.Message())
}

// codeOf maps error kinds to status codes. For a unary call, Unavailable and ResourceExhausted
// promise that it was not executed and never will be; statusReplyTooLarge is the exception.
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

// statusOf converts a client.Error to a gRPC status.
func statusOf(ctx context.Context, e *client.Error) error {
	switch e.Kind {
	case client.SessionExpired:
		return errSessionExpired
	case client.Canceled:
		return statusCanceled(ctx, e.Sent, e.Error())
	case client.Rejected:
		return statusRejected(e.Cause)
	case client.External:
		return statusExternal(e.Cause, e.Sent)
	}
	return status.Error(codeOf[e.Kind], e.Error())
}

// errJustSharded fails a nested call that was waiting for a group when its name became that of a
// sharded service.
var errJustSharded = status.Error(codes.Unavailable, "understudy: the service has just been sharded; nothing was sent")

func statusKeyless(method string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: call %s: the method has no key and the service has several shards; name a group with "+
			"transport.CallGroup, or with %s metadata in a stock client", method, wire.GroupKey)
}

func statusOutdatedMap(group string) error {
	return status.Errorf(codes.Unavailable, "understudy: the shard map is not confirmed by group %s; "+
		"check the client's access to the store, and understudyctl shards list", group)
}

func statusNoSuchGroup(method, group string) error {
	return status.Errorf(codes.FailedPrecondition,
		"understudy: call %s: %.200q is not a group of this service; see transport.Groups", method, group)
}

// statusSlotUnavailable ends a call that has received only Moved replies. Its code is Unavailable
// unless the caller's context has ended.
func statusSlotUnavailable(ctx context.Context, method string, slot int) error {
	code := status.FromContextError(ctx.Err()).Code()
	if ctx.Err() == nil || errors.Is(context.Cause(ctx), errDefaultTimeout) {
		code = codes.Unavailable
	}
	return status.Errorf(code, "understudy: no group serves the slot of the call; %s was not executed; "+
		"run understudyctl shards list to see slot %d", method, slot)
}

// errStreamMoved ends a read-only stream that cannot resume, because its slot has moved.
var errStreamMoved = status.Error(codes.Aborted, "understudy: the stream's slot has moved; open the stream again")
