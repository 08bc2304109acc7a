package orderstate

import "errors"

// Valid checks the invariants S1 to S4 of Source, a client's ordering state, for tests. Most
// concern pendingRemoteOrder, the runs that the client keeps in case a takeover needs them. It does
// not check past results of Accept.
func (s *Source) Valid() error {
	errs := []error{s.epochs.valid()}
	add := func(ok bool, invariant, format string, args ...any) {
		errs = append(errs, check(ok, invariant, format, args...))
	}
	add(s.epochs.newest() <= s.epoch, "S1", "in epoch %d, but has the start of epoch %d", s.epoch, s.epochs.newest())

	list := s.pendingRemoteOrder.all()
	held := OrderNum(0)
	if s.started {
		held = s.stable
	}
	newest := uint64(0)
	for i, r := range list {
		// The runs are sorted, and each has an entry that a takeover could need and that no other
		// run has.
		errs = append(errs, r.check())
		add(r.Last() > s.stable, "S3", "%v is retained below the stable point %d", r, s.stable)
		add(!s.epochs.superseded(r.Epoch, max(r.First, s.stable+1)), "S3", "%v is superseded", r)
		add(r.Epoch <= s.epoch, "S1", "%v is newer than epoch %d", r, s.epoch)
		add(i == 0 || byEpochAndFirst(list[i-1], r.Envelope) < 0, "S3", "%v is not sorted", list)
		add(!s.covered(i), "S3", "%v is redundant in %v with stable point %d", r, list, s.stable)

		// Recompute HeldUpTo: the runs of this epoch extend it until the first gap.
		if r.Epoch == s.epoch && r.First <= held+1 {
			held = max(held, r.Last())
		}

		// Runs are numbered by arrival, and r.newest must be at least the highest number up to r.
		// Multicast searches backwards for runs to reflect, and would otherwise stop too early.
		newest = max(newest, r.arrival)
		add(r.newest >= newest && r.arrival <= s.arrivals, "S2", "%v: arrival %d, newest %d, stored bound %d", r,
			r.arrival, newest, r.newest)
	}
	add(s.held == held, "S1", "runs cover up to %d, but held = %d", held, s.held)

	// An accepted reply is forgotten once it is stable, but not before Start has checked it for
	// loss.
	for a, k := range s.accepted {
		add(a <= s.epoch && (k > s.stable || !s.verified), "S4", "accepted %d in %d: stable %d, epoch %d", k, a,
			s.stable, s.epoch)
	}
	return errors.Join(errs...)
}

// covered reports whether every unstable entry of run i is in another run of its epoch.
func (s *Source) covered(i int) bool {
	list := s.pendingRemoteOrder.all()
	k := max(list[i].First, s.stable+1)
next:
	for k <= list[i].Last() {
		for j, o := range list {
			if j != i && o.Epoch == list[i].Epoch && o.First <= k && k <= o.Last() {
				k = o.Last() + 1
				continue next
			}
		}
		return false
	}
	return true
}
