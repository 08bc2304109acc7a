package member

import (
	"context"
	"fmt"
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
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// Config is what a member is given. It is constant.
type Config struct {
	Self            election.Member
	ProcessID       uint64           // shared by all incarnations of this process
	PeerAddr        string           // where the others reach it
	Level           understudy.Level // that it asks for: the group may have a higher one
	Versions        string           // of the service: see election.Replica
	Build           uint64           // which program this is; 0: it isn't known
	MinInSync       int
	MaxRequest      int                        // bytes that the server takes; 0: not known
	Metadata        []string                   // keys that handlers may read
	CheckCompatible func(election.State) error // says why this replica can't join a group

	Clock          clock.Clock
	Wall           func() time.Time
	Log            *logs.Logger
	Store          StoreGuard
	Journal        journal.Journal   // nil: none
	AcceptDataLoss bool              // an heir goes on without who may have more
	Executor       *executor.Machine // the application in this life
	Memory         *budget.Budget    // of this life, the machine's among it
	HasReadOnly    bool              // the application has a method that is read-only
	Standby        Standby           // what this replica does while it follows
	Stats          *Stats
	Quarantine     *Quarantine // shared by all incarnations
	Stateless      bool        // the service has no snapshot to compare
}

// Standby is what a replica does while it follows.
type Standby int

const (
	SemiActive Standby = iota
	Warm               // it is passive: it executes nothing
	Cold               // and the application hasn't the state, either
)

// Marks remembers how far the store was seen, and judges by that: a trust.Store.
type StoreGuard interface {
	Known() storeguard.Version
	Learn(storeguard.Version)
	Reset(storeguard.Version)
	CheckElection(storeguard.Version) error
}

// Stats count what has happened since the process started.
type Stats struct {
	Turns, Duplicates, Rejected, AuthFailures, Dropped, Relayed, Compared, Mismatches atomic.Uint64

	FirstMismatch atomic.Pointer[executor.Mismatch] // the first one; nil: none was found
}

// common is what all parts of a member share, and which doesn't change.
type common struct {
	Config
	ctx context.Context // of this life
	end context.CancelCauseFunc

	raisedLevel    atomic.Int32  // the group's level; 0: Level is it
	activeProtocol atomic.Uint32 // the number of the protocol

	replay replayRecord

	// Set before the first role, and constant then.
	group  uint64
	secret []byte
	seal   *wire.Seal
}

// rarely logs a line about what a client has caused.
func (cm *common) logThrottled(level slog.Level, msg string, args ...any) {
	cm.Log.RateLimited(cm.Clock(), level, msg, args...)
}

// level is the group's. It only grows, from one epoch to the next.
func (cm *common) level() understudy.Level {
	return max(cm.Level, understudy.Level(cm.raisedLevel.Load()))
}

// protocol is the number that is in force. It only grows, from one epoch to the next. What is new
// with a number is written only when this is at least that.
func (cm *common) protocol() uint32 { return cm.activeProtocol.Load() }

// recorded takes the group's level and protocol as the store has them.
func (cm *common) applyGroupRecord(g election.Group) {
	if l, err := understudy.ParseLevel(g.Level); err == nil {
		cm.raiseLevel(l)
	}
	cm.raiseProtocol(g.Protocol)
}

func (cm *common) raiseProtocol(protocol uint32) {
	if protocol > cm.protocol() {
		cm.activeProtocol.Store(protocol)
	}
}

// Admits refuses who doesn't speak the protocol that is in force, given the newest that he speaks.
func (cm *common) CheckProtocol(subject string, newest uint32) error {
	if cm.protocol() == 0 || wire.Supports(newest, cm.protocol()) { // 0: it has no group yet
		return nil
	}
	return &RejectedError{Reason: pb.RejectReason_REJECT_REASON_PROTOCOL, Code: codes.FailedPrecondition,
		Text: fmt.Sprintf("understudy: the group's protocol is %d, and %s speaks %s", cm.protocol(), subject,
			wire.DescribeUnsupported(newest, cm.protocol()))}
}

func (cm *common) raiseLevel(l understudy.Level) {
	if l > cm.level() && l <= understudy.Stable {
		cm.raisedLevel.Store(int32(l))
	}
}

// pendingMax is pendingSourceOrderMax: at Direct and above every order is multicast at once (FIG.
// 5).
func (cm *common) pendingMax() int {
	if cm.level() == understudy.Reflected {
		return pendingSourceOrderMax
	}
	return 0
}

// isOf says why this replica doesn't answer to those of a group.
func (cm *common) checkGroup(group uint64) error {
	switch cm.group {
	case 0:
		return status.Error(codes.Unavailable, "understudy: this replica has no state yet")
	case group:
		return nil
	default:
		return status.Errorf(codes.FailedPrecondition,
			"understudy: a peer of group %x, this is a replica of group %x", group, cm.group)
	}
}
