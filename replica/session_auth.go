package replica

// WithoutSessionAuth confirms that session streams need no [WithSessionAuth]. Pass it if the server
// verifies the certificate of every client, or if anyone who reaches it may open a session.
//
// Each library client opens a session stream, which bypasses the server's interceptors. A caller
// whom they reject could use it to occupy the replicas' memory and delay other clients. So unless
// it listens only on loopback, [Replica.Serve] refuses a server that has interceptors of yours and
// neither option. This option removes no check that WithSessionAuth has set.
func WithoutSessionAuth() Option { return func(c *config) { c.AllowsOpenSessions = true } }

// WithRequiredSessionAuth extends the refusal that [WithoutSessionAuth] describes to a server on
// loopback. Package server passes it if clients need no certificate.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func WithRequiredSessionAuth() Option { return func(c *config) { c.NeedsSessionAuth = true } }
