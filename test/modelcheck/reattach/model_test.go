package reattach

const (
	replicas            = 3
	everyone            = set(1<<replicas - 1)
	epochsPerGeneration = 16
)

// A set holds replicas or elections, by index.
type set uint8

func (s set) has(i uint8) bool { return s&(1<<i) != 0 }

// A record is the group's data in one store. Epoch 0 means that the store is empty.
type record struct {
	generation, epoch, evictions, primary uint8
	inSync                                set
	history                               set // the elections that led to this record
}

func (r record) isAheadOf(o record) bool { return r.epoch > o.epoch || r.evictions > o.evictions }

type replica struct {
	view      record // the last accepted record
	fence     uint8  // records of earlier generations are rejected
	plan      record // the record that this replica is about to write
	confirmed set    // the members that have accepted the plan's fence
}

// bounds holds the remaining number of each action.
type bounds struct{ elections, evictions, attempts, delayedReads, stops uint8 }

type state struct {
	stores   [3]record
	replicas [replicas]replica
	delayed  record // the result of a read that has not returned yet
	reader   uint8
	stopped  set
	left     bounds

	epoch     uint8 // the latest epoch in which a primary has served
	history   set   // of that epoch
	holders   set   // the replicas that hold every acknowledged write
	violation violation
}

type violation uint8

const (
	forkedHistory violation = iota + 1
	epochDecreased
	writeLost
	leaseOutlivedEpoch
)

func (v violation) String() string {
	return [...]string{"none", "forked history", "epoch decreased", "write lost", "lease outlived its epoch"}[v]
}

// A mutant names the rule that is broken. The empty string is the real protocol.
type mutant string

const (
	noFence          mutant = "members are not fenced"
	fenceAtReadStart mutant = "the fence is checked when a read starts"
	majority         mutant = "a majority of the members suffices"
	ignoreNewer      mutant = "a member's newer record is ignored"
	reuseGeneration  mutant = "a member accepts the same fence twice"
	noOffset         mutant = "epochs are plain revisions of the new store"
	repairOld        mutant = "automatic repair overwrites the old store"
	leaseFromOld     mutant = "lease renewal compares only primary and epoch"
	waiveRunning     mutant = "the operator excludes a running member"
	waiveNewer       mutant = "the operator excludes the only member that saw the last change"
)

func initial(b bounds) state {
	first := record{epoch: 5, inSync: everyone}
	s := state{stores: [3]record{first}, left: b, epoch: first.epoch, holders: everyone}
	for i := range s.replicas {
		s.replicas[i].view = first
	}
	return s
}

// successors calls visit for every state that follows s. A disabled action yields s itself.
func (m mutant) successors(s state, visit func(state)) {
	visit(m.finishRead(s))
	for i := range uint8(replicas) {
		if s.stopped.has(i) {
			continue
		}
		visit(stop(s, i))
		visit(plan(s, i))
		for j := range uint8(replicas) {
			visit(m.fence(s, i, j))
			visit(m.waive(s, i, j))
		}
		for k, rec := range s.stores {
			visit(m.write(s, i, k))
			if rec.epoch == 0 {
				break // the empty stores are interchangeable
			}
			visit(m.read(s, i, rec))
			visit(startRead(s, i, rec))
			visit(m.elect(s, i, k))
			visit(m.repair(s, i, k))
			for j := range uint8(replicas) {
				visit(evict(s, i, j, k))
			}
		}
	}
}

func stop(s state, i uint8) state {
	if s.left.stops > 0 {
		s.left.stops--
		s.stopped |= 1 << i
	}
	return s
}

// read executes and returns in one step. It also renews a primary's lease.
func (m mutant) read(s state, i uint8, rec record) state {
	r := s.replicas[i]
	current := rec.generation >= r.fence
	if (current || m == leaseFromOld) && rec.primary == i && rec.epoch == r.view.epoch && rec.epoch < s.epoch {
		s.violation = leaseOutlivedEpoch
	}
	if !current {
		return s
	}
	return accept(s, i, rec)
}

func startRead(s state, i uint8, rec record) state {
	if r := s.replicas[i]; s.left.delayedReads > 0 && rec.generation >= r.fence && rec != r.view {
		s.left.delayedReads--
		s.delayed, s.reader = rec, i
	}
	return s
}

