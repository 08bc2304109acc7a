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
func (in *incarnation) recoverOwnJournal(view election.State, bootstrap bool) error {
	if !in.n.hasJournal() {
		return nil
	}
	contents, err := in.loadJournal()
	if err != nil {
		return err
	}
	if contents.Corrupt != nil {
		in.log.Error("what the journal had can't be trusted, and was put aside", "error", contents.Corrupt)
	}
	has, wants := contents.Owner, in.owner(view.Group.ID, nil)
	switch {
	case has.Group == 0 || bootstrap:
		return nil
	case has.Group != wants.Group || has.Service != wants.Service || has.Replica != wants.Replica:
		return startError{fmt.Errorf("replica: %w; check the directory, the name and the etcd endpoints; to keep "+
			"the data of a group that etcd has lost, use replica.RecoverFrom; to join the current group without "+
			"this data, move the directory away", &journal.OwnerError{Has: has, Wants: wants})}
	}
	in.loadQuarantine(contents)
	at := slices.IndexFunc(view.InSync, func(m election.Member) bool { return m.Name == in.self.Name })
	if at >= 0 && !contents.IsEmpty() && !slices.Contains(contents.Incarnations, view.InSync[at].Incarnation) {
		in.log.Warn("journal is from an earlier incarnation and cannot be used for a takeover",
			"in_sync", view.InSync[at].String())
	}
	if at < 0 || !slices.Contains(contents.Incarnations, view.InSync[at].Incarnation) || in.hasLivePrimary(view) {
		return nil
	}
	if err := in.n.config.checkCompatible(view); err != nil {
		return err
	}
	began := in.n.clock()
	rec, state, err := in.restoreJournal(in.ctx, nil, contents, view, func(rec *member.Recovery) error {
		return in.checkWatermark(view, rec.Last())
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
	if err := in.journalIO(func() error { return in.n.config.Journal.AddIncarnation(in.self.Incarnation) }); err != nil {
		return err
	}
	if contents.Copied {
		in.log.Warn("journal is a copy and may be stale; it must be compared with all in-sync replicas")
	}
	rec.Staleness = member.Staleness{Copied: contents.Copied, Behind: in.n.behind}
	rec.Start(state)
	in.recovery, in.recoveredFrom = rec, view.InSync[at].Incarnation
	in.log.Info("has what it had", "was", view.InSync[at].String(), "within", in.n.clock()-began)
	return nil
}

// isLed says whether the primary of a view answers: then there is nothing to inherit. One that
// takes over may wait for what this replica has.
func (in *incarnation) hasLivePrimary(view election.State) bool {
	r, ok := view.Replica(view.Primary.Name)
	if !ok || r.Member != view.Primary {
		return false
	}
	peer, err := in.peers.client(r.PeerAddr)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(in.ctx, member.HeartbeatTimeout)
	defer cancel()
	resp, err := peer.PreVote(ctx, &pb.PreVoteRequest{}, grpc.WaitForReady(false))
	return err == nil && resp.GetReplica() == r.Name && resp.GetIncarnation() == r.Incarnation && !resp.GetTakingOver()
}

// recall reads the journal, lets more add to that, and restores the cut, or returns it, for a
// replica that is to restore it later.
func (in *incarnation) restoreJournal(
	ctx context.Context, timer *stallTimer, contents journal.Contents, view election.State, extend func(*member.Recovery) error,
) (rec *member.Recovery, deferred member.State, err error) {
	if contents.Checkpoint == nil {
		return nil, nil, errors.New("replica: the journal has no cut")
	}
	file, err := contents.Checkpoint()
	if err != nil {
		return nil, nil, err
	}
	defer func() {
		if deferred == nil {
			_ = file.Close()
		}
	}()
	state, err := checkpoint.Open(progressFile{file, timer}, file.Size())
	if err != nil {
		return nil, nil, err
	}
	known, saved, err := executor.ReadHistory(state.History)
	if err != nil {
		return nil, nil, err
	}
	rec, err = member.NewRecovery(in.m, contents.Owner, known, view)
	if err != nil {
		return nil, nil, err
	}
	for record, err := range contents.Records {
		if timer.reset(); err == nil {
			err = rec.ReplayRecord(record)
		}
		if err != nil {
			return nil, nil, err
		}
	}
	if err := extend(rec); err != nil {
		return nil, nil, err
	}
	in.guard.history.cover(rec.LastTime())
	if in.n.config.Standby == member.Cold {
		return rec, checkpointFile{file}, nil
	}
	from := state.State()
	if timer != nil {
		timer.setTimeout(restoreStallTimeout, &errRestoreStalled)
		from = progressReader{ctx, from, timer}
	}
	if err := in.machine.AcquireTurn(ctx); err != nil {
		return nil, nil, context.Cause(ctx)
	}
	defer in.machine.ReleaseTurn()
	return rec, nil, in.machine.Restore(contents.Owner.Secret, known.Executed, saved, from)
}

// awaitsOthers lets the others come back, before an heir looks for a primary, or stands.
func (in *incarnation) awaitRestartingPeers() {
	if in.recovery != nil {
		ctx, cancel := context.WithTimeout(in.ctx, member.LeaseDuration)
		defer cancel()
		in.recovery.AwaitPeers(ctx)
	}
}

// errRecovered ends the life in which a replica executes what an old journal has. The next one
// begins the group anew with that.
var errRecovered = errors.New("replica: it has the state that the old journal had, and begins the group with it")

// recovers gives the service the state that an old journal has, and executes what was ordered since
// (D8); the executor runs. It returns why this life ends.
func (in *incarnation) recoverOldGroup(view election.State) error {
	if err := in.checkCanBootstrap(); err != nil { // before any side effect
		return err
	}
	old := in.n.config.RecoverFrom
	in.guard.history = loadCrashHistory(old, in.n.wall())
	in.spawn(func() {
		for view := range in.n.store.Watch(in.ctx) {
			in.guard.update(view)
		}
	})
	in.spawn(in.watchdog)
	contents, err := old.Load()
	if err != nil {
		return journalError{fmt.Errorf("replica: RecoverFrom: %w", err)}
	}
	in.loadQuarantine(contents)
	defer in.offerPromotion(view)()
	rec, deferred, err := in.restoreJournal(in.ctx, nil, contents, view, func(*member.Recovery) error { return nil })
	var recovery *member.GroupRecovery
	if err == nil {
		recovery = member.NewGroupRecovery(rec, old)
		err = rec.ExecuteAll(in.ctx, deferred)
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
	in.log.Info("has executed what an old journal has", "of", contents.Owner.String(), "upTo", rec.Last())
	return errRecovered
}
