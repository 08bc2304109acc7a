package executor

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/replica/internal/nested"
)

// planCall decides how an ordinary or primary-only handler calls another group. Such a handler may
// run more than once. If the call is one-way, the caller must store the value oneWay in the outbox,
// where it commits only with the run's writes. Otherwise the call is safe to repeat, as a read is,
// and the caller sends it. planCall refuses every other call. method is that of the handler.
func (m *Machine) planCall(
	ctx context.Context, method string, call turn.NestedCall, info turn.EffectInfo,
) (oneWay []byte, isOneWay bool, _ error) {
	// Register the connection. A row of the outbox names only the called group, and the sender
	// looks that name up among the registered connections.
	m.app.Callees.Add(call.Callee())

	// Plan learns from the callee's method options how to call it. The zero plan means that the
	// call is safe to repeat.
	switch plan, err := m.sender().Plan(ctx, call, info); {
	case err != nil:
		return nil, false, err
	case plan.OneWay != nil:
		oneWay, err = nested.EncodeCall(plan.OneWay)
		return oneWay, true, err
	case plan != turn.Plan{}:
		// This is a write. It would stay in effect if the run were discarded, and a second run
		// could send another request.
		return nil, false, errWritingCall(method, call.Callee().Name(), info.IsOrdinary)
	}
	return nil, false, nil
}

// errWritingCall returns the error for a handler that tries a writing call to another group. The
// handler is ordinary if isOrdinary is set, and otherwise primary-only.
func errWritingCall(method, group string, isOrdinary bool) error {
	if isOrdinary {
		return status.Errorf(codes.FailedPrecondition,
			"understudy: %s is an ordinary handler, which may run more than once, so it cannot make a writing call "+
				"to group %s; use a one-way method or an understudy.Task, or exempt the handler with "+
				"replica.WithDeterministic", method, group)
	}
	return status.Errorf(codes.FailedPrecondition,
		"understudy: primary-only method %s cannot make a writing call to group %s; "+
			"use a one-way method, or an understudy.Timer", method, group)
}
