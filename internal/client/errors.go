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

// Kind is what an Error means for the caller.
type Kind uint8

// The kinds of errors. What is said of an outcome holds whatever dies.
const (
	// Ended: the call's context has, or the Source. Sent says whether the outcome is unknown.
	Canceled Kind = iota
	// Down: the group is, and the call wasn't executed, nor will be.
	Down
	// TooLarge: the request is, for the primary; it wasn't executed.
	TooLarge
	// TooMany: the session has as many streaming calls as it may; another one wasn't executed.
	TooManyStreams
	// Refused: no replica lets this client in, as Cause says; the call wasn't executed.
	Rejected
	// Mismatched: a replica, or the group, speaks another protocol; the call wasn't executed.
	ProtocolMismatch
	// Lost: something that this process was told before is lost.
	DataLoss
	// Replaced: so was the group, before the call; it wasn't executed.
	Replaced
	// Unknown: the outcome is.
	Unknown
	// Broken: the replica, or what stands before it, breaks the protocol; the outcome is unknown.
	ProtocolViolation
	// Foreign: the attempt failed as Cause says, and no replica says so.
	External
	// Over: the session is, and the call wasn't executed in it, nor will be. Only for a group.
	SessionExpired
)

// An Error ends a call whose last attempt didn't say how.
type Error struct {
	Kind  Kind
	Sent  bool  // with Ended: an attempt may have been executed
	Cause error // with Refused, and Foreign
	text  string
}

func (e *Error) Error() string { return e.text }

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Cause }

// errUnheard ends a call for a group whose session is over: another session is the group's to open.
var errGroupSessionExpired = errorf(SessionExpired, "understudy: the called group has forgotten the session of this one")

// ErrClosed ends the calls of a Source that has ended.
var ErrClosed = errors.New("the source has ended")

var (
	// errUnknownSession ends a session that the group doesn't know (R11).
	errUnknownSession = errors.New("understudy: the group doesn't know the session any more")
	// errSession ends a stream whose session has ended, or isn't the one that was opened.
	errWrongSession = errors.New("transport: the stream is of another session")
	// errOpened ends a stream that was welcomed before the session was open; the next Welcome will
	// open it.
	errEpochStarted = errors.New("transport: the gate of the epoch is open: ask for the session again")
)

func isUnknownSession(endErr error) bool { return errors.Is(endErr, errUnknownSession) }

// replacedError ends the sessions of a group that was begun anew without its state.
type replacedError struct{ old, by uint64 }

func (e *replacedError) Error() string {
	return fmt.Sprintf("the group with id %x was replaced: an operator has begun it anew, as %x, without its state",
		e.old, e.by)
}

// malformedError marks what a replica should not have sent.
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
	return errorf(DataLoss, "understudy: %v; what its callers have seen is lost", cause)
}

func errRedial(cause *replacedError) error {
	return errorf(Replaced, "understudy: %v; dial again to call the new one", cause)
}

func errDown(since time.Time, inSync []election.Member) error {
	names := make([]string, len(inSync))
	for i, m := range inSync {
		names[i] = m.Name
	}
	return errorf(Down,
		"understudy: the group is down since %s at the latest: none of its last in-sync replicas (%s) is registered: "+
			"they have ended, or don't reach etcd",
		since.UTC().Format(time.RFC3339), strings.Join(names, ", "))
}

func errRejected(cause error) error {
	return &Error{Kind: Rejected, Cause: cause, text: "every replica refuses this client; nothing was sent"}
}

func errProtocol(supported, active uint32) error {
	return errorf(ProtocolMismatch, "understudy: the group's protocol is %d, and this client speaks %s", active,
		wire.DescribeUnsupported(supported, active))
}

func errTooLarge(size int, limit uint64) error {
	return errorf(TooLarge, "understudy: the request has %d bytes; at most %d are sent", size, limit)
}

func errTooMany() error {
	return errorf(TooManyStreams, "understudy: this ClientConn has %d streaming calls, and may have no more", wire.MaxStreams)
}

// errPoison ends a call that was alone with the last of the primaries that have died with it.
func errPoison(method string, crashed []string) error {
	return errorf(Unknown,
		"understudy: %s isn't issued again: the primaries %s have died, one after the other, while they executed "+
			"it; its outcome is unknown", method, strings.Join(crashed, ", "))
}

func errSessionExpired(number uint64) error {
	return errorf(Unknown,
		"understudy: the group doesn't know session %d any more; the outcome of the call is unknown", number)
}

func errNotResumable(method string) error {
	return errorf(Down, "understudy: the replica that %s read from is gone, and the call can't go on elsewhere: its "+
		"handler hasn't asked for understudy.Last", method)
}

func errReplyDiscarded(number, seqNum uint64) error {
	return errorf(ProtocolViolation,
		"understudy: the group says that the caller has its reply to seqNum %d of session %d, which it hasn't", seqNum,
		number)
}

func errNoHeader(method string, headerErr error) error {
	return errorf(ProtocolViolation,
		"understudy: a reply to %s without a valid header: is the service served by a replica? (%v)", method, headerErr)
}

func errCanceled(sent bool, cause string) error {
	return &Error{Kind: Canceled, Sent: sent, text: cause}
}

func errExternal(err error) error { return &Error{Kind: External, Cause: err, text: err.Error()} }

// endOf turns the reason for which a session ended into what its calls are told.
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

// Failure is what an attempt's error says of the request.
type Failure uint8

// Failures. Each may come from a replica, from an interceptor on either side, or be made here.
const (
	FailureOther       Failure = iota
	FailureCanceled            // the attempt was cancelled, or its time was over
	FailureUnavailable         // the connection is, or the replica: not executed, if a replica says so
	FailureExhausted           // somebody has no room: not executed, if a replica says so
)
