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
)

// What callers and streams are told. Unavailable and ResourceExhausted mean: not executed, and
// never will be under this seqNum.

// RefusedError is why a replica doesn't take a request, or a stream. The header in the trailer says
// so: a bare status could come from anything on the way.
type RejectedError struct {
	Reason pb.RejectReason
	Code   codes.Code // for who isn't one of ours
	Text   string
}

func (e *RejectedError) Error() string { return e.Text }

// GRPCStatus is the status that goes with the refusal.
func (e *RejectedError) GRPCStatus() *status.Status { return status.New(e.Code, e.Text) }

// Why a request is refused, or a stream.
var (
	ErrNotPrimary = &RejectedError{pb.RejectReason_REJECT_REASON_NOT_PRIMARY, codes.Unavailable,
		"understudy: this replica isn't the primary"}
	ErrAnswered = &RejectedError{pb.RejectReason_REJECT_REASON_ANSWERED, codes.FailedPrecondition,
		"understudy: the call is below its session's low-water mark: it was answered, or given up"}
	// ErrNotKept is the same of one that was executed.
	ErrReplyDiscarded = &RejectedError{pb.RejectReason_REJECT_REASON_ANSWERED, codes.FailedPrecondition,
		"understudy: the call's reply isn't kept: its caller has said to have it, or there was no room"}
	// errCarriers: a connection that is gone leaves RPCs here until that is noticed, and its source
	// has begun as many anew. No call ends by that: it tries again, and the oldest have made room.
	errTooManyStreamRPCs = &RejectedError{pb.RejectReason_REJECT_REASON_NOT_PRIMARY, codes.ResourceExhausted,
		"understudy: the session has too many RPCs of streaming calls: those that have broken off haven't ended yet"}
	// errSessionBusy makes the client retry. A client stays below the quota by its own count, but
	// the calls that it has abandoned count here until their goroutines have finished.
	errSessionBusy = &RejectedError{pb.RejectReason_REJECT_REASON_NOT_PRIMARY, codes.ResourceExhausted,
		"understudy: the session has too many pending calls"}
	errUnknownSession = &RejectedError{pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION, codes.FailedPrecondition,
		"understudy: the session is unknown: it was never opened, or it expired"}
	errRetryOrdered = &RejectedError{pb.RejectReason_REJECT_REASON_RETRY_ORDERED, codes.Unavailable,
		"understudy: a backup can't hear the session: what is read for it must be ordered"}

	// of streams
	errResend = status.Error(codes.Unavailable,
		"replica: had no room for a message that is ordered: the source is to send it again")
	errEvicted = &RejectedError{pb.RejectReason_REJECT_REASON_EVICTED, codes.Aborted,
		"replica: evicted: no longer in-sync"}
)

// DismissedError refuses a source whose session isn't open here. It is still to be told where the
// present epoch starts: if its opening was lost with what it has accepted (I5), its callers must be
// told, and not begin anew as after a long absence.
type UnknownSessionError struct {
	*RejectedError
	Last *pb.AttachResponse
}

func (e *UnknownSessionError) Unwrap() error { return e.RejectedError }

// errSessionLost refuses the stream of a session that isn't open any more.
func errSessionLost(format string, s orderstate.Session) *RejectedError {
	return &RejectedError{pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION, codes.NotFound, fmt.Sprintf(format, s)}
}

func errWrongToken(s orderstate.Session) error {
	return status.Errorf(codes.PermissionDenied,
		"understudy: session %d belongs to another source: the request doesn't carry its token", s)
}

func errMinInSync(have, want int) *RejectedError {
	return &RejectedError{pb.RejectReason_REJECT_REASON_UNDER_REPLICATED, codes.Unavailable,
		fmt.Sprintf("understudy: %d replicas are in-sync, MinInSync is %d", have, want)}
}

func errLogFull(log int, memory *budget.Budget) error {
	return status.Errorf(codes.ResourceExhausted,
		"understudy: the log is full, with %d bytes: the backups don't acknowledge, and can't be evicted; or the "+
			"replica's memory is taken by other things (replica.Memory): %d of %d bytes are", log, memory.Used(),
		memory.Limit())
}

// errShare refuses what is beyond one session's share of what all have.
func errQuota(format string, args ...any) error {
	return status.Errorf(codes.ResourceExhausted, "understudy: "+format+": make fewer calls at once, or smaller ones",
		args...)
}

// refusal is why a request that isn't fresh has no turn.
func verdictError(v orderstate.Verdict) error {
	switch v {
	case orderstate.Duplicate: // the front door waits for what the copy says
		return status.Error(codes.Aborted, "understudy: a copy of this RPC has had its turn")
	case orderstate.Unknown:
		return errUnknownSession
	default:
		return ErrAnswered
	}
}

// GaveUp is what the caller sees of a wait that has ended: its own end, or that of the life, after
// which whoever leads will take the request.
func WaitError(ctx context.Context) error {
	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	return ErrNotPrimary
}

// Why a life ends, or a stream between replicas.
var (
	ErrDeposed = errors.New("replica: deposed: another replica was elected")
	// ErrHandedOver ends the reign of a replica that stays, as a backup.
	ErrHandedOver = errors.New("replica: it has handed over")

	errNewEpoch    = errors.New("replica: another primary was elected")
	errPrimary     = errors.New("replica: this replica is the primary")
	errNoSuccessor = errors.New("replica: nobody else is in-sync, and heard")

	errHeartbeatTimeout = errors.New("replica: it isn't heard")
	errDeregistered     = errors.New("replica: it has left")
	errPinsLog          = errors.New("replica: the log that is kept for a joiner is at half of its bound")
)
