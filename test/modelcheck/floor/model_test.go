package floor

// writes is a set of writes, one bit each. A log is the set of writes in it.
type writes uint8

const (
	effectWrite writes = 1 // its handler has a side effect
	lastWrite   writes = 2
)

func (w writes) has(other writes) bool { return w&other == other }

type replica struct {
	down, destroyed, isolated bool
	log, checkpoint           writes
	epoch                     uint8 // the last epoch in which it was a backup or the primary
	inSync                    bool  // etcd lists its name
	recoverable               bool  // its disk belongs to the incarnation that etcd lists
	following                 bool  // it has a stream to the primary
	required, retained        bool  // the primary waits for its acks; it failed but stays in-sync
	joining                   bool  // it has restored a snapshot, and waits for admission
}

func (r replica) reachable() bool { return !r.down && !r.isolated }
func (r replica) eligible() bool  { return r.inSync && r.recoverable }

type state struct {
	replicas            [3]replica
	primary             int8
	serving, registered bool // the primary is running; its etcd registration has not expired
	epoch, faults       uint8
	next, acked, effect writes
	diskLost, revoked   bool
	violation           property // the property violated by the step that led here
}

// variant names the rule that a model breaks.
type variant string

const (
	correct          variant = ""
	admissionOnly    variant = "MinInSync is checked only when a request is admitted"
	evictBelowFloor  variant = "replies wait, but failed members are evicted"
	evictBeforeAdmit variant = "retained members are evicted before the joiner is admitted"
	dropFormer       variant = "an election always removes the former primary"
	forgetFormer     variant = "a joiner's journal forgets its former incarnation"
	releaseRetained  variant = "a retained member leaves the required set"
	joinNeedsStable  variant = "a joiner waits for the stable point"
	joinNeedsEvicted variant = "a joiner waits for the eviction of its former incarnation"
	yieldToBehind    variant = "a candidate yields to a peer that is behind its checkpoint"
	effectWaits      variant = "a side effect always waits for retained members"
	effectIgnores    variant = "a side effect ignores retained members"
	campaignOnTimer  variant = "a retained member campaigns while the primary is registered"
	peersSuffice     variant = "two isolated backups can confirm a primary failure for each other"
)

// neverYield lets a candidate that has not restarted take over even if its log ends before a peer's
// checkpoint. This variant is safe, because no write beyond that log was acknowledged.
const neverYield variant = "a candidate does not yield to a checkpoint"

type model struct {
	minInSync int
	maxFaults uint8
	variant   variant
}

// stepFunc receives a possible step: its name, and the change that it makes to the state and to the
// replica that takes it.
type stepFunc func(name string, change func(*state, *replica))

func initial() state {
	r := replica{inSync: true, recoverable: true, following: true, required: true}
	return state{replicas: [3]replica{r, r, r}, serving: true, registered: true, next: 1}
}

// normalize clears the fields that cannot affect later steps, so that equivalent states are equal.
func (s *state) normalize() {
	for i := range s.replicas {
		r := &s.replicas[i]
		if !s.serving {
			r.following, r.required, r.retained, r.joining = false, false, false, false
		}
		if !r.eligible() && !r.following {
			r.log, r.checkpoint, r.epoch, r.recoverable = 0, 0, 0, false
		}
	}
	old := *s
	for i, r := range old.replicas { // only the order of epochs matters
		s.replicas[i].epoch = uint8(old.count(func(other replica) bool { return other.epoch < r.epoch }))
	}
	s.epoch = uint8(old.count(func(r replica) bool { return r.epoch < old.epoch }))
}

func (s state) count(match func(replica) bool) (n int) {
	for _, r := range s.replicas {
		if match(r) {
			n++
		}
	}
	return n
}

func (s state) log() writes { return s.replicas[s.primary].log }

func (s state) available() int {
	return s.count(func(r replica) bool { return r.inSync && !r.retained })
}

// inTurn reports whether a handler waits to run its side effect, which prevents a snapshot.
func (s state) inTurn() bool { return s.log().has(effectWrite) && s.effect == 0 }

// replicated reports whether all required replicas that are not exempt have the primary's log.
func (s state) replicated(exempt func(replica) bool) bool {
	return s.count(func(r replica) bool {
		return r.required && !exempt(r) && (r.joining || r.epoch != s.epoch || !r.log.has(s.log()))
	}) == 0
}

func none(replica) bool         { return false }
func isRetained(r replica) bool { return r.retained }
func isInSync(r replica) bool   { return r.inSync }

func (m model) environment(s state, i int8, step stepFunc) {
	r := s.replicas[i]
	if r.down && !r.destroyed {
		step("restart", func(_ *state, r *replica) { r.down = false })
	}
	if r.isolated {
		step("heal", func(_ *state, r *replica) { r.isolated = false })
	}
	if i == s.primary && !s.serving && s.registered {
		step("registration expires", func(s *state, _ *replica) { s.registered = false })
	}
	if s.faults == m.maxFaults {
		return
	}
	if !r.down {
		step("crash", func(s *state, r *replica) {
			s.faults++
			r.down, r.isolated, r.following, r.joining = true, false, false, false
			s.serving = s.serving && i != s.primary
		})
	}
	if r.reachable() && i != s.primary {
		step("isolate", func(s *state, r *replica) {
			s.faults++
			r.isolated, r.following, r.joining = true, false, false
		})
	}
	if !r.down || s.diskLost {
		return
	}
	loseDisk := func(s *state, r *replica) {
		s.faults++
		s.diskLost, r.log, r.checkpoint, r.epoch, r.recoverable = true, 0, 0, 0, false
	}
	step("lose disk", loseDisk)
	if m.minInSync < len(s.replicas) {
		step("lose machine", func(s *state, r *replica) { loseDisk(s, r); r.destroyed = true })
	}
}

