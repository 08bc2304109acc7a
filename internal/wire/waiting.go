package wire

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// ErrWaitNotLogged stands in the log for the error of understudy.RetryOnChange, which the server's
// interceptors have yet to see, and may mask. An attempt receives it only if the reply to an
// earlier one was lost. The client then makes a new call.
var ErrWaitNotLogged = status.Error(codes.Unavailable,
	"understudy: the call was waiting for a change when its reply was lost; it had no effect, so retry it")

// ErrWaitInterrupted ends a stock client's waiting call when its entry replica stops.
var ErrWaitInterrupted = status.Error(codes.Unavailable,
	"understudy: the waiting call had no effect, and this replica is stopping; retry at another replica")
