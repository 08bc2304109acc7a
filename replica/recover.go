package replica

import (
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// errRecovered ends the life in which a replica executes what an old journal has. The next one
// begins the group anew with that.
var errRecovered = errors.New("replica: it has the state that the old journal had, and begins the group with it")

// recovers gives the service the state that an old journal has, and executes what was ordered since
// (D8); the executor runs. It returns why this life ends.
func (in journaling) recovers(view election.State) error {
	if err := in.mayFound(); err != nil { // before any side effect
		return err
	}
	old := in.r.config.recovers
	in.guard.history = loadCrashHistory(old, in.r.wall())
	in.goes(func() {
		for view := range in.r.store.Watch(in.ctx) {
			in.guard.update(view)
		}
	})
	in.goes(in.watchdog)
	past, err := old.Past()
	if err != nil {
		return journalError{fmt.Errorf("replica: RecoverFrom: %w", err)}
	}
	in.loadQuarantine(past)
	defer in.offerPromotion(view)()
	heir, later, err := in.recall(in.ctx, nil, past, view, func(*member.Heir) error { return nil })
	var recovery *member.Recovery
	if err == nil {
		recovery = member.NewRecovery(heir, old)
		err = heir.Executes(in.ctx, later)
	}
	var state *pb.History
	if err == nil {
		state, err = recovery.Finish(in.ctx)
	}
	switch {
	case in.ctx.Err() != nil:
		return context.Cause(in.ctx)
	case err != nil:
		return startError{fmt.Errorf("replica: RecoverFrom: %w", err)}
	}
	in.r.recovered = state
	in.log.Info("has executed what an old journal has", "of", past.Owner.String(), "upTo", heir.Last())
	return errRecovered
}
