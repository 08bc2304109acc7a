package differential

import (
	"context"
	"fmt"
	"net"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica"
)

// drawOrdinary gives some scripts ordinary handlers. A few of their writes stay deterministic or
// primary-only. Such a script often has a recovery interceptor and a handler that panics.
func (g *generator) drawOrdinary() {
	if !g.percent(50) {
		return
	}

	for i, c := range g.script.Calls {
		if c.Kind != Unary || c.Class == ReadOnly {
			continue
		}
		g.maybe(85, func(s *Script) { s.Calls[i].Class = Ordinary })
		g.maybe(8, func(s *Script) {
			s.Calls[i].Result.Panic = true
			if !s.has("recovery") {
				at := g.IntN(len(s.ServerInterceptors) + 1)
				s.ServerInterceptors = slices.Insert(s.ServerInterceptors, at, "recovery")
			}
		})
	}
}

// ordinaryOptions returns the options that make exactly the calls of the class Ordinary ordinary.
func (s Script) ordinaryOptions() []replica.Option {
	hasOrdinary := slices.ContainsFunc(s.Calls, func(c Call) bool { return c.Class == Ordinary })
	if !hasOrdinary {
		return []replica.Option{replica.WithoutContextValues()}
	}

	opts := []replica.Option{replica.WithOrdinaryHandlers()}
	for i, c := range s.Calls {
		if c.Class == Ordered && c.Kind == Unary {
			opts = append(opts, replica.WithDeterministic(fullMethod(c, i)))
		}
		if !c.Class.hasContextOfRPC() {
			opts = append(opts, replica.WithoutContextValues())
		}
	}
	return opts
}

// recordContext records what only the context of an RPC has: the value of the interceptor "auth",
// the peer, the headers that are not replicated, and the deadline.
func (h *handler) recordContext() {
	var host string
	if p, ok := peer.FromContext(h.ctx); ok {
		host, _, _ = net.SplitHostPort(p.Addr.String()) // an error leaves it empty, which is a difference
	}
	md, _ := metadata.FromIncomingContext(h.ctx)
	h.record(fmt.Sprintf("user=%v peer=%s token=%q password=%q", h.ctx.Value(userKey{}), host, md[tokenHeader],
		md[passwordHeader]))

	// A call without a deadline gets one; see defaultTimeout.
	if h.call.Timeout > 0 {
		deadline, ok := h.ctx.Deadline()
		h.record(fmt.Sprint("has the call's deadline: ", ok && time.Until(deadline) <= h.call.Timeout))
	}
}

// describePanic is the handler of the interceptor "recovery". It shows the client the panic's
// value, and whether the stack leads to its origin. For other handlers, a group fails the call with
// the same code and its own text; see unseenPanic and streamPanic.
func describePanic(ctx context.Context, p any) error {
	method, _ := grpc.Method(ctx)
	isUnaryRead := strings.Contains(method, string(ReadOnly)+string(Unary))
	if !isUnaryRead && !strings.Contains(method, string(Ordinary)) {
		return status.Error(codes.Internal, "panic")
	}

	hasOrigin := strings.Contains(string(debug.Stack()), "differential.Result.err(")
	return status.Errorf(codes.Internal, "%s%T %[2]v, with its stack: %t", scriptPrefix, p, hasOrigin)
}
