package executor

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// This file stands between the library and its users' code, which may return, panic, end its
// goroutine (runtime.Goexit: testing's FailNow, for one), or never come back. Log handlers are
// internal/logs' affair.

// work is how a handler is called.
type handlerCall interface {
	run(context.Context) (any, error)
}

// call calls a handler, and keeps in said all that it says; also if it panics, or ends the
// goroutine, in which case call doesn't return. All user code of a turn runs here. The value is nil
// with an error.
func (a *App) call(ctx context.Context, t *turn.Turn, reply *Reply, w handlerCall) (value any) {
	returned := false
	defer func() {
		if !returned {
			value = nil
			reply.setError(a.abnormalExit(t, recover()))
		}
		reply.Header, reply.Trailer = t.Metadata()
		reply.Header, reply.Trailer = userMetadata(reply.Header), userMetadata(reply.Trailer)
		if reply.sanitize(t.Method()); reply.st != nil {
			value = nil
		}
	}()
	value, err := w.run(ctx)
	if err == nil {
		switch msg := value.(type) {
		case proto.Message:
			// Within the turn: a later one may change what the handler has returned.
			if reply.Payload, err = Marshal(msg); err != nil {
				err = errMarshal(t.Method(), err)
			}
		case nil: // gRPC sends an empty message
		default:
			err = status.Errorf(codes.Internal, "understudy: a reply of type %T is no protobuf message", value)
		}
	}
	if err != nil {
		value = nil
		reply.setError(err)
	}
	returned = true
	return value
}

// fails makes an error what a turn has said.
func (r *Reply) setError(err error) {
	st, ok := status.FromError(err)
	if !ok {
		st = status.FromContextError(err)
	}
	if st.Code() == codes.OK {
		st = status.New(codes.Unknown, st.Message())
	}
	r.Payload, r.canonical, r.st = nil, nil, st.Proto()
}

// withoutOurs is metadata of the user's, without our key.
func userMetadata(md metadata.MD) metadata.MD {
	if _, ok := md[wire.HeaderKey]; ok {
		md = md.Copy() // the handler's goroutines may read it
		delete(md, wire.HeaderKey)
	}
	return md
}

// HeaderBytes are those of a PART_HEADER's message.
func HeaderBytes(header metadata.MD) []byte {
	b, _ := wire.MarshalMetadata(userMetadata(header)) // it was checked when it was set
	return b
}

// Read runs the handler of a read-only streaming method, beside the turns, in a goroutine of its
// own, and says how it has ended.
func (a *App) ServeReadStream(m *Method, t *turn.Turn, stream grpc.ServerStream) (ended <-chan error) {
	result := make(chan error, 1)
	go func() {
		var err error
		defer func() { result <- err }()
		a.protect(t, &err, func() { err = m.serve(m.service, stream) })
	}()
	return result
}

// protect calls f, and sets *err if f panics or calls runtime.Goexit. After Goexit it does not
// return, so the error cannot be a result.
func (a *App) protect(t *turn.Turn, err *error, f func()) {
	returned := false
	defer func() {
		if !returned {
			*err = a.abnormalExit(t, recover())
		}
	}()
	f()
	returned = true
}

// errExits is why user code brought no result.
var errGoexit = errors.New("it has ended its goroutine (runtime.Goexit)")

// panicError is why user code brought no result.
type panicError struct{ value string }

func (e *panicError) Error() string { return "it panicked: " + e.value }

// Apart runs user code in a goroutine of its own, and waits for it, or for the end of ctx; then it
// is left alone. A panic is logged, and its error, as is that of a goroutine that ends.
func (a *App) RunIsolated(ctx context.Context, name string, f func() error) error {
	ended := make(chan error, 1)
	go func() {
		err := errGoexit
		defer func() {
			if p := recover(); p != nil {
				err = a.logPanic(p, "in", name)
			}
			ended <- err
		}()
		err = f()
	}()
	select {
	case err := <-ended:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Broke says whether an error of Apart's isn't the user's own.
func IsAbnormalExit(err error) bool {
	var p *panicError
	return errors.Is(err, errGoexit) || errors.As(err, &p)
}

// panicked logs a panic of user code's, in its goroutine: to format what was panicked with may be
// user code, too.
func (a *App) logPanic(p any, where ...any) error {
	const maxStack = 16 << 10 // of a stack, whose innermost frames come first
	stack := debug.Stack()
	e := &panicError{fmt.Sprint(p)}
	a.log.Error("user code panicked",
		append(where, "panic", e.value, "stack", string(stack[:min(len(stack), maxStack)]))...)
	return e
}

// brokeOff is what a turn has said whose handler panicked with p, or, if that is nil, has ended its
// goroutine: the same on every replica (R7).
func (a *App) abnormalExit(t *turn.Turn, p any) error {
	if p == nil {
		a.log.Error("a handler has ended its goroutine (runtime.Goexit)", "method", t.Method(), "orderNum",
			t.OrderNum())
		return ErrExited(t.Method())
	}
	_ = a.logPanic(p, "method", t.Method(), "orderNum", t.OrderNum())
	return status.Errorf(codes.Internal, "understudy: %s panicked", t.Method())
}

// ErrExited is what is said of a method whose handler has ended its goroutine.
func ErrExited(method string) error {
	return status.Errorf(codes.Internal, "understudy: %s has ended its goroutine (runtime.Goexit)", method)
}

// Panicked logs a panic of user code's that runs in no turn, and returns what is said of it.
func (a *App) ReportPanic(p any, method string) error {
	_ = a.logPanic(p, "method", method)
	return status.Errorf(codes.Internal, "understudy: an interceptor of %s panicked", method)
}
