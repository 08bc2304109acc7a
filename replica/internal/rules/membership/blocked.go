package membership

import (
	"cmp"
	"slices"
	"time"
)

// BlockedClients returns how many clients are blocked: they reach an in-sync backup, and have told
// it that the primary does not answer them. A client reports to every backup, so this is the
// largest count of any backup, not the sum.
func (tr *Tracker) BlockedClients(now time.Duration) (n int) {
	for _, p := range tr.Peers {
		n = max(n, tr.blockedAt(p, now))
	}
	return n
}

// blockedAt returns the number of blocked clients that p reports, or 0 unless p is in-sync and
// connected.
func (tr *Tracker) blockedAt(p *Peer, now time.Duration) int {
	if p.stage != InSync || !tr.isConnected(p, now) {
		return 0
	}
	return p.stream.report.BlockedClients
}

// BetterReached returns the names of the backups that more blocked clients reach than the given
// number of clients reach the primary, best first. Successor decides whether they may take over.
func (tr *Tracker) BetterReached(reaching int, now time.Duration) (names []string) {
	var better []*Peer
	for _, p := range tr.Peers {
		if tr.blockedAt(p, now) > reaching {
			better = append(better, p)
		}
	}
	slices.SortFunc(better, func(p, q *Peer) int {
		return cmp.Or(cmp.Compare(tr.blockedAt(q, now), tr.blockedAt(p, now)), tr.compareSuccessors(p, q, Handover{}))
	})
	for _, p := range better {
		names = append(names, p.Member.Name)
	}
	return names
}
