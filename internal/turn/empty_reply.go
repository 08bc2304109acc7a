package turn

import (
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The detail that marks ErrEmptyReply. Unlike the text, it survives the wrapping of the error.
const (
	emptyReplyDomain = "understudy"
	emptyReplyReason = "EMPTY_REPLY"
)

// ErrEmptyReply is understudy.ErrEmptyReply. Replicas log and send it like any other error, and the
// client replaces it with an empty message. An older client returns it, so it has the code of a
// wait that has timed out.
var ErrEmptyReply = func() error {
	s, _ := status.New(codes.DeadlineExceeded, "understudy: the reply is empty").WithDetails( // fails only for OK
		&errdetails.ErrorInfo{Domain: emptyReplyDomain, Reason: emptyReplyReason})
	return s.Err()
}()

// IsEmptyReply reports whether err has the status of ErrEmptyReply, with any text.
func IsEmptyReply(err error) bool {
	if status.Code(err) != codes.DeadlineExceeded {
		return false
	}

	for _, detail := range status.Convert(err).Details() {
		info, ok := detail.(*errdetails.ErrorInfo)
		if ok && info.GetDomain() == emptyReplyDomain && info.GetReason() == emptyReplyReason {
			return true
		}
	}
	return false
}
