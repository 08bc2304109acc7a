package replica

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// Role is what a replica does in its group.
type Role string

// The roles, in the order in which a replica may come to them.
const (
	// Joining waits for a primary, and for the group's state.
	RoleJoining Role = "joining"
	// Following has a state, and does what its primary has ordered.
	RoleBackup Role = "following"
	// TakingOver was elected, and asks the others what they have seen of the former primary.
	RoleTakingOver Role = "taking over"
	// Leading orders the group's calls, and answers them.
	RolePrimary Role = "leading"
	// Ended has lost its role, and will join anew, or Serve has ended.
	RoleStopped Role = "ended"
)

var roles = [...]Role{
	member.RoleJoining: RoleJoining, member.RoleBackup: RoleBackup, member.RoleTakingOver: RoleTakingOver, member.RolePrimary: RolePrimary,
	member.RoleStopped: RoleStopped,
}

// Failover reports a takeover by this replica. The times are of this replica's wall clock.
type Failover struct {
	Group, From, To  string
	Epoch            uint64
	SuspectedAt      time.Time // the old primary was suspected
	ElectedAt        time.Time // this replica was elected
	ServingAt        time.Time // its gate opened: calls are executed again
	PeersAnswered    int
	SessionsAwaited  int
	SessionsTimedOut int
	FirstOrderNum    uint64
	// What the replica hadn't executed yet: how many turns, and how long it took for that. Below
	// Restore is how long the service took to restore its state before; 0 if it had that.
	Replayed        int
	Restore, Replay time.Duration
}

// MemoryStatus is what a replica keeps in memory for its group, in bytes, as the option Memory
// bounds it.
type MemoryStatus struct {
	Limit    int
	Waiting  int // requests that nobody has ordered yet
	Log      int // requests that are ordered, until they are executed, and every in-sync replica has them
	Replies  int // until their clients have them
	Streams  int // what streaming calls' handlers haven't received, and their clients haven't taken
	Queues   int // what is to be sent to clients, and to other replicas
	Transfer int // what this replica keeps while it joins, until it has its state
	Timers   int // that understudy.At has begun
}

func memoryStatus(b *budget.Budget) MemoryStatus {
	return MemoryStatus{
		Limit: b.Limit(), Waiting: b.Waiting.Bytes(), Log: b.Log.Bytes(), Replies: b.Replies.Bytes(),
		Streams: b.Streams.Bytes(), Queues: b.Queues.Bytes(), Transfer: b.Transfer.Bytes(),
		Timers: b.Timers.Bytes(),
	}
}

// Taken is all that is kept.
func (m MemoryStatus) Used() int {
	return m.Waiting + m.Log + m.Replies + m.Streams + m.Queues + m.Transfer + m.Timers
}

// Problem is a line that a replica has logged at Warn or above. docs/production.md has a table of
// these.
type Warning struct {
	At   time.Time
	Text string // at most 1 KiB
}

// Counters count since the process started.
type Counters struct {
	Turns, Duplicates, Rejected, AuthFailures, Dropped uint64
	// PassedOn are requests that this replica, as the primary, has sent to the backups for clients
	// that call seldom.
	Relayed uint64
	// Compared are turns of which this replica, as a backup, has compared what they have said with
	// what the primary's have.
	Compared uint64
	// Differing is how often turns were found to have said something else here than at the primary:
	// their handlers aren't deterministic.
	Mismatches uint64
	// Difference is the first of these turns; nil: there was none.
	FirstMismatch *DigestMismatch `json:",omitempty"`
}

// Difference is a turn that has said something else here than at the primary.
type DigestMismatch struct {
	OrderNum uint64 // if the turn isn't known any more, the first that it may be
	Method   string // empty: it isn't known
	Detail   string // has differed, in words
}

// PassiveStatus is of a replica that executes nothing while it follows.
type PassiveStatus struct {
	// Behind is how long it would execute calls before it leads. It grows while the streaming calls
	// of the method KeptOffBy keep it from taking a newer state: see understudy.Local.
	Behind    time.Duration
	BlockedBy string
}

