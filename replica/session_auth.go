package replica

// WithRequiredSessionAuth makes Serve refuse a server that has interceptors of the user's, unless
// the replica has [WithSessionAuth]. Package server passes it if clients need no certificate.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func WithRequiredSessionAuth() Option { return func(c *config) { c.NeedsSessionAuth = true } }
