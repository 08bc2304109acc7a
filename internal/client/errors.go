package client

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// Kind classifies an Error.
type Kind uint8

// Error kinds. "Not executed" is final: no later failure can cause the call to be executed.
const (
	// Canceled means that the call's context ended. The outcome is unknown if Error.Sent is set.
	Canceled Kind = iota
	// Down means that the group is unavailable. The call was not executed.
	Down
	// TooLarge means that the request exceeds the primary's limit. The call was not executed.
	TooLarge
	// TooManyStreams means that the session is at its stream limit. The call was not executed.
	TooManyStreams
	// Rejected means that every replica rejects this client. The call was not executed.
	Rejected
	// ProtocolMismatch means that the group's version is unsupported. The call was not executed.
	ProtocolMismatch
	// DataLoss means that the group lost the effect of a reply that this client had accepted.
	DataLoss
	// Replaced means that the group was replaced or re-created. The call was not executed.
	Replaced
	// Unknown means that the call may or may not have been executed.
	Unknown
	// ProtocolViolation means that the replica or a proxy misbehaved. The outcome is unknown.
	ProtocolViolation
	// External means that gRPC or an interceptor failed the attempt with Error.Cause.
	External
	// SessionExpired means that a calling group's session has ended. The call was not executed.
	SessionExpired
)

// An Error is a failure that the client determined, as opposed to one that a replica returned.
type Error struct {
	Kind  Kind
	Sent  bool  // an attempt (for Canceled) or an earlier attempt (for External) may have been executed
	Cause error // for Rejected and External, or ErrPoison
	text  string
}

func (e *Error) Error() string { return e.text }

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Cause }

// errGroupSessionExpired fails a nested call. The calling group must open a new session.
var errGroupSessionExpired = errorf(SessionExpired, "understudy: nested call: session expired at the called group")

// ErrPoison is the cause of the error for a call that is suspected of crashing primaries.
var ErrPoison = errors.New("the call may crash primaries")

// ErrClosed is returned for calls on a Client whose context has ended.
var ErrClosed = errors.New("client is closed")

var (
	// errUnknownSession ends a session that the group does not know.
	errUnknownSession = errors.New("understudy: session expired")
	// errWrongSession closes a stream that does not belong to the current session.
	errWrongSession = errors.New("transport: stream belongs to another session")
	// errEpochStarted closes a stream that was set up during a takeover, so that the next Welcome
	// can open the session.
	errEpochStarted = errors.New("transport: new primary is serving; reconnecting to open the session")
)

func isUnknownSession(endErr error) bool { return errors.Is(endErr, errUnknownSession) }

// replacedError ends the sessions of a group that was re-created without its state.
type replacedError struct{ old, by uint64 }

func (e *replacedError) Error() string {
	return fmt.Sprintf("the group with id %x was replaced: an operator re-created it as %x, without its state",
		e.old, e.by)
}

// malformedError reports an invalid message from a replica.
type malformedError struct{ err error }

func malformed(format string, args ...any) error {
	return &malformedError{fmt.Errorf(format, args...)}
}

func (e *malformedError) Error() string { return "malformed: " + e.err.Error() }
func (e *malformedError) Unwrap() error { return e.err }

func errorf(kind Kind, format string, args ...any) *Error {
	return &Error{Kind: kind, text: fmt.Sprintf(format, args...)}
}

func errLost(err *orderstate.LostError) error {
	return errorf(DataLoss, "understudy: the session has ended: %v", err)
}

func errReplaced(cause *replacedError) error {
	return errorf(DataLoss, "understudy: %v; earlier writes are lost", cause)
}

func errRedial(cause *replacedError) error {
	return errorf(Replaced, "understudy: %v; dial again to call the new one", cause)
}

func errRecreated(old, found uint64) error {
	return errorf(Replaced,
		"understudy: the group was re-created: etcd has group %x, and no replica of group %x responds; "+
			"dial again to call the new one", found, old)
}

func errDown(since time.Time, inSync []election.Member) error {
	names := make([]string, len(inSync))
	for i, m := range inSync {
		names[i] = m.Name
	}
	return errorf(Down,
		"understudy: the group is down since %s or earlier: none of its last in-sync replicas (%s) is registered; "+
			"check that they are running and can reach etcd",
		since.UTC().Format(time.RFC3339), strings.Join(names, ", "))
}

func errRejected(cause error) error {
	return &Error{Kind: Rejected, Cause: cause, text: "every replica rejects this client; nothing was sent"}
}

func errProtocol(supported, active uint32) error {
	return errorf(ProtocolMismatch, "understudy: the group's client protocol is %d, but this client supports %s",
		active, wire.DescribeUnsupported(supported, active))
}

func errTooLarge(size int, limit uint64) error {
	return errorf(TooLarge, "understudy: the request has %d bytes; the send limit is %d", size, limit)
}

