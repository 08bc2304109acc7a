package orderstate

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

// Source is the client's protocol state for one session. It collects announcements from replies
// (the second loop of FIG. 9) and reflects them to the backups (the second loop of FIG. 8).
//
// Invariants:
//
//	S1  A reply is accepted only in the acknowledged epoch, and only if every entry up to it is
//	    held or known to be stable.
//	S2  An announcement is retained until it is stable or superseded.
//	S3  No announcement in pendingRemoteOrder is redundant within its epoch.
//	S4  No reply is accepted until the epoch is known to include all accepted and stable entries.
type Source struct {
	epoch   Epoch
	started bool // the epoch's first orderNum is known
	first   OrderNum
	// verified means that this epoch is known to include all previously accepted replies.
	verified bool
	stable   OrderNum // persists across epochs
	// stableIn is the epoch whose primary reported stable. Later epochs must start above stable.
	stableIn Epoch
	// deferredStable is the highest stable point received while unverified. Start applies it.
	deferredStable OrderNum
	held           OrderNum // the result of HeldUpTo
	epochs         epochTable
	// pendingRemoteOrder holds batches of uncommitted order entries, sorted by epoch and position.
	pendingRemoteOrder window[pendingRun]
	arrivals           uint64
	// accepted holds, per epoch, the order number of the last uncommitted reply that was returned
	// to the application. It is used to detect that a failover has lost such a reply.
	accepted map[Epoch]OrderNum
	number   uint64 // version of the required set
	required []Replica
	acked    map[Replica]OrderNum // acknowledgements in the current epoch
	quorum   OrderNum             // see LearnQuorum
}

// pendingRun is a batch of order entries to forward to the replicas. Batches are numbered on
// arrival, so that each stream only has to remember the highest number that it has sent.
type pendingRun struct {
	Announcement
	arrival uint64
	// newest is at least the highest arrival up to this list element. It bounds Multicast's search.
	newest uint64
}

// NewSource returns the state of a source that has acknowledged no epoch yet.
func NewSource() *Source {
	return &Source{accepted: map[Epoch]OrderNum{}, acked: map[Replica]OrderNum{}}
}

// Epoch returns the highest epoch that the source has acknowledged.
func (s *Source) Epoch() Epoch { return s.epoch }

// Stable returns the last known stable point.
func (s *Source) Stable() OrderNum { return s.stable }

// Accepted returns the highest order number of an accepted reply that is not known to be stable,
// or 0 if there is none.
func (s *Source) Accepted() (last OrderNum) {
	for _, k := range s.accepted {
		last = max(last, k)
	}
	return last
}

// NewEpoch acknowledges epoch e and fences older epochs. It reports whether e is new, in which case
// the caller must drop the replies that it has not accepted and retry their calls.
func (s *Source) NewEpoch(e Epoch) bool {
	if e <= s.epoch {
		return false
	}

	s.epoch = e
	s.started = false
	s.first = 0
	if !without(r2HeldFromZero) {
		s.held = 0
	}

	// A client that has observed nothing can have lost nothing. Any other must wait for Start.
	s.verified = len(s.accepted) == 0 && s.stable == 0
	s.deferredStable = 0

	// The required set and its acknowledgements count only in their own epoch.
	s.number = 0
	s.required = nil
	s.quorum = 0
	if !without(r1bInEpoch) {
		clear(s.acked)
	}
	return true
}

// Start records the start of the acknowledged epoch, the starts of earlier epochs and the stable
// point, and drops superseded announcements. It returns a [LostError] if the epoch discards an
// accepted or stable entry. That error is permanent: no more replies are accepted, and the caller
// must end the session. Other errors change nothing.
func (s *Source) Start(e Epoch, first, stable OrderNum, earlier []Start) error {
	if e != s.epoch {
		return &FencedError{Epoch: e, Acknowledged: s.epoch}
	}

	starts := slices.DeleteFunc(slices.Clone(earlier), func(st Start) bool {
		return st.Epoch > e || without(i5AnyEpoch)
	})
	if err := s.learn(first, append(starts, Start{e, first})...); err != nil {
		return err
	}
	if err := s.lost(); err != nil {
		return err
	}

	s.verified = true
	s.LearnStable(e, max(stable, s.deferredStable))
	s.forgetStable()
	return nil
}

// learn records the first order numbers of epochs. starts must include the current epoch. first is
// that epoch's start. It drops the retained entries that the epochs discard. Stable entries are the
// same in every epoch, so a new epoch begins with those counted as held.
func (s *Source) learn(first OrderNum, starts ...Start) error {
	table, err := s.epochs.with(starts...)
	if err != nil {
		return err
	}
	s.epochs = table
	s.pendingRemoteOrder.deleteFunc(s.obsolete)

	if !s.started {
		s.started = true
		s.first = first
		if !without(r2HeldFromZero) {
			s.held = s.stable
		}
	}
	return nil
}