// Status is what a replica says of itself. As JSON, with the names that its fields have here, it is
// what understudyctl shows.
type Status struct {
	Group          string
	Role           Role
	Name           string
	NotReadyReason string // why this replica isn't ready, as Ready says; empty: it is
	Primary        string // as this replica knows it
	Epoch          uint64 // acknowledged
	InSync         []string
	// Retained lists the failed members that stay eligible for election because of MinInSync. Only
	// the primary reports them, and it omits them from InSync.
	Retained []string `json:",omitempty"`
	Sessions int      // clients' connections that the group knows
	Ordered  uint64   // this replica holds order and messages up to here
	Executed uint64   // every turn up to here is in the state
	// Lag is how much time lies between the first turn that isn't executed here, and the last one
	// that is held here: 0 if it is one at most.
	Lag        time.Duration
	Stable     uint64 // every in-sync replica holds order and messages up to here, as far as this replica knows
	StoreError string // why the store isn't believed: calls wait, and the state is kept; empty: it is believed
	// Quarantine names the mismatch for which this replica is quarantined, or is empty. Such a
	// replica stays in-sync, but is not ready and becomes primary only through [Replica.Promote].
	Quarantine string `json:",omitempty"`
	// JoinFailure is why the last attempt to join the group has failed; empty once this replica is
	// in-sync. It tries again, after up to 12.8 s.
	JoinFailure string
	Passive     *PassiveStatus `json:",omitempty"` // nil: it executes while it follows
	// at the primary: how many backups can't hear one session, summed over the sessions; replies to
	// these wait for these backups
	Detached     int
	Memory       MemoryStatus
	LastFailover Failover `json:",omitzero"` // by which this replica became primary last; zero: none
	LastWarning  Warning  `json:",omitzero"` // zero: none
	// Poison is the entry that this replica is delaying because of a crash loop; zero if there is
	// none.
	Poison PoisonEntry `json:",omitzero"`
	Counters
}

// PoisonEntry describes an entry during which this replica's process has repeatedly died.
type PoisonEntry struct {
	// ID is the argument for understudyctl skip and [election.Election.Skip]. It is the same on all
	// replicas, and starts with the kind of entry: call, timer, or cleanup (of a streaming
	// handler).
	ID      string
	Method  string // the full name of the handler's method
	Crashes int    // how many consecutive processes died in it
}

// Status returns the replica's current status. It may be called before, during and after Serve.
func (r *Replica) Status() Status {
	st := r.node.Status()
	counts := st.Stats
	s := Status{
		Group: r.config.Group, Name: r.config.Name, Role: roles[st.Role], NotReadyReason: st.NotReadyReason,
		Primary: st.Primary, Epoch: uint64(st.Epoch), InSync: st.InSync, Retained: st.Retained,
		Sessions: st.Sessions, Detached: st.Detached, Lag: st.Lag, Memory: memoryStatus(st.Memory),
		Ordered: uint64(st.Ordered), Executed: uint64(st.Executed), Stable: uint64(st.Stable),
		Quarantine: st.Quarantine, JoinFailure: st.JoinFailure,
		LastFailover: Failover(st.LastFailover), Poison: PoisonEntry(st.Poison),
		Counters: Counters{
			Turns: counts.Turns.Load(), Duplicates: counts.Duplicates.Load(), Rejected: counts.Rejected.Load(),
			AuthFailures: counts.AuthFailures.Load(), Dropped: counts.Dropped.Load(), Relayed: counts.Relayed.Load(),
			Compared: counts.Compared.Load(), Mismatches: counts.Mismatches.Load(),
		},
	}
	s.LastWarning.At, s.LastWarning.Text = r.config.Log.LastWarning()
	if d := counts.FirstMismatch.Load(); d != nil {
		s.FirstMismatch = &DigestMismatch{uint64(d.First), d.Method, d.Detail}
	}
	if st.StoreError != nil {
		s.StoreError = st.StoreError.Error()
	}
	if r.config.Standby != member.SemiActive {
		s.Passive = &PassiveStatus{Behind: st.Behind, BlockedBy: st.BlockedBy}
	}
	return s
}
