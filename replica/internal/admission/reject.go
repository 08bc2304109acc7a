package admission

import (
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A Reason is the resource for whose lack a call is rejected.
type Reason uint8

// The reasons for a rejection.
const (
	Overload Reason = iota // time: the call would not start soon enough
	Share                  // space: its principal holds too much
	Quota                  // the replicated state is full
	Reasons                // the number of reasons
)

// An Error rejects a call that has not been ordered. Its status code is ResourceExhausted.
type Error struct {
	Reason   Reason
	Pushback time.Duration // how long the caller should wait before it retries
	text     string
}

// Reject returns an *Error with a formatted message.
func Reject(reason Reason, pushback time.Duration, format string, args ...any) error {
	return &Error{reason, pushback, "understudy: " + fmt.Sprintf(format, args...)}
}

func (e *Error) Error() string { return e.text }

// GRPCStatus returns the status to send with the rejection.
func (e *Error) GRPCStatus() *status.Status { return status.New(codes.ResourceExhausted, e.text) }