func errTooMany() error {
	return errorf(TooManyStreams, "understudy: open stream: this ClientConn is at its limit of %d ordered streams",
		wire.MaxStreams)
}

// errPoison is the error for a call suspected of crashing primaries: two crashed while it was in
// flight, and a third when it was retried alone.
func errPoison(method string, crashed []string) error {
	err := errorf(Unknown,
		"understudy: %s is not retried: primaries %s crashed in succession while executing "+
			"it; its outcome is unknown", method, strings.Join(crashed, ", "))
	err.Cause = ErrPoison
	return err
}

func errSessionExpired(number uint64) error {
	return errorf(Unknown,
		"understudy: session %d expired; the outcome of the call is unknown", number)
}

func errNotResumable(method string, clientStreams bool) error {
	if clientStreams {
		return errorf(Down, "understudy: resume %s: the serving replica is gone, and no other has the requests of "+
			"this read-only stream; open the stream again and repeat them, or declare the method ordered", method)
	}
	return errorf(Down, "understudy: resume %s: the serving replica is gone; to make the stream resumable, "+
		"call understudy.LastDelivered or Follow before its handler sends a message", method)
}

func errStale(method string, timeout time.Duration, cause string) error {
	return errorf(Down, "understudy: %s may be stale: no primary has confirmed it for %v (%s); open the stream again",
		method, timeout, cause)
}

func errReplyDiscarded(number, seqNum uint64) error {
	return errorf(ProtocolViolation,
		"understudy: the group discarded the reply to seqNum %d of session %d before it was delivered", seqNum,
		number)
}

// errRequestChanged is the error for a retry that differs from the attempt that the group has
// logged. Each primary of a calling group builds the request of a nested call itself.
func errRequestChanged(method string, isNested bool) error {
	if !isNested {
		return errorf(Unknown, "understudy: the outcome of %s is unknown: its retry differs from the first attempt; "+
			"a client interceptor must send the same request in every attempt", method)
	}
	return errorf(Unknown, "understudy: the outcome of the nested call %s is unknown: the previous primary sent it "+
		"under another principal, or with other metadata or another request; give all replicas of the calling "+
		"group the same principal, as server.NewCallee does, and keep the call deterministic", method)
}

// errNoHeader returns the error for a reply that lacks the library's header, as that of a plain
// gRPC service does.
func errNoHeader(method string, headerErr error) error {
	return errorf(ProtocolViolation,
		"understudy: received a reply to %s without a valid header (%v); if its service is not replicated, "+
			"name it in transport.WithUnreplicated, and otherwise check that the server is a replica",
		method, headerErr)
}

func errCanceled(sent bool, cause string) error {
	return &Error{Kind: Canceled, Sent: sent, text: cause}
}

func errExternal(err error, repeated bool) error {
	return &Error{Kind: External, Sent: repeated, Cause: err, text: err.Error()}
}

// UnsentRetryFormat describes a call that may have been executed, and whose retry has failed to
// begin. Its operand is that failure.
const UnsentRetryFormat = "understudy: the outcome is unknown: the call may have been sent before, so check the " +
	"called service before you repeat or undo it; its retry failed: %v"

// errUnsentRetry returns the error for a call that may have been executed, and whose retry has
// failed to begin with err. It replaces the kinds that mean "not executed".
func errUnsentRetry(err error) error {
	e, ok := errors.AsType[*Error](err)
	if !ok {
		return err
	}

	switch e.Kind {
	case Rejected:
		return errorf(Unknown, UnsentRetryFormat, e.Cause)
	case Down, TooLarge, ProtocolMismatch, Replaced:
		return errorf(Unknown, UnsentRetryFormat, e)
	default:
		return err
	}
}

func errRepeatDenied(err error) error {
	return errorf(Unknown, "understudy: the call was executed, but the server rejected the attempt to fetch its "+
		"reply: %v", err)
}

// sessionError converts the cause of a session's end into the error for its calls.
func sessionError(number uint64, endErr error) error {
	var lost *orderstate.LostError
	if errors.As(endErr, &lost) {
		return errLost(lost)
	}
	if cause := new(replacedError); errors.As(endErr, &cause) {
		return errReplaced(cause)
	}
	if errors.Is(endErr, errRecovered) {
		return endErr
	}
	return errSessionExpired(number)
}

// Failure classifies an attempt's error.
type Failure uint8

// Failure classes. The error may come from a replica, from an interceptor or from this client.
const (
	FailureOther       Failure = iota
	FailureCanceled            // the attempt was canceled or timed out
	FailureUnavailable         // connection or replica lost; from a replica, this attempt was not executed
	FailureExhausted           // a limit was reached; from a replica, this attempt was not executed
	FailureRequestSize         // gRPC has rejected the request for its size, before any handler
	FailureReplySize           // gRPC has rejected the reply for its size
)
