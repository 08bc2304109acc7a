package model

import (
	"math/bits"
	"slices"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/orderstate"
)

const maxReplicas = 4

var names = [maxReplicas]string{"a", "b", "c", "d"}

// A member is a compact record.Member. The zero value means none. Incarnation numbers are reused
// once nothing refers to them, which keeps the number of states finite.
type member struct{ index, incarnation uint8 }

func memberOf(m record.Member) member {
	return member{uint8(slices.Index(names[:], m.Name)), uint8(m.Incarnation)}
}

func (m member) expand() record.Member {
	return record.Member{Name: names[m.index], Incarnation: uint64(m.incarnation)}
}

// incarnations is a set of the incarnations of one replica.
type incarnations uint8

func setOf(all ...uint8) (set incarnations) {
	for _, n := range all {
		set |= 1 << n
	}
	return set &^ 1
}

func (set incarnations) has(n uint8) bool { return set&setOf(n) != 0 }

// A registration is a compact record.Replica.
type registration struct {
	incarnation, recoveredFrom uint8
	proof                      writes
}

func (r registration) expand(i uint8) record.Replica {
	return record.Replica{Member: member{i, r.incarnation}.expand(), RecoveredFrom: uint64(r.recoveredFrom),
		Addr: names[i], Durability: "sync", Proof: r.proof.proof()}
}

// A store is a compact record.State.
type store struct {
	primary, epoch uint8
	inSync         [maxReplicas]uint8
	registered     [maxReplicas]registration
	proof          writes
	settings
}

func (s store) primaryMember() member { return member{s.primary, s.inSync[s.primary]} }

func (s store) expand(g record.Group) record.State {
	g = s.settings.apply(g)
	g.Proof = s.proof.proof()
	view := record.State{Revision: int64(s.epoch), Group: g, Primary: s.primaryMember().expand(),
		Epoch: uint64(s.epoch), InSyncRevision: 1}
	for i := range uint8(maxReplicas) {
		if r := s.registered[i]; r.incarnation != 0 {
			view.Replicas = append(view.Replicas, r.expand(i))
		}
		if n := s.inSync[i]; n != 0 {
			view.InSync = append(view.InSync, member{i, n}.expand())
			if n != s.registered[i].incarnation {
				view.Unregistered = append(view.Unregistered, registration{incarnation: n}.expand(i))
			}
		}
	}
	return view
}

// commit stores the result of a transition, and returns its error.
func (s *store) commit(c record.Change, err error) error {
	if err == nil {
		s.settings = settingsOf(c.Group)
		s.primary, s.epoch, s.inSync = memberOf(c.Primary).index, uint8(c.Epoch), [maxReplicas]uint8{}
		for _, m := range c.InSync {
			s.inSync[memberOf(m).index] = uint8(m.Incarnation)
		}
	}
	return err
}

// writes is a set of writes, one bit each, in the order in which the client makes them.
type writes uint8

// effectWrite has a side effect if the scope says so.
const effectWrite writes = 1

func (w writes) has(other writes) bool { return w&other == other }

func (w writes) last() orderstate.OrderNum { return orderstate.OrderNum(bits.OnesCount8(uint8(w))) }

// A log holds the start of an epoch, every write that precedes it, and perhaps later writes.
type log struct {
	writes
	epoch uint8
}

type journal struct {
	log
	checkpoint writes
	stable     writes // tracked only if the scope has a rollback
	owners     incarnations
}

type role uint8

const (
	down role = iota
	destroyed
	joining // registered, without a state
	backup
	takingOver
	primary
)

// A peerState is a takeover's knowledge of an in-sync peer.
type peerState uint8

const (
	awaited   peerState = iota
	dismissed           // awaited until the takeover has the logs that it needs, and then skipped
	answered
	retained
	skipped
)

type peer struct {
	incarnation uint8 // 0 if there is no such peer
	state       peerState
}

func (p peer) isAwaited() bool { return p.incarnation != 0 && p.state <= dismissed }

// A replica is one process and its disk. Only the disk survives a crash.
type replica struct {
	disk journal

	role role
	registration
	log          log
	acknowledged uint8 // epoch
	recovering   bool

	// These fields describe a joiner or a backup.
	follows    member
	connected  bool
	campaign   uint8 // the epoch that its pending election replaces, or 0
	keepFormer bool

	// These fields describe a replica that was elected.
	electedAt tick
	mayLag    bool                  // see lifecycle.MayLag
	compared  bool                  // a peer has shown its log
	shown     [maxReplicas]shownLog // including its own; tracked only if the scope has a rollback
	peers     [maxReplicas]peer     // in a primary, only those that have yet to receive Prepare
	adopting  [maxReplicas]uint8    // the incarnations whose adoption has an unknown outcome

	// These fields describe a primary.
	tracker   trackerID
	serving   bool
	targets   [maxReplicas]writes       // the log when each joiner became required
	evictions [maxReplicas]incarnations // decided, but not committed
	revoking  bool
}

func (r *replica) isRunning() bool { return r.role >= joining }

type state struct {
	store    store
	replicas [maxReplicas]replica
	cutOff   uint8 // the set of replicas that reach only each other and the store
	now      tick

	faults    uint8
	elections uint8 // counted only if the scope limits them
	diskLost  bool
	switched  bool // a handover has turned quorum commit on or off

	rolledBack writes // what the volume has lost
	undetected bool   // an epoch has started while no journal proved the rollback

	next                 writes // the client's next write
	acknowledged, effect writes
	served               uint8 // the latest epoch in which a primary has served
	revoked              bool  // an exception of the in-sync floor has occurred
}

func (s *state) member(i uint8) member { return member{i, s.replicas[i].incarnation} }

func (s *state) reachesClient(i uint8) bool { return s.cutOff&(1<<i) == 0 }

// reaches reports whether a process responds to replica i at the address of replica j.
func (s *state) reaches(i, j uint8) bool {
	return s.replicas[j].isRunning() && s.reachesClient(i) == s.reachesClient(j)
}

// isEligible reports whether replica i can be elected, if necessary after a restart.
func (s *state) isEligible(i uint8) bool { return s.replicas[i].disk.owners.has(s.store.inSync[i]) }

// normalize clears what cannot affect later steps, so that equivalent states are equal.
func (s *state) normalize() {
	epochs := append(make([]*uint8, 0, 2+4*maxReplicas), &s.store.epoch, &s.served)
	for i := range s.replicas {
		r := &s.replicas[i]
		if reg := &s.store.registered[i]; reg.incarnation == s.store.inSync[i] { // it has taken its predecessor's place
			reg.recoveredFrom, r.recoveredFrom = 0, 0
		}
		for j, p := range r.peers {
			if r.role == primary && p.incarnation != s.replicas[j].incarnation { // it will never receive Prepare
				r.peers[j] = peer{}
			}
		}
		r.disk.owners &= setOf(s.store.inSync[i], s.store.registered[i].incarnation, r.recoveredFrom)
		if r.disk.owners == 0 && r.role < backup {
			r.disk = journal{stable: r.disk.stable}
		}
		epochs = append(epochs, &r.acknowledged, &r.campaign, &r.log.epoch, &r.disk.epoch)
	}
	used := uint64(1) // only the order of epochs matters
	for _, e := range epochs {
		used |= 1 << *e
	}
	for _, e := range epochs {
		*e = uint8(bits.OnesCount64(used & (1<<*e - 1)))
	}
}
