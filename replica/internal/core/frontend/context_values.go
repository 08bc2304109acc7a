package frontend

import (
	"fmt"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// checkContextValues returns an error if the user's interceptors could add a context value that a
// writing handler would lack. Such a handler fails open: for example, it sees the user "" in every
// call, and lets one customer confirm the reservation of another. All replicas agree on that
// result, so nothing else would notice.
func (s *Server) checkContextValues() error {
	if s.config.NoContextValues {
		return nil
	}

	var affected []*executor.Method
	for m := range s.app.AllMethods() {
		hasContextOfRPC := m.ReadOnly || m.Ordinary
		if !hasContextOfRPC && s.isChainKnown(m) && s.hasUserInterceptors(m) {
			affected = append(affected, m)
		}
	}
	if len(affected) == 0 {
		return nil
	}

	slices.SortFunc(affected, func(a, b *executor.Method) int { return strings.Compare(a.Name, b.Name) })
	methods := affected[0].Name
	if len(affected) > 1 {
		methods += fmt.Sprintf(" (and %d more)", len(affected)-1)
	}
	return fmt.Errorf("replica: the server has interceptors, but the handler of %s would lack their context values, "+
		"such as the authenticated user; %s, or confirm with replica.WithoutContextValues that it needs none",
		methods, s.contextRemedy(affected[0]))
}

// isChainKnown reports whether Check has found a chain for m's kind of call. Without one, either
// the server has no interceptor at all, which fails every call, or the prober has logged a warning.
func (s *Server) isChainKnown(m *executor.Method) bool {
	if m.IsStreaming() {
		return s.streamChain != nil
	}
	return s.unaryChain != nil
}

// contextRemedy returns the advice for the error that Serve reports if the handler of m would not
// see the context values of the server's interceptors. It says how to make that handler an ordinary
// one, which does see them.
func (s *Server) contextRemedy(m *executor.Method) string {
	switch {
	case m.IsStreaming():
		return "replica.WithOrdinaryHandlers does not cover an ordered stream, so move its writes to a unary method"
	case m.PrimaryOnly:
		// The group compares this option, so it refuses a rolling upgrade that removes it.
		return "let replica.WithOrdinaryHandlers cover it instead of declaring it primary-only (in an existing " +
			"group, stop all replicas gracefully for that change, or roll out a new method in its place)"
	case s.app.Ordinary.IsEnabled:
		// The service has ordinary handlers, so the author has exempted this one.
		return "let replica.WithOrdinaryHandlers cover it instead of naming it in replica.WithDeterministic"
	default:
		return "make it ordinary with replica.WithOrdinaryHandlers, or server.WithOrdinaryHandlers for server.Main"
	}
}
