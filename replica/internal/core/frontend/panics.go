package frontend

import (
	"context"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/work"
)

// The panic of a unary read or of an ordinary handler passes through the server's interceptors, so
// that a recovery interceptor sees it as in plain gRPC. If none recovers it, it must fail only its
// call. A client or an entry replica repeats the call at each new primary, so one call would
// otherwise crash one replica after another.

// protect calls f, which runs user code for a call of m, and converts a panic to a status. Unlike
// executor.App.RunIsolated, it needs no goroutine.
func (s *Server) protect(m *executor.Method, f func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = s.app.ReportPanic(p, m.Name)
		}
	}()
	return limitStatus(f()) // calls the error's methods, which are user code too
}

// protectGoroutine is like protect for the innermost link of a chain that protect has started. It
// lets a panic pass to the interceptors, unless one of them has called it on another goroutine,
// where nothing may recover that.
func protectGoroutine(app *executor.App, m *executor.Method, f func() error) (err error) {
	returned := false
	defer func() {
		if returned || work.IsOnStack((*Server).protect) {
			return
		}
		if p := recover(); p != nil {
			err = app.ReportPanic(p, m.Name)
		}
	}()
	err = f()
	returned = true
	return err
}

// setMetadataOfPanic implements executor.App.SetRPCMetadata. It drops metadata that is too large to
// send, because the call fails anyway.
func setMetadataOfPanic(rpc context.Context, header, trailer metadata.MD) {
	if checkMetadataSize(header, trailer) == nil {
		setMetadata(rpc, header, trailer)
	}
}

// passesPanic reports whether a panic of the call's handler unwinds through the server's
// interceptors, so that a recovery interceptor sees it. That of any other handler becomes the
// call's error at once. Every replica runs a deterministic handler, and must log the same error
// without them. IsIntercepted is set if the user has interceptors.
func (c *call) passesPanic() bool {
	m := c.invocation.Method
	isInterceptedRead := m.ReadOnly && c.invocation.IsIntercepted
	return m.Ordinary || isInterceptedRead
}
