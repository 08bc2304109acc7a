package replica

// Sessions is how many sessions this replica knows.
func (r *Replica) Sessions() int {
	return r.node.Status().Sessions
}

// Waiting is how many streams wait for their sessions.
func (r *Replica) Waiting() int {
	return r.node.Status().Waiting
}

// Build is which program the replica runs, for a test that has only one.
func WithBuild(b uint64) Option { return func(c *config) { c.Build = b } }