// lost returns a LostError if a failover has discarded an entry whose reply this client has
// returned to its caller, or that it knew to be stable. Start calls it for each new epoch. An entry
// is discarded (superseded) if a later epoch starts at or before its order number.
func (s *Source) lost() error {
	// s.accepted maps each epoch to the order number of its last returned reply. Report the highest
	// that is lost, whatever the order of the map.
	var lost *LostError
	for a, k := range s.accepted {
		if s.epochs.superseded(a, k) && (lost == nil || k > lost.OrderNum) {
			lost = &LostError{OrderNum: k, Epoch: a}
		}
	}

	// s.accepted omits the replies that have become stable, so also check the last stable entry,
	// which epoch stableIn has reported. Its loss is the more serious one, and takes precedence.
	if s.epochs.superseded(s.stableIn, s.stable) && s.stable > 0 && !without(i5Stable) {
		lost = &LostError{OrderNum: s.stable, Epoch: s.stableIn, Stable: true}
	}

	if lost == nil {
		return nil
	}
	return lost
}

// Receive adds an announcement to pendingRemoteOrder (the second loop of FIG. 9). Call it even if
// the reply that carried it will not be accepted. It may precede Start. Empty announcements and
// those from other epochs are ignored. An error changes nothing.
func (s *Source) Receive(a Announcement) error {
	if a.Epoch != s.epoch || a.Count == 0 {
		return nil
	}
	if err := a.check(); err != nil {
		return err
	}

	if s.started {
		if a.EpochFirst != s.first {
			return fmt.Errorf("orderstate: run starts epoch %d at %d, but its known start is %d", a.Epoch,
				a.EpochFirst, s.first)
		}
		s.insert(a)
		return nil
	}

	// The announcement has overtaken Start, and carries the epoch's start itself.
	if err := s.learn(a.EpochFirst, Start{a.Epoch, a.EpochFirst}); err != nil {
		return err
	}
	s.insert(a)
	return nil
}

// LearnStable records that the primary of epoch e has reported the entries up to stable as stable.
// A client keeps the runs that it receives in pendingRemoteOrder, in case a takeover needs them,
// and can now drop those up to that point. It ignores old reports and other epochs; 0 is no epoch.
func (s *Source) LearnStable(e Epoch, stable OrderNum) {
	if e != s.epoch || e == 0 || stable <= s.stable {
		return
	}

	// Wait until Start has verified that this epoch includes every reply that the client has
	// accepted. The epoch may have given such a reply's order number to another entry, and
	// forgetting the reply as stable would hide its loss.
	if !s.verified {
		s.deferredStable = max(s.deferredStable, stable)
		return
	}

	s.stable = stable
	s.stableIn = e
	s.forgetStable()

	// Within an epoch the runs are sorted, so the obsolete ones come first.
	list := s.pendingRemoteOrder.all()
	n := 0
	for n < len(list) && s.obsolete(n, list[n]) {
		n++
	}
	s.pendingRemoteOrder.drop(n)
	if n < len(list) && list[n].Epoch != s.epoch { // a run of an older epoch ended the scan; check the rest too
		s.pendingRemoteOrder.deleteFunc(s.obsolete)
	}

	// s.held is the entry up to which the client has the order without a gap, once it knows where
	// the epoch starts. Stable entries count, and may close the gap before runs that it already
	// has.
	if s.started && stable > s.held {
		s.held = stable
		s.extend(s.base())
	}
}

// forgetStable stops tracking accepted replies and epoch starts for entries that are now committed.
// It does nothing until Start has verified that the current epoch lost none of them.
func (s *Source) forgetStable() {
	// Start needs the accepted replies to detect a loss.
	if !s.verified {
		return
	}
	for a, k := range s.accepted {
		if k <= s.stable {
			delete(s.accepted, a)
		}
	}
	s.epochs.prune(s.stable)
}

// obsolete reports whether r, element i of pendingRemoteOrder, can be dropped: each of its entries
// is committed, was discarded by a later epoch, or is repeated in the next element.
func (s *Source) obsolete(i int, r pendingRun) bool {
	if r.Last() <= s.stable || s.epochs.superseded(r.Epoch, max(r.First, s.stable+1)) {
		return true
	}

	// If the next run starts within or just after the stable entries, it has all unstable entries
	// of r.
	list := s.pendingRemoteOrder.all()
	return i+1 < len(list) && list[i+1].Epoch == r.Epoch && list[i+1].First-1 <= s.stable
}

