package modelcheck

import (
	"github.com/understudy-rpc/understudy/orderstate"
)

// Scope bounds a group, and says what may happen to it.
type Scope struct {
	Name string
	// Why says what the scope is to find.
	Description string
	Level       Level
	Replicas    int
	Sources     int
	// Calls is how many each source issues, of which at most Outstanding wait for their replies.
	Calls       [maxSessions]int
	Outstanding int
	// Header is how many announcements a reply carries at most (R5): the rest goes on the session's
	// stream. 0 is no bound.
	Header int
	// Reads is how many read-only calls each source issues, one at a time.
	Reads int
	// Max is pendingSourceOrderMax.
	Max int
	// Begin is what has happened already, as a trace says it: from there on all is explored.
	Begin []string
	// Epochs is how many there may be.
	Epochs orderstate.Epoch
	// What may befall the group, and how often.
	Faults Faults
	// Absent is how many of the replicas are yet to join.
	Absent int
	// Bound is how many states make explore visits, where it can't visit all; 0 is no bound.
	Bound int
	// Truncate: the history is cut wherever it may be.
	Truncate bool
	// Attaching: sessions begin detached, and who hears one says so (R11). Else each is attached in
	// the step in which it might be said.
	Attaching bool
	// Sparse is how many of the sources hold their frames back (R17): the first ones.
	Relayed int
	// Passive is how many of the replicas don't execute while they follow: the last ones.
	Passive int
	// Chat: each source's first call opens a streaming call, and the others are its inputs.
	Chat bool
	// Outside: the turn of each source's first call learns something outside the group.
	Effects bool
	// Called is another group, which these turns call (called.go); else the world outside is
	// idealised.
	Called *Scope
	// Disks: each replica has one, and promises that what it has acknowledged is there (D3). All
	// may die, and are started again.
	Disks bool
	// Leaving: a primary that hands over leaves in-sync, and ends.
	Leaving bool
	Raises  bool // the first handover raises the level to Stable
	// Time is for how long time passes, where authority is counted by it (S11); A is 2.
	Time uint8
}

// Level is section 3's knob.
type Level uint8

const (
	Reflected Level = iota
	Direct
	Stable
)

func (l Level) String() string { return [...]string{"reflected", "direct", "stable"}[l] }

// Faults is how often each may happen.
type Faults struct {
	// Crashes are of replicas, Deaths of sources.
	Crashes, ClientCrashes int
	// Losses are of a call's request or reply; the call is issued again.
	Losses int
	// Cuts are of a stream, with what was on it.
	Resets int
	// Breaks leave a source and a backup that can't hear each other, till that mends.
	Partitions int
	// Depositions are elections while the primary lives.
	Depositions int
	// Evictions are of replicas that live.
	Evictions int
	// Skips are of sessions that live: a takeover waits no longer for them.
	Skips int
	// Restores are of the store, to before an eviction: who was evicted, lives and doesn't know it
	// is in-sync again.
	Restores int
	// Ends are of streaming calls, which the primary breaks; Marks are places for snapshots.
	Aborts, Barriers int
	// Handovers are begun by primaries.
	Handovers int
	// Restarts are of replicas that have died; Lost are those that find their disks empty.
	Restarts, LostDisks int
	// Pulls are of another replica's state, by a passive backup.
	Pulls int
	// Timeouts are of turns that call another group.
	Timeouts int
}
