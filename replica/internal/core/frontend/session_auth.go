package frontend

import "errors"

var errNoSessionAuth = errors.New("replica: the server has interceptors, but session streams bypass them; " +
	"add server.WithUser(authenticate, user) or replica.WithSessionAuth; if anyone who can connect may open a " +
	"session, confirm that with server.WithoutSessionAuth() or, for replica.New, replica.WithoutSessionAuth()")

// CheckSessionAuth returns an error if the user's interceptors may be all that authenticates
// clients. A caller whom they reject could then still open sessions: for example, it could occupy
// the replicas' memory, and withhold requests from the backups to delay other clients. It must
// be called after Check.
func (s *Server) CheckSessionAuth() error {
	if s.config.Authenticate != nil { // set by replica.WithSessionAuth
		return nil
	}

	// A chain is nil if the server lacks even the library's interceptor, which fails every call, or
	// if Check could not read it from the gRPC server, and has logged a warning. Neither shows that
	// the user has interceptors. The flags onlyInterceptor and onlyStreamInterceptor mean that a
	// chain has only the library's.
	hasUnary := s.unaryChain != nil && !s.onlyInterceptor.Load()
	hasStream := s.streamChain != nil && !s.onlyStreamInterceptor.Load()
	if hasUnary || hasStream {
		return errNoSessionAuth
	}
	return nil
}
