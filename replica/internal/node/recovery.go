package node

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// inherits makes this replica the heir of who it was (D4), if it may be, before it registers as
// that. begins says that it is to make the group.
func (in *incarnation) inherits(view election.State, begins bool) error {
	if !in.n.hasJournal() {
		return nil
	}
	past, err := in.past()
	if err != nil {
		return err
	}
	if past.Damaged != nil {
		in.log.Error("what the journal had can't be trusted, and was put aside", "error", past.Damaged)
	}
	has, wants := past.Owner, in.owner(view.Group.ID, nil)
	switch {
	case has.Group == 0 || begins:
		return nil
	case has.Group != wants.Group || has.Service != wants.Service || has.Replica != wants.Replica:
		return startError{fmt.Errorf("replica: %w; check the directory, the name and the etcd endpoints; to keep "+
			"the data of a group that etcd has lost, use replica.RecoverFrom; to join the current group without "+
			"this data, move the directory away", &journal.OwnerError{Has: has, Wants: wants})}
	}
	in.loadQuarantine(past)
	at := slices.IndexFunc(view.InSync, func(m election.Member) bool { return m.Name == in.self.Name })
	if at >= 0 && !past.IsEmpty() && !slices.Contains(past.Lives, view.InSync[at].Incarnation) {
		in.log.Warn("journal is from an earlier incarnation and cannot be used for a takeover",
			"in_sync", view.InSync[at].String())
	}
	if at < 0 || !slices.Contains(past.Lives, view.InSync[at].Incarnation) || in.isLed(view) {
		return nil
	}
	if err := in.n.config.fits(view); err != nil {
		return err
	}
	began := in.n.clock()
	heir, state, err := in.recall(in.ctx, nil, past, view, func(h *member.Heir) error {
		return in.checkWatermark(view, h.Last())
	})
	switch {
	case in.ctx.Err() != nil:
		return context.Cause(in.ctx)
	case errors.Is(err, errBelowWatermark):
		in.log.Error("journal of the only in-sync replica is stale; refusing to serve", "err", err,
			"remedy", "to keep the data, restart with the current directory, or stop all replicas and use "+
				"replica.RecoverFrom with the newest directory (see understudyctl inspect); to discard the "+
				"missing writes, restart this replica with replica.AcceptDataLoss")
		return nil
	case err != nil:
		in.log.Error("can't go on with what the journal has, and joins", "error", err)
		return nil
	}
	if err := in.onDisk(func() error { return in.n.config.Journal.Continue(in.self.Incarnation) }); err != nil {
		return err
	}
	if past.Copied {
		in.log.Warn("journal is a copy and may be stale; it must be compared with all in-sync replicas")
	}
	heir.Staleness = member.Staleness{Copied: past.Copied, Behind: in.n.behind}
	heir.Begins(state)
	in.heir, in.was = heir, view.InSync[at].Incarnation
	in.log.Info("has what it had", "was", view.InSync[at].String(), "within", in.n.clock()-began)
	return nil
}

// isLed says whether the primary of a view answers: then there is nothing to inherit. One that
// takes over may wait for what this replica has.
func (in *incarnation) isLed(view election.State) bool {
	r, ok := view.Replica(view.Primary.Name)
	if !ok || r.Member != view.Primary {
		return false
	}
	peer, err := in.peers.client(r.PeerAddr)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(in.ctx, member.Silence)
	defer cancel()
	resp, err := peer.Hears(ctx, &pb.HearsRequest{}, grpc.WaitForReady(false))
	return err == nil && resp.GetReplica() == r.Name && resp.GetIncarnation() == r.Incarnation && !resp.GetTakesOver()
}

// recall reads the journal, lets more add to that, and restores the cut, or returns it, for a
// replica that is to restore it later.
func (in *incarnation) recall(
	ctx context.Context, p *patience, past journal.Past, view election.State, more func(*member.Heir) error,
) (heir *member.Heir, later member.State, err error) {
	if past.Cut == nil {
		return nil, nil, errors.New("replica: the journal has no cut")
	}
	file, err := past.Cut()
	if err != nil {
		return nil, nil, err
	}
	defer func() {
		if later == nil {
			_ = file.Close()
		}
	}()
	state, err := checkpoint.Open(movingFile{file, p}, file.Size())
	if err != nil {
		return nil, nil, err
	}
	known, replies, err := executor.ReadHistory(state.History)
	if err != nil {
		return nil, nil, err
	}
	heir, err = member.NewHeir(in.m, past.Owner, known, view)
	if err != nil {
		return nil, nil, err
	}
	for record, err := range past.Records {
		if p.moved(); err == nil {
			err = heir.Recall(record)
		}
		if err != nil {
			return nil, nil, err
		}
	}
	if err := more(heir); err != nil {
		return nil, nil, err
	}
	in.guard.history.cover(heir.LastTime())
	if in.n.config.Standby == member.Cold {
		return heir, kept{file}, nil
	}
	from := state.State()
	if p != nil {
		p.now(restoreSilence, &errUnrestored)
		from = movingReader{ctx, from, p}
	}
	if err := in.machine.Take(ctx); err != nil {
		return nil, nil, context.Cause(ctx)
	}
	defer in.machine.End()
	return heir, nil, in.machine.Restore(past.Owner.Secret, known.Executed, replies, from)
}

// awaitsOthers lets the others come back, before an heir looks for a primary, or stands.
func (in *incarnation) awaitsOthers() {
	if in.heir != nil {
		ctx, cancel := context.WithTimeout(in.ctx, member.Authority)
		defer cancel()
		in.heir.AwaitOthers(ctx)
	}
}

// errRecovered ends the life in which a replica executes what an old journal has. The next one
// begins the group anew with that.
var errRecovered = errors.New("replica: it has the state that the old journal had, and begins the group with it")

// recovers gives the service the state that an old journal has, and executes what was ordered since
// (D8); the executor runs. It returns why this life ends.
func (in *incarnation) recovers(view election.State) error {
	if err := in.mayFound(); err != nil { // before any side effect
		return err
	}
	old := in.n.config.Recovers
	in.guard.history = loadCrashHistory(old, in.n.wall())
	in.goes(func() {
		for view := range in.n.store.Watch(in.ctx) {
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
	in.n.recovered = state
	in.log.Info("has executed what an old journal has", "of", past.Owner.String(), "upTo", heir.Last())
	return errRecovered
}