func (m mutant) finishRead(s state) state {
	rec, i := s.delayed, s.reader
	s.delayed, s.reader = record{}, 0
	if rec.epoch == 0 || s.stopped.has(i) || rec.generation < s.replicas[i].fence && m != fenceAtReadStart {
		return s
	}
	return accept(s, i, rec)
}

// accept applies a record. If it names i as the primary, i serves and acknowledges a write.
func accept(s state, i uint8, rec record) state {
	r := &s.replicas[i]
	if r.view.isAheadOf(rec) {
		return s
	}
	r.view, r.fence = rec, max(r.fence, rec.generation)
	switch common := rec.history & s.history; {
	case rec.primary != i:
	case common != s.history && common != rec.history:
		s.violation = forkedHistory
	case common != s.history: // a deposed primary, whose writes its successor rejects
	case !s.holders.has(i):
		s.violation = writeLost
	default:
		s.epoch, s.history, s.holders = rec.epoch, rec.history, s.holders&rec.inSync
	}
	return s
}

func (m mutant) elect(s state, i uint8, k int) state {
	rec := &s.stores[k]
	if s.left.elections == 0 || rec.primary == i || !rec.inSync.has(i) {
		return s
	}
	s.left.elections--
	rec.inSync &^= 1 << rec.primary
	rec.primary, rec.history = i, rec.history|1<<s.left.elections
	rec.epoch = max(rec.epoch, rec.generation*epochsPerGeneration) + 1
	if m == noOffset {
		rec.epoch %= epochsPerGeneration
	}
	if rec.history&s.history == s.history && rec.epoch <= s.epoch {
		s.violation = epochDecreased
	}
	return s
}

// evict removes j in the store. The primary stops waiting for j once it has read the result.
func evict(s state, i, j uint8, k int) state {
	if rec := &s.stores[k]; s.left.evictions > 0 && rec.primary == i && j != i && rec.inSync.has(j) {
		s.left.evictions--
		rec.inSync &^= 1 << j
		rec.evictions++
	}
	return s
}

// plan starts an attempt, and abandons the replica's previous one.
func plan(s state, i uint8) state {
	if r := &s.replicas[i]; s.left.attempts > 0 && r.view.inSync.has(i) {
		s.left.attempts--
		r.fence++
		r.plan, r.confirmed = r.view, 1<<i
		r.plan.generation = r.fence
	}
	return s
}

func (m mutant) fence(s state, i, j uint8) state {
	r, peer := &s.replicas[i], &s.replicas[j]
	if !r.plan.inSync.has(j) || s.stopped.has(j) {
		return s
	}
	fresh := peer.fence < r.plan.generation || m == reuseGeneration && peer.fence == r.plan.generation
	if fresh && (!peer.view.isAheadOf(r.plan) || m == ignoreNewer) {
		r.confirmed |= 1 << j
	}
	if m != noFence {
		peer.fence = max(peer.fence, r.plan.generation)
	}
	return s
}

// waive is the operator's --without. Its conditions are the ones that the runbook states.
func (m mutant) waive(s state, i, j uint8) state {
	r := &s.replicas[i]
	if r.plan.inSync.has(j) && (s.stopped.has(j) || m == waiveRunning) &&
		(!s.replicas[j].view.isAheadOf(r.plan) || m == waiveNewer) {
		r.confirmed |= 1 << j
	}
	return s
}

func (m mutant) write(s state, i uint8, k int) state {
	r, rec := &s.replicas[i], &s.stores[k]
	confirmed := r.confirmed == r.plan.inSync || m == majority && r.confirmed != 1<<i
	if r.plan.epoch != 0 && confirmed && rec.generation < r.plan.generation && rec.epoch <= r.plan.epoch {
		*rec, r.plan, r.confirmed = r.plan, record{}, 0
	}
	return s
}

// repair is the primary's automatic repair of a rollback, which must not apply to a fenced store.
func (m mutant) repair(s state, i uint8, k int) state {
	if view := s.replicas[i].view; m == repairOld && view.primary == i && s.stores[k].generation < view.generation {
		s.stores[k] = view
	}
	return s
}
