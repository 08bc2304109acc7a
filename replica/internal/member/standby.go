package member

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/cut"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// State is another replica's, which has come whole. The application is given it later, maybe never.
type State interface {
	// Cut is the state. It can be used until Close, and read again.
	Cut() (*cut.Cut, error)
	Close() error
}

// standby is what a replica has that executes nothing while it follows (FIG. 2): the state of
// another replica, with its own log behind that. The methods of nil are those of a replica that
// executes. It is guarded by the member's mu.
type standby struct {
	*common

	at     orderstate.OrderNum // the state is as of this turn
	state  State               // has it, until the application does
	loads  bool                // the application is being given it
	since  time.Duration       // when it was taken
	awake  bool                // it executes all the same, since it is to succeed the primary (R14)
	acts   bool                // it executes turns now, which may wait for what follows them: no state replaces that
	behind time.Duration       // how long the primary's turns have taken since
	before time.Duration       // the part of behind that the next state will have
	stays  string              // a method whose streaming calls postpone that
	took   time.Duration       // by Restore, since it doesn't follow any more
}

// begins is the state that this backup begins with; state has it, or is nil when the application
// does.
func (s *standby) begins(at orderstate.OrderNum, state State) {
	if s != nil {
		*s = standby{common: s.common, at: at, state: state, since: s.Clock()}
	}
}

// hears takes how long the primary's turns have taken since it began, and whether this backup is to
// succeed it. It says whether that has changed.
func (s *standby) hears(u *Upstream, resp *pb.FollowResponse) (changed bool) {
	if s == nil || resp.TurnTimeUs == nil {
		return false
	}
	all := time.Duration(resp.GetTurnTimeUs()) * time.Microsecond
	if u.turnTime > 0 && all > u.turnTime {
		s.behind += all - u.turnTime
	}
	changed = s.awake != resp.GetSucceeds()
	u.turnTime, s.awake = all, resp.GetSucceeds()
	return changed
}

// idles says whether a backup executes nothing.
func (s *standby) idles() bool { return s != nil && !s.awake }

// isBehind says whether the application hasn't the state yet.
func (s *standby) isBehind() bool { return s != nil && s.state != nil }

// reached is the turn that a backup's state is after, whoever has executed that.
func (e *common) reached(s *standby) orderstate.OrderNum {
	if s == nil {
		return e.Machine.Executed()
	}
	return max(s.at, e.Machine.Executed())
}

// lacks is how many turns the log has behind the state.
func (s *standby) lacks(b *orderstate.Backup) orderstate.OrderNum { return b.Last() - s.reached(s) }

// hurries says whether the log behind the state is at half of its bound.
func (s *standby) hurries(b *orderstate.Backup) bool {
	return s.lacks(b) >= maxLog/2 || b.History().Logged() >= s.Memory.ForLog()/2
}

// isDue says whether it is time for another state (R16).
func (s *standby) isDue(b *orderstate.Backup) bool {
	return s.lacks(b) >= checkpointTurns || s.behind >= checkpointReplay || s.Clock()-s.since >= checkpointEvery ||
		b.History().Logged() >= min(checkpointBytes, s.Memory.ForLog()/4)
}
