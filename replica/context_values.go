package replica

// WithoutContextValues confirms that no writing handler needs a context value from the server's
// interceptors, unless the handler is ordinary.
//
// Deterministic handlers, primary-only handlers and ordered streams do not have the context of the
// RPC. A value that an interceptor has added, such as the authenticated user, is silently absent
// there. Serve therefore returns an error if the server has an interceptor of yours for such a
// method's kind of call, unary or streaming. Prefer [WithOrdinaryHandlers] if a handler needs such
// a value. Otherwise identify the caller with understudy.Principal, and add this option.
//
// Interceptors still run, and no replica executes a call that they reject. Replicated interceptors
// do not need the option, because their values reach the handler. Serve does not consider stats
// handlers, tap handles or HTTP middleware, although their values are absent too.
func WithoutContextValues() Option { return func(c *config) { c.Server.NoContextValues = true } }