func (m model) serve(s state, step stepFunc) {
	if s.next <= lastWrite && !s.inTurn() && s.available() >= m.minInSync {
		step("write", func(s *state, r *replica) { r.log, s.next = r.log|s.next, s.next<<1 })
	}
	switch {
	case !s.replicated(none), s.count(isInSync) < m.minInSync && m.variant != admissionOnly:
	case s.inTurn():
		step("run side effect", func(s *state, _ *replica) { s.effect = effectWrite })
	case !s.acked.has(s.log()):
		step("acknowledge", func(s *state, p *replica) {
			s.acked |= p.log
			if s.count(func(r replica) bool { return r.log.has(p.log) }) < m.minInSync {
				s.violation = tooFewCopies
			}
		})
	}
}

func evict(_ *state, r *replica) {
	r.inSync, r.recoverable, r.required, r.retained = false, false, false, false
}

// manage lists the steps that a serving primary can take for replica r: replicate to it, evict it,
// keep it in-sync after a failure, admit it to the in-sync set, or accept its connection.
func (m model) manage(s state, r replica, step stepFunc) {
	if r.following {
		step("replicate", func(s *state, r *replica) { r.log = s.log() })
	}
	if (r.inSync || r.required) && (!r.following || r.joining) {
		remaining := s.available()
		if r.inSync && !r.retained {
			remaining--
		}
		replaced := m.variant == evictBeforeAdmit && s.count(func(r replica) bool { return r.joining }) > 0
		if remaining >= m.minInSync || replaced || m.variant == admissionOnly || m.variant == evictBelowFloor {
			step("evict", evict)
		} else {
			step("retain", func(_ *state, r *replica) { r.retained, r.required = true, m.variant != releaseRetained })
		}
	}
	if r.joining && r.log == s.log() && s.replicated(isRetained) &&
		(m.variant != joinNeedsStable || s.replicated(none)) {
		step("admit", func(_ *state, r *replica) {
			r.inSync, r.recoverable, r.required, r.retained, r.joining = true, true, true, false, false
		})
	}
	if r.reachable() && !r.following {
		m.connect(s, r, step)
	}
}

func (m model) connect(s state, r replica, step stepFunc) {
	if r.eligible() && s.log().has(r.log) && r.log.has(s.replicas[s.primary].checkpoint) {
		step("resume", func(s *state, r *replica) {
			r.following, r.required, r.retained, r.epoch = true, true, false, s.epoch
		})
	}
	switch {
	case r.inSync && (!r.retained || m.variant == joinNeedsEvicted):
	case !s.inTurn():
		step("restore snapshot", func(s *state, r *replica) {
			r.log, r.checkpoint, r.epoch, r.following, r.joining = s.log(), s.log(), s.epoch, true, true
			r.recoverable = r.inSync && m.variant != forgetFormer
		})
	case s.replicated(isRetained) && m.variant != effectWaits:
		step("run side effect for joiner", func(s *state, _ *replica) {
			s.effect = effectWrite
			for i, r := range s.replicas {
				if r.retained && !r.log.has(s.log()) && m.variant != effectIgnores {
					s.replicas[i].inSync, s.revoked = false, true
				}
			}
		})
	}
}

// mayCampaign models the pre-vote: whether r may start an election. The client confirms the
// primary's failure if it can reach r but not the primary.
func (m model) mayCampaign(s state, r replica) bool {
	switch {
	case r.down || !r.eligible():
		return false
	case !s.serving:
		return !r.isolated || !s.registered
	case m.variant == peersSuffice:
		return r.isolated && s.count(func(r replica) bool { return r.isolated && r.inSync }) == 2
	}
	return m.variant == campaignOnTimer && r.isolated && r.retained
}

func (m model) campaign(s state, i int8, step stepFunc) {
	c := s.replicas[i]
	log := c.log
	var behind []int
	for k, p := range s.replicas {
		switch {
		case c.isolated || !p.reachable() || !p.eligible():
		case !p.log.has(c.checkpoint) && m.variant != yieldToBehind:
			behind = append(behind, k)
		case !c.log.has(p.checkpoint) && m.variant == neverYield && p.log.has(c.log):
		case !c.log.has(p.checkpoint), p.epoch > c.epoch && !p.log.has(c.log):
			return // no takeover: the candidate defers to peer p, whose checkpoint or epoch is newer
		case p.epoch >= c.epoch && p.log.has(log):
			log = p.log
		}
	}
	step("take over", func(s *state, c *replica) {
		if s.serving {
			s.violation = primaryDeposed
		}
		if i != s.primary && (s.count(isInSync) > m.minInSync || m.variant == dropFormer) {
			evict(s, &s.replicas[s.primary])
		}
		for _, k := range behind {
			evict(s, &s.replicas[k])
			s.revoked = true
		}
		for k := range s.replicas {
			r := &s.replicas[k]
			r.required, r.retained, r.following, r.joining = r.inSync, false, false, false
		}
		s.epoch++
		s.primary, s.serving, s.registered, c.log, c.epoch = i, true, true, log, s.epoch
	})
}

// steps lists all steps of replica i.
func (m model) steps(s state, i int8, step stepFunc) {
	m.environment(s, i, step)
	switch {
	case !s.serving || s.replicas[s.primary].isolated:
	case i == s.primary:
		m.serve(s, step)
	default:
		m.manage(s, s.replicas[i], step)
	}
	if m.mayCampaign(s, s.replicas[i]) {
		m.campaign(s, i, step)
	}
}
