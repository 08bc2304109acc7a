package member

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// In errors sent to clients, Unavailable and ResourceExhausted mean that the request was not
// executed and never will be under this seqNum.

// RejectedError rejects a request or a stream. The reason is sent in the trailer, because a bare
// status could also come from a proxy or an interceptor.
type RejectedError struct {
	Reason pb.RejectReason
	Code   codes.Code // for clients and interceptors that do not read the trailer
	Text   string
}

func (e *RejectedError) Error() string { return e.Text }

// GRPCStatus returns the status to send with the rejection.
func (e *RejectedError) GRPCStatus() *status.Status { return status.New(e.Code, e.Text) }

// Rejections of requests and streams.
var (
	ErrNotPrimary = &RejectedError{pb.RejectReason_REJECT_REASON_NOT_PRIMARY, codes.Unavailable,
		"understudy: this replica is not the primary"}
	ErrAnswered = &RejectedError{pb.RejectReason_REJECT_REASON_ANSWERED, codes.FailedPrecondition,
		"understudy: call is below the session's low-water mark: it was already answered or abandoned"}
	// ErrReplyDiscarded rejects the retry of an executed call whose reply is no longer logged.
	ErrReplyDiscarded = &RejectedError{pb.RejectReason_REJECT_REASON_ANSWERED, codes.FailedPrecondition,
		"understudy: reply was discarded: the client acknowledged it, or the reply log was full"}
	// ErrStreamNotOpen rejects a message of a streaming call that does not exist. A failover may
	// have lost the call, so the client retries until its session learns that and reports DataLoss.
	ErrStreamNotOpen = &RejectedError{pb.RejectReason_REJECT_REASON_NOT_PRIMARY, codes.Unavailable,
		"understudy: the streaming call is not open"}
	// errTooManyStreamRPCs occurs when a client reopens its streams before the server notices that
	// the old connection is dead. The server cancels the oldest RPCs, and the client retries.
	errTooManyStreamRPCs = &RejectedError{pb.RejectReason_REJECT_REASON_NOT_PRIMARY, codes.ResourceExhausted,
		"understudy: the session has too many streaming RPCs: disconnected ones are still open"}
	errUnknownSession = &RejectedError{pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION, codes.FailedPrecondition,
		"understudy: the session is unknown: it was never opened, or it expired"}
	errRetryOrdered = &RejectedError{pb.RejectReason_REJECT_REASON_RETRY_ORDERED, codes.Unavailable,
		"understudy: a backup is not connected to this client; retry the read as an ordered call"}

	errResend = status.Error(codes.Unavailable,
		"replica: an ordered request was dropped for lack of memory; the client must resend it")
	errEvicted = &RejectedError{pb.RejectReason_REJECT_REASON_EVICTED, codes.Aborted,
		"replica: evicted: no longer in-sync"}
)

// PostponedError answers a request that is not ordered; see executor.Turn.Postponed. Unlike a
// rejection, the reply must be sent.
type PostponedError struct{ Reply *replies.Reply }

func (e PostponedError) Error() string { return e.Reply.Err().Error() }

// UnknownSessionError rejects a client whose session is not open. Last must still be sent: from the
// epoch start in it, the client can distinguish an expired session from one that a failover lost
// together with accepted replies, which it must report to its callers.
type UnknownSessionError struct {
	*RejectedError
	Last *pb.AttachResponse
}

func (e *UnknownSessionError) Unwrap() error { return e.RejectedError }

// errSessionLost rejects the stream of a session that is no longer open.
func errSessionLost(format string, s orderstate.Session) *RejectedError {
	return &RejectedError{pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION, codes.NotFound, fmt.Sprintf(format, s)}
}

// errWrongToken also reaches honest clients: if a failover loses the entry that opened a session,
// the new primary can give its number to another client.
func errWrongToken(s orderstate.Session, reason pb.RejectReason) error {
	return &RejectedError{reason, codes.PermissionDenied,
		fmt.Sprintf("understudy: session %d belongs to another client: invalid session token", s)}
}

func errMinInSync(have, want int) *RejectedError {
	return &RejectedError{pb.RejectReason_REJECT_REASON_UNDER_REPLICATED, codes.Unavailable,
		fmt.Sprintf("understudy: too few replicas are in-sync: have %d, MinInSync is %d", have, want)}
}

func errLogFull(log int, memory *budget.Budget) error {
	return status.Errorf(codes.ResourceExhausted,
		"understudy: the log is full (%d bytes): backups are not acknowledging and cannot be evicted, or "+
			"memory is exhausted (%d of %d bytes used); check etcd and replica.WithMemoryLimit", log, memory.Used(),
		memory.Limit())
}

// errQuota rejects a request whose user has too much in the log, or in replies.
func errQuota(format string, args ...any) error {
	return admission.Reject(admission.Share, admission.SharePushback,
		format+"; make fewer concurrent calls or smaller ones", args...)
}

// verdictError returns the error for a request that cannot be ordered because it is not new.
func verdictError(v orderstate.Verdict) error {
	switch v {
	case orderstate.Duplicate: // the server then waits for the reply of the other attempt
		return status.Error(codes.Aborted, "understudy: another attempt of this call was already ordered")
	case orderstate.Unknown:
		return errUnknownSession
	default:
		return ErrAnswered
	}
}

// WaitError returns the error for an interrupted wait: the status of ctx if it has ended, and
// otherwise ErrNotPrimary, which makes the client retry at the next primary.
func WaitError(ctx context.Context) error {
	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	return ErrNotPrimary
}

// Causes that end an incarnation or a stream between replicas.
var (
	ErrDeposed = errors.New("replica: deposed: another replica was elected")
	// ErrHandedOver ends the epoch of a primary that remains in the group as a backup.
	ErrHandedOver = errors.New("replica: handed over the primary role")

	errNewEpoch = errors.New("replica: another primary was elected")
	errPrimary  = errors.New("replica: this replica is the primary")
)
