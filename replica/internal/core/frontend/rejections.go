package frontend

import (
	"errors"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/forward"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// A rejection is an error of the library that tells a client to retry: at another primary, at
// another shard, or later. The server's interceptors see it, but the client receives it whatever
// they return. An interceptor that masks errors would otherwise fail calls in every graceful stop.

// rejectionIn returns the rejection that err is or wraps, or nil. It omits the wrappers, whose text
// an interceptor may want to mask.
func rejectionIn(err error) error {
	if err == nil {
		return nil
	}
	if rejected, ok := errors.AsType[*member.RejectedError](err); ok { // as from a former primary
		return rejected
	}
	if shed, ok := errors.AsType[*admission.Error](err); ok { // overload
		return shed
	}
	if failure, ok := errors.AsType[forward.Failure](err); ok { // of a forwarded call
		return failure
	}
	if errors.Is(err, executor.ErrOverShare) { // the caller holds too much memory
		return executor.ErrOverShare
	}
	return nil
}

// rejectionOf returns the rejection that reply has in place of a handler's result, or nil.
//
// rejectionIn recognizes most rejections by their Go type, which a reply loses, because it stores
// only a status. So rejectionOf uses what else the reply has kept.
func rejectionOf(reply *replies.Reply) error {
	switch {
	case reply.Moved:
		// A redirection to another shard. Only this flag tells it from the error of a handler that
		// has wrapped one, and so has been executed.
		return reply.Err()
	case reply.Cause != nil:
		// The original Go error, which still has its type. A reply from the log has none.
		return rejectionIn(reply.Cause)
	}

	// A bare status can match only ErrOverShare, because errors.Is compares statuses by value. That
	// is the reply of a stream that a log entry has aborted to free its memory.
	return rejectionIn(reply.Err())
}

// markShedding takes the error and the trailer of a call that this replica has forwarded. If the
// primary has rejected the call for overload, it wraps err, so that rejectionIn recognizes it. The
// error's details alone do not show that, because a handler may return the error of another group.
// So it also requires the trailer with the delay before a retry, where -1 means never.
// admission.HasInfo checks the details.
func markShedding(err error, trailer metadata.MD) error {
	hasPushback := slices.ContainsFunc(trailer[wire.PushbackKey], func(ms string) bool { return ms != "-1" })
	if hasPushback && admission.HasInfo(err) {
		return forward.Failure{Status: status.Convert(err)}
	}
	return err
}

// errorForInterceptors returns the error of reply as the server's interceptors receive it, or nil.
// That is the handler's own Go error (Cause), if that is still known and needs no redaction.
// RedactReply removes the protobuf fields that this release has reserved, so that their old values
// do not reach clients. It returns reply itself if it changes nothing.
func errorForInterceptors(m *executor.Method, reply *replies.Reply) error {
	redacted := m.RedactReply(reply)
	if reply.Cause != nil && redacted == reply {
		return reply.Cause
	}
	return asPlainError(redacted.Err())
}

// asPlainError undoes the conversion of a plain Go error to a status, as far as that is possible.
// Many interceptors mask only plain errors, and would let the status pass. err may be nil.
func asPlainError(err error) error {
	s, isStatus := status.FromError(err)
	if isStatus && s.Code() == codes.Unknown && len(s.Details()) == 0 {
		return errors.New(s.Message())
	}
	return err
}

// A lastRejection holds a rejection while the interceptors that may mask it return. It is safe for
// concurrent use.
type lastRejection struct{ err atomic.Pointer[error] }

// load returns the rejection, or nil.
func (l *lastRejection) load() error {
	if err := l.err.Load(); err != nil {
		return *err
	}
	return nil
}

// store replaces the rejection with another, which may be nil.
func (l *lastRejection) store(rejection error) {
	if rejection == nil {
		l.err.Store(nil)
		return
	}
	l.err.Store(new(rejection))
}

// record stores the rejection in err, and reports whether there is one. Any other result removes an
// earlier rejection, because an interceptor has then retried.
func (l *lastRejection) record(err error) bool {
	rejection := rejectionIn(err)
	l.store(rejection)
	return rejection != nil
}

// recordIfAny is like record, but keeps an earlier rejection, of which err may be the masked form.
func (l *lastRejection) recordIfAny(err error) {
	if rejection := rejectionIn(err); rejection != nil {
		l.store(rejection)
	}
}

// guardStockStream keeps this replica's interceptors from masking the rejection of a stock client's
// stream. It calls run, which passes the stream through them. If passStockError has given them a
// rejection meanwhile, it returns that in place of their error. Calls may nest.
//
// The rejection is kept in s.rejections, under the Done channel of the RPC's original context. To
// put it into the context would need a wrapped stream, which would look like the work of an
// interceptor.
func (s *Server) guardStockStream(ss grpc.ServerStream, run func() error) error {
	if s.onlyStreamInterceptor.Load() { // nothing can mask a rejection
		return run()
	}

	// An interceptor may replace the context, so only the original one identifies the RPC. The
	// outermost call owns the entry.
	rpc := originalContext(ss.Context()).Done()
	last, isNested := s.rejections.LoadOrStore(rpc, new(lastRejection))
	if !isNested {
		defer s.rejections.Delete(rpc)
	}

	err := run()
	if rejection := last.(*lastRejection).load(); rejection != nil {
		return rejection
	}
	return err
}

// passStockError converts err, which has ended a stock client's stream, to the error for this
// replica's interceptors. It saves a rejection for guardStockStream. After a rejection for
// overload, it also tells the client how long to wait before a retry.
func (s *Server) passStockError(ss grpc.ServerStream, err error) error {
	rejection := pushBack(s.member.Load(), rejectionIn(err), ss.SetTrailer)

	// There is an entry only while guardStockStream runs the user's interceptors. Storing nil
	// removes the rejection of an attempt that one of them has retried.
	if last, ok := s.rejections.Load(originalContext(ss.Context()).Done()); ok {
		last.(*lastRejection).store(rejection)
	}

	if rejection != nil {
		return rejection
	}
	return asPlainError(err)
}
