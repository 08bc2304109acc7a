package simnet

// Refuse resets the connections between a link's hosts, and makes dials from l.From to l.To fail
// with "connection refused" until Heal, like a firewall's reject rule. l.To can still dial l.From.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) Refuse(l Link) {
	n.mu.Lock()
	n.refused[l] = true
	n.mu.Unlock()
	n.Reset(l.From, l.To)
}

// ResetEnd resets the connections between two hosts at the first host only. They stay half-open at
// peer, which receives neither data nor an error. New connections are not affected.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) ResetEnd(host, peer string) {
	n.HalfOpen(host, peer)
	n.mu.Lock()
	var ends []*conn
	for c := range n.conns {
		if c.local == host && c.remote == peer {
			ends = append(ends, c)
		}
	}
	n.mu.Unlock()
	for _, c := range ends {
		_ = c.Close()
	}
}
