package member

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// Config is the immutable configuration of a State.
type Config struct {
	Self            election.Member
	ProcessID       uint64                     // shared by all incarnations of this process
	PeerAddr        string                     // address that other replicas dial
	Versions        string                     // service versions; see election.Replica
	Build           uint64                     // identifies the binary; 0 if unknown
	Library         string                     // the version of Understudy
	MaxRequest      int                        // the server's request size limit in bytes; 0 if unknown
	Metadata        []string                   // keys that handlers may read
	CheckCompatible func(election.State) error // returns an error if this replica cannot join the group

	AssumedLoad func() (callsPerSecond, sessionsPerBatch int) // replaces the measured load in tests; may be nil
	Pacing      Pacing

	Clock        clock.Clock
	Wall         func() time.Time
	Log          *logs.Logger
	Store        StoreGuard
	Journal      *wal.Writer       // guarded by the member's mu; nil disables persistence
	Executor     *executor.Machine // runs the service in this incarnation
	Memory       *budget.Budget    // budget of this incarnation, shared with Executor
	Release      *pb.Schema        // executor.App.Release, without files
	SpoolDir     string            // for temporary files; empty means os.TempDir
	HasReadOnly  bool              // the service has a read-only method
	Standby      Standby
	Stats        *Stats
	Quarantine   *Quarantine  // shared by all incarnations
	Timeline     *Timeline    // shared by all incarnations
	NeverPrimary *atomic.Bool // shared by all incarnations
	NoSnapshot   bool         // the service has no snapshot to compare
}

// Standby selects how a replica behaves as a backup.
type Standby int

const (
	SemiActive Standby = iota
	Warm               // passive: restores checkpoints, but executes no requests
	Cold               // passive, and restores a checkpoint only to become primary
)

// StoreGuard tracks the newest known store version to detect a stale store. See package storeguard.
type StoreGuard interface {
	Fence(generation int64) (previous int64)
	Generation() int64
	Known() storeguard.Version
	Learn(storeguard.Version)
	Reset(storeguard.Version)
	CheckElection(storeguard.Version) error
}

// Stats holds counters that accumulate over all incarnations of the process.
type Stats struct {
	Turns, Reads, Duplicates, Rejected, AuthFailures, Dropped, Relayed, Compared, Mismatches atomic.Uint64

	Multiplexed   atomic.Uint64
	Evictions     atomic.Uint64
	Rejections    [admission.Reasons]atomic.Uint64
	FirstMismatch atomic.Pointer[verify.Mismatch] // nil if there was none
}

// common holds the configuration and the group identity that all parts of a State share.
type common struct {
	Config
	ctx context.Context // ends with the incarnation
	end context.CancelCauseFunc

	groupLevel     atomic.Int32
	groupProtocol  atomic.Uint32
	failureTimeout atomic.Int64 // the group's, in nanoseconds; 0 until it is known

	ownQuota       int      // see SetStateQuota; 0 means none; guarded by the member's mu
	minInSync      int      // the group's floor, or 0 until it is known; guarded by the member's mu
	journalsMayLag bool     // see election.Group; guarded by the member's mu
	quorumCommit   bool     // see election.Group; guarded by the member's mu
	run            runClock // guarded by the member's mu

	replay    verify.Replay // guarded by the member's mu
	recovered atomic.Uint64 // the last entry that came from a journal

	// The fields below are set when the member obtains a state, and are constant afterwards.
	group  uint64
	secret []byte
	seal   *wire.Seal
}

// logThrottled logs with a rate limit. It is for events that a client can trigger repeatedly.
func (cm *common) logThrottled(level slog.Level, msg string, args ...any) {
	cm.Log.RateLimited(cm.Clock(), level, msg, args...)
}

// level returns the group's level. It changes only with a handover.
func (cm *common) level() understudy.Level { return understudy.Level(cm.groupLevel.Load()) }

// Timeouts returns the group's timeouts. They change only with a handover.
func (cm *common) Timeouts() timeouts.Set {
	return timeouts.From(time.Duration(cm.failureTimeout.Load()))
}

// applyGroupRecord adopts the settings from the group's record in the store.
func (m *State) applyGroupRecord(g election.Group) {
	if g.Reserved {
		return
	}
	if l, err := understudy.ParseLevel(g.Level); err == nil {
		m.setLevel(l)
	}
	m.minInSync = g.Floor()
	m.journalsMayLag = g.JournalsMayLag()
	m.quorumCommit = g.HasQuorumCommit()
	m.adoptProtocol(g.Protocol)
	m.failureTimeout.Store(int64(g.FailureTimeout))
}

func (cm *common) setLevel(l understudy.Level) {
	if l >= understudy.Reflected && l <= understudy.Stable {
		cm.groupLevel.Store(int32(l))
	}
}

// pendingMax returns how many order entries the primary may accumulate before it sends them to the
// backups. At Direct and above it sends each entry immediately (FIG. 5).
func (cm *common) pendingMax() int {
	if cm.level() == understudy.Reflected {
		return pendingSourceOrderMax
	}
	return 0
}

// checkGroup returns an error unless this replica has the state of the given group.
func (cm *common) checkGroup(group uint64) error {
	switch cm.group {
	case 0:
		return status.Error(codes.Unavailable, "understudy: this replica has no state yet")
	case group:
		return nil
	default:
		return status.Errorf(codes.FailedPrecondition,
			"understudy: peer belongs to group %x, but this replica belongs to group %x; "+
				"check the advertised addresses", group, cm.group)
	}
}
