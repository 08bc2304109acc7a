package replica

// Sessions returns the number of open sessions.
func (r *Replica) Sessions() int {
	return r.node.Status().Sessions
}

// Waiting returns the number of client streams that are waiting for their session to open.
func (r *Replica) Waiting() int {
	return r.node.Status().Waiting
}

// WithBuild overrides the build ID, so that one test binary can simulate several builds.
func WithBuild(b uint64) Option { return func(c *config) { c.Build = b } }
