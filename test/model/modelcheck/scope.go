package modelcheck

import (
	"github.com/understudy-rpc/understudy/orderstate"
)

// Scope defines the size of a modelled group, its workload and its faults.
type Scope struct {
	Name        string
	Description string
	Level       Level
	Replicas    int
	Sources     int
	// Calls is the number of calls per client. At most Outstanding of them are concurrent.
	Calls       [maxSessions]int
	Outstanding int
	// Header limits the entries in a reply; the rest use the session stream. 0 means no limit.
	Header int
	// Reads is the number of sequential read-only calls per client.
	Reads int
	// Max is how many entries may be unsent before the primary pushes them to the backups.
	Max int
	// Begin lists actions to apply before the search, exactly as a trace prints them.
	Begin []string
	// Epochs is the maximum number of epochs.
	Epochs orderstate.Epoch
	Faults Faults
	// Absent is the number of replicas that have not joined initially.
	Absent int
	// Bound limits the states that "make explore" visits. 0 means no limit.
	Bound int
	// Truncate compacts logs as early as possible.
	Truncate bool
	// Attaching models attach and detach messages. Otherwise sessions attach instantly.
	Attaching bool
	// Relayed is the number of clients, from the first, that send requests only to the primary.
	Relayed int
	// Forwarding gives the first client a forwarding session, which never attaches.
	Forwarding bool
	// Rounds models the messages of that session's read rounds, and lets no other client read.
	// Otherwise the primary learns the epochs of its backups instantly.
	Rounds bool
	// Ordinary is the number of clients, from the first, whose calls have ordinary handlers.
	Ordinary int
	// Rollout makes those handlers deterministic at the primaries of even epochs, as while a
	// release adds or removes the option.
	Rollout bool
	// Passive is the number of replicas, from the last, that do not execute as backups.
	Passive int
	// Chat makes each client's calls the inputs of one streaming call.
	Chat bool
	// Effects gives each client's first call a side effect.
	Effects bool
	// Called, if set, turns the side effects into nested calls to a second modelled group.
	Called *Scope
	// Disks gives each replica a synchronous journal. All replicas may then crash and restart.
	Disks bool
	// Leaving makes a primary leave the in-sync set and stop after a handover.
	Leaving bool
	Raises  bool // the first handover raises the level to Stable
	// QuorumCommit starts the group with that setting, and Switches makes the first handover turn
	// it on or off. The primary holds a reply for the quorum point only if its session is detached.
	QuorumCommit, Switches bool
	// Time is the number of clock steps, for modelling the lease explicitly. A lease lasts 2 steps.
	Time uint8
}

// Level is the group's replication level.
type Level uint8

const (
	Reflected Level = iota
	Direct
	Stable
)

func (l Level) String() string { return [...]string{"reflected", "direct", "stable"}[l] }

// Faults is the maximum number of each kind of fault or optional event.
type Faults struct {
	// Crashes stop a replica, and ClientCrashes a client.
	Crashes, ClientCrashes int
	// Losses drop a request or reply, and the client retries.
	Losses int
	// Resets close a stream and drop its packets.
	Resets int
	// Partitions disconnect a client from a backup until healed.
	Partitions int
	// Depositions are elections while the primary is alive.
	Depositions int
	// Evictions remove a live replica from the in-sync set.
	Evictions int
	// Skips is how often a takeover may stop waiting for a client that is still alive.
	Skips int
	// Restores roll etcd back, so that an evicted replica is in-sync again.
	Restores int
	// Aborts and Barriers limit how many stream aborts and checkpoint barriers the primary may
	// order.
	Aborts, Barriers int
	// Handovers counts attempts, whether or not they succeed.
	Handovers int
	// Restarts revive a crashed replica. Up to LostDisks of them find an empty disk.
	Restarts, LostDisks int
	// Pulls transfer a checkpoint to a passive backup.
	Pulls int
	// Timeouts abandon a nested call.
	Timeouts int
}