// insert adds run a, of the current epoch, to the runs that the client keeps for a takeover
// (pendingRemoteOrder). It keeps no run whose entries are all stable or in other runs of that
// epoch. For example, adding [3..6] to [1..2] [2..4] [6..8] drops [2..4].
//
// The runs of an epoch are sorted and none contains another, so both their first and their last
// entries ascend. Only the neighbours of the new run therefore need checking.
func (s *Source) insert(a Announcement) {
	list := s.pendingRemoteOrder.all()
	base := s.base() // the index of the current epoch's first run
	at, _ := slices.BinarySearchFunc(list, a.Envelope, byEpochAndFirst)

	last := func(i int) OrderNum { // the last entry covered by the runs before i
		if i == base {
			return s.stable
		}
		return max(s.stable, list[i-1].Last())
	}

	// Concurrent replies repeat each other's entries, so the new run often adds nothing.
	isInEarlierRuns := last(at) >= a.Last()
	isInNextRun := at < len(list) && list[at].First == a.First && list[at].Last() >= a.Last()
	if isInEarlierRuns || isInNextRun {
		return
	}

	// The new run replaces list[at:end]. Begin with the runs that it contains.
	end := at
	for end < len(list) && list[end].Last() <= a.Last() {
		end++
	}

	// If it contains none, and there is no gap between its neighbours, those have all of its
	// entries.
	if end == at && at < len(list) && list[at].First-1 <= last(at) {
		return
	}

	// A neighbour is redundant if the new run reaches the entries on that neighbour's other side.
	if at > base && a.First-1 <= last(at-1) {
		at--
	}
	if end+1 < len(list) && list[end+1].First-1 <= a.Last() {
		end++
	}

	s.arrivals++
	s.pendingRemoteOrder.replace(at, end, pendingRun{a, s.arrivals, s.arrivals})

	// Runs are numbered by arrival, and newest bounds those numbers up to each element. Multicast
	// searches backwards for runs to reflect, and stops where newest is one that it has already
	// sent. It must not stop before it reaches this run.
	list = s.pendingRemoteOrder.all()
	for i := at + 1; i < len(list); i++ {
		list[i].newest = s.arrivals
	}

	s.extend(at) // the new run may have closed a gap in the entries that the client holds
}

// extend advances s.held to the end of the gap-free entries in pendingRemoteOrder, from index i on.
func (s *Source) extend(i int) {
	list := s.pendingRemoteOrder.all()
	for ; i < len(list) && list[i].First-1 <= s.held; i++ {
		s.held = max(s.held, list[i].Last())
	}
}

// base returns the index in pendingRemoteOrder at which the acknowledged epoch begins.
func (s *Source) base() int {
	base, _ := slices.BinarySearchFunc(s.pendingRemoteOrder.all(), Envelope{Epoch: s.epoch}, byEpochAndFirst)
	return base
}

func byEpochAndFirst(r pendingRun, e Envelope) int {
	return cmp.Or(cmp.Compare(r.Epoch, e.Epoch), cmp.Compare(r.First, e.First))
}

// HeldUpTo returns the order number up to which every entry of the acknowledged epoch is held or
// known to be stable. It is 0 while the epoch's start is unknown.
func (s *Source) HeldUpTo() OrderNum { return s.held }

// PendingRemoteOrder returns the batches of order entries that the client has received and does not
// know to be committed, sorted by epoch and order number (the list of that name in ¶100).
func (s *Source) PendingRemoteOrder() []Announcement {
	list := make([]Announcement, s.pendingRemoteOrder.len())
	for i, r := range s.pendingRemoteOrder.all() {
		list[i] = r.Announcement
	}
	return list
}

// Multicast returns the order entries not yet forwarded to one replica, and a new cursor (FIG. 8,
// second loop). reflected is the previous cursor for that replica, or 0 on a new stream. Unlike in
// the figure, forwarded entries stay in pendingRemoteOrder until they are committed. The cursor
// counts batches in order of arrival, but the list is sorted by position. An element's field newest
// bounds the arrivals up to it, so the backward search can stop early.
func (s *Source) Multicast(reflected uint64) (destOrderInfo []Announcement, now uint64) {
	list := s.pendingRemoteOrder.all()
	from := len(list)
	n := 0
	for from > 0 && list[from-1].newest > reflected { // recent arrivals are usually at the end
		from--
		if list[from].arrival > reflected {
			n++
		}
	}
	if n == 0 {
		return nil, s.arrivals
	}

	destOrderInfo = make([]Announcement, 0, n)
	for _, r := range list[from:] {
		if r.arrival > reflected {
			destOrderInfo = append(destOrderInfo, r.Announcement)
		}
	}
	return destOrderInfo, s.arrivals
}

// Reply holds the fields of a reply that Accept needs.
type Reply struct {
	Epoch    Epoch
	OrderNum OrderNum // 0 if the call has no log entry
	Number   uint64   // version of the required set
	Stable   bool     // all required backups must acknowledge the entry
}

// Decision is the result of [Source.Accept].
type Decision uint8

