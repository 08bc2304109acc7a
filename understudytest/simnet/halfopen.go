package simnet

// HalfOpen makes the existing connections between two hosts silently stop delivering data and EOF,
// like a NAT that has lost its state. New connections are not affected.
func (n *Network) HalfOpen(a, b string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for c := range n.conns {
		if c.isBetween(a, b) {
			c.halfOpen = true
		}
	}
}

// Dials returns the number of dial attempts on l, successful or not.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) Dials(l Link) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.dials[l]
}
