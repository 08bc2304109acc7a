package turn

import (
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// ErrTimeout is understudy.ErrTimeout.
var ErrTimeout = status.Error(codes.DeadlineExceeded, "understudy: timed out waiting for a change")

// RetryError is the result of understudy.RetryOnChange. It has the text and the status of Err.
type RetryError struct {
	Err     error
	Timeout time.Duration // positive
}

func (e *RetryError) Error() string { return e.Err.Error() }

// Unwrap returns e.Err.
func (e *RetryError) Unwrap() error { return e.Err }

// GRPCStatus returns the status that gRPC would send for e.Err.
func (e *RetryError) GRPCStatus() *status.Status {
	if st, ok := status.FromError(e.Err); ok {
		return st
	}
	return status.FromContextError(e.Err)
}