const (
	// Wait means that the reply cannot be accepted yet.
	Wait Decision = iota
	// Accept means that the reply is accepted and can be returned to the application.
	Accept
	// Drop means that the reply is not from the acknowledged epoch. Retry the call.
	Drop
)

func (d Decision) String() string { return [...]string{"wait", "accept", "drop"}[d] }

// Accept decides whether the client may return reply r to the application. That requires the order
// of all earlier entries and, at the level Stable (r.Stable), acknowledgements from the required
// backups. After Wait, call it again whenever s changes. After Drop, retry the call.
func (s *Source) Accept(r Reply) Decision {
	// A deposed primary may still reply. This client has reported its entries to the successor, so
	// the caller would see a result that the new epoch omits (the fencing rule).
	isFenced := r.Epoch != s.epoch && !without(r9Source)
	if isFenced || r.Epoch == 0 { // no primary has the epoch 0
		return Drop
	}
	if r.OrderNum == 0 { // the call has no log entry, so there is nothing to wait for
		return Accept
	}

	// The reply depends on all earlier entries, but this client has them only up to s.held. If the
	// primary crashed now, the client could not give them to the successor, which would execute the
	// requests in another order and with other results (the order-before-reply rule).
	if s.held < r.OrderNum && !without(r1) {
		return Wait
	}

	// Wait until Start has verified that this epoch includes the results that the client accepted
	// earlier. If one is lost, the caller must receive DataLoss, and not a reply from a state
	// without that write.
	if !s.verified {
		return Wait
	}

	// Until the backups hold the entry, a crash of both the primary and this client would lose a
	// write on which the caller has acted (the stable acknowledgement rule).
	needsBackups := r.Stable && max(s.stable, s.quorum) < r.OrderNum
	if needsBackups && !s.acknowledged(r) && !without(r1b) {
		return Wait
	}

	// Remember the reply until it is stable, so that lost can detect an epoch that omits it.
	if r.OrderNum > s.stable {
		s.accepted[r.Epoch] = max(s.accepted[r.Epoch], r.OrderNum)
	}
	return Accept
}

// acknowledged reports whether every required backup has acknowledged the entry of reply r (the
// stable acknowledgement rule). It is false if the client's list of those backups is older than
// r's. s.number is the version of that list, or 0 if none has arrived in this epoch.
func (s *Source) acknowledged(r Reply) bool {
	// An older list may omit a new member, which could be elected without the entry.
	if s.number == 0 || s.number < r.Number {
		return false
	}
	for _, m := range s.required {
		if s.acked[m] < r.OrderNum {
			return false
		}
	}
	return true
}

// Acknowledge records that replica m holds the log up to k. It ignores other epochs.
func (s *Source) Acknowledge(m Replica, e Epoch, k OrderNum) {
	if (e == s.epoch || without(r1bInEpoch)) && k > s.acked[m] {
		s.acked[m] = k
	}
}

// LearnQuorum records that the primary of epoch e has counted enough copies of the entries up to k
// (the disk quorum rule). Their replies then need no acknowledgements, but the source retains the
// entries until they are stable. It ignores other epochs.
func (s *Source) LearnQuorum(e Epoch, k OrderNum) {
	if e == s.epoch {
		s.quorum = max(s.quorum, k)
	}
}

// Require records which backups must acknowledge entries. number is the version of that list. Lists
// from other epochs and older versions are ignored.
func (s *Source) Require(e Epoch, number uint64, members []Replica) {
	if e == s.epoch && number > s.number {
		s.number = number
		s.required = slices.Clone(members)
	}
}

// Required returns the version and members of the required set, or zero values if none was received
// in this epoch. The caller must not modify members.
func (s *Source) Required() (number uint64, members []Replica) { return s.number, s.required }

// LostError reports that a new epoch discarded an accepted reply, which takes two simultaneous
// faults. The application must be notified. If Stable is set, the lost entry was stable: either the
// new primary was not in-sync, as after restoring etcd, or all replicas crashed before writing the
// entry to disk.
type LostError struct {
	OrderNum OrderNum
	Epoch    Epoch
	Stable   bool
}

func (e *LostError) Error() string {
	if e.Stable {
		return fmt.Sprintf("orderstate: entry %d was stable in epoch %d, but is lost: the new primary was not "+
			"in-sync, or all replicas crashed before writing it to disk", e.OrderNum, e.Epoch)
	}
	return fmt.Sprintf("orderstate: accepted reply at order number %d of epoch %d is lost", e.OrderNum, e.Epoch)
}

// Clone returns an independent copy.
func (s *Source) Clone() *Source {
	c := *s
	c.epochs = s.epochs.clone()
	c.pendingRemoteOrder = s.pendingRemoteOrder.clone()
	c.accepted = maps.Clone(s.accepted)
	c.acked = maps.Clone(s.acked)
	c.required = slices.Clone(s.required)
	return &c
}
