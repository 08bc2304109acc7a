package node

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// probeSample is how many clients a candidate asks to check the primary if one confirmation is
// enough. Asking thousands would compete with the takeover for CPU.
const probeSample = 16

// campaign performs the actions of a lifecycle.Candidate.
type campaign struct {
	lifecycle.Candidate
	in        *incarnation
	ctx       context.Context // ends when a new primary has prepared this replica
	result    electionResult
	suspicion *member.Suspicion // nil until the first ping
	began     time.Duration
	hung      bool // the primary's heartbeat timed out, as opposed to its connection being reset
}

// campaign makes one attempt to replace the primary of epoch. cause is the error that ended
// replication. It returns nil, nil if the replica should try to replicate again.
//
// A candidate reads the record, elects itself, and with journals evicts the former primary; see
// [election.Cursor]. Each write commits only if the record is exactly the one that the previous
// request has returned, so its result stands in for a read, and is checked for a rollback like one.
// A further read would add no protection, because a rollback can follow that read too.
//
// The replica does read again if the record has changed, the outcome is unknown, or it has evidence
// that etcd has lost data. It also does so if the previous request began more than 250 ms ago. etcd
// may then have been restored to a backup with the same record, and only a read shows its lower
// revision.
func (in *incarnation) campaign(epoch orderstate.Epoch, cause error) (*electionResult, error) {
	ctx, cancel := context.WithCancel(in.ctx)
	defer cancel()
	go func() { // a new primary would evict a backup that keeps waiting for the store
		in.m.AwaitEpoch(ctx, epoch+1)
		cancel()
	}()

	c := &campaign{in: in, ctx: ctx, began: in.n.clock(), hung: errors.Is(cause, errHeartbeatTimeout),
		result: electionResult{suspected: time.Now(), reason: in.describeLoss(cause)}}
	c.Self = in.registration().Replica()
	c.Epoch = uint64(epoch)
	c.View = in.m.View()

	// The Candidate asks for one input at a time, until it can decide.
	for first := true; ; first = false {
		if err := in.m.UpdateCandidate(&c.Candidate); err != nil {
			return nil, err
		}
		if first {
			c.result.Former = c.Acknowledged
		}
		select {
		case <-in.n.stopping: // its election could remove the only replica that keeps the state
			c.Standing |= membership.Stopping
		default:
		}

		// The actions from Reconnect on end the attempt.
		action, reason := c.Next()
		if action >= lifecycle.Reconnect {
			return c.finish(action, reason)
		}
		if ok, err := c.gather(action); !ok {
			return nil, c.pause(err)
		}
	}
}

func (c *campaign) pause(cause error) error {
	return c.in.pauseBeforeRetry(orderstate.Epoch(c.Epoch), cause)
}

// gather performs one step of a backup's attempt to replace its primary, and stores the result in
// c, from which Candidate.Next chooses the next step. If it returns false, the attempt ends with a
// pause.
//
// Before it runs for election, the backup looks for witnesses: peers and clients that have lost the
// primary too. With too few, it first waits long enough for a live primary to evict it. c.suspicion
// times that wait: ContinueWait starts it unless it is running, and ResetWait cancels it.
func (c *campaign) gather(action lifecycle.CandidateAction) (ok bool, err error) {
	in := c.in

	// known names the primary that this backup has followed. The store may already name another.
	known := in.m.View()
	known.Primary = c.Acknowledged
	known.Epoch = c.AcknowledgedEpoch

	switch action {
	case lifecycle.PingAcknowledged:
		// A broken stream does not show that the primary has failed, so ping it, and ask the
		// clients to do the same (Probe). With three or more members, a peer can be a witness too,
		// so a sample of the clients is enough at first.
		c.suspicion = in.m.Suspect(c.Acknowledged)
		if len(c.View.InSync) > 2 {
			c.suspicion.Probe(probeSample)
		} else {
			c.suspicion.Probe(math.MaxInt)
		}
		c.AcknowledgedPing = in.pingPrimary(c.ctx, known)
		if c.AcknowledgedPing == lifecycle.PingAnswered {
			c.suspicion.ResetWait()
		}
	case lifecycle.ReadRecord:
		// The watch may have missed an election, or this replica's eviction.
		view, err := in.readWhilePrimaryIsDown(c.ctx, known)
		if storeguard.IsStale(err) { // etcd was rolled back, so the member must stop trusting it
			view.StoreError = err

			in.m.ObserveView(view)
		}
		if err != nil {
			c.suspicion.ResetWait() // without etcd the primary could not have evicted this replica
			return false, err
		}
		in.m.ObserveView(view)
		c.View = view
		c.Read = true
	case lifecycle.PingRecorded:
		c.RecordedPing = in.pingPrimary(c.ctx, c.View) // the primary that the store names
	case lifecycle.ReplayLog:
		// Execute the entries that another release has accepted. If this release gets other
		// results, it must not be elected: that could evict the only replicas with the right code.
		// The call returns true while the replay is still running.
		c.Replayed = !in.m.ReplayBeforeCampaign()
		return c.Replayed, nil
	case lifecycle.Yield:
		// Give a backup that can serve sooner the time to be elected. Continue only if no new epoch
		// begins meanwhile.
		ctx, cancel := context.WithTimeout(in.ctx, c.Timeouts.Failure())
		defer cancel()
		c.Yielded = !in.m.AwaitEpoch(ctx, orderstate.Epoch(c.View.Epoch)+1)
		return c.Yielded, nil
	case lifecycle.PollPeers:
		// A peer that is still connected to the primary vetoes the campaign. Otherwise the clients'
		// responses count too.
		query := in.preVoteQuery(c.View.Epoch)
		voters := c.Voters()

		// With quorum commit, the candidate may lack acknowledged entries, and cannot take over
		// without a second log. Wait longer for the only peer that can supply one, which may be
		// much farther away than the primary.
		if c.View.MembersMayLag() && len(voters) == 1 {
			query.Timeout = c.Timeouts.Failure()
		}

		c.Peers = in.poll(c.ctx, query, voters...)
		c.Polled = true
		if c.Verdict() != lifecycle.Vetoed {
			c.Clients = c.suspicion.ContinueWait()
		}
	case lifecycle.AwaitClients:
		c.awaitClients()
	}
	return true, nil
}

// awaitClients waits for witnesses among the clients. The wait is short after a connection reset,
// so that the backup can reconnect before it is evicted, and longer after a timeout.
func (c *campaign) awaitClients() {
	// Without a majority of the replicas, the candidate needs most clients, so it must ask all.
	if !c.HasMajority() {
		c.suspicion.Probe(math.MaxInt)
	}

	reconnect := min(member.RetryInterval, c.Timeouts.Reconnect(0))
	timeout := reconnect / 2
	if c.hung || c.in.n.clock()-c.began >= reconnect {
		timeout = 2 * c.in.m.PreVoteTimeout()
	}

	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	c.Clients = c.suspicion.AwaitWitnesses(ctx, c.PreVote)
	c.Listened = true
}

// finish performs the action with which Candidate.Next ends a backup's attempt to replace its
// primary. reason explains a pause, and is empty if that is routine.
//
// It returns a result if this replica is now the primary, an error if the incarnation must end, and
// nil, nil if the backup should replicate again.
func (c *campaign) finish(action lifecycle.CandidateAction, reason string) (*electionResult, error) {
	in := c.in
	epoch := orderstate.Epoch(c.Epoch)
	switch action {
	case lifecycle.TakeOver:
		// The store already names this replica, for example after a handover.
		return in.electionOutcome(epoch, c.result)
	case lifecycle.Elect:
		return c.elect()
	case lifecycle.Reconnect:
		return nil, nil
	case lifecycle.Follow:
		// Another replica was elected.
		return nil, in.awaitEpoch(c.View)
	case lifecycle.Rejoin:
		return nil, errEvicted
	case lifecycle.AwaitPromotion:
		// This replica is quarantined.
		return nil, in.awaitPromotion(epoch)
	case lifecycle.Abstain:
		// Too few peers and clients have confirmed the primary's failure.
		return nil, c.abstain()
	}

	// The remaining action is lifecycle.Pause.
	if reason != "" {
		in.log.RateLimited(in.n.clock(), slog.LevelInfo, "not campaigning", "reason", reason)
	}
	return nil, c.pause(nil)
}

// abstain ends an attempt whose pre-vote has failed. The pre-vote asks peers and clients whether
// they have lost the primary too, and a peer that has not vetoes it. If pre-votes keep failing, the
// replica briefly withdraws its registration, for which a live primary may be waiting.
func (c *campaign) abstain() error {
	// A veto shows that the primary is alive, so the time so far must not count towards a campaign
	// without witnesses.
	if c.Verdict() == lifecycle.Vetoed {
		c.suspicion.ResetWait()
		if err := c.pause(nil); err != nil {
			return err
		}
	} else if c.TimedOut() {
		c.in.log.During(logs.Outage).RateLimited(c.in.n.clock(), slog.LevelWarn,
			"primary is unreachable but still registered; check this replica's network",
			"primary", c.View.Primary.String(), "peer_witnesses", len(c.Witnesses()), "clients", c.Clients.Total)
	}

	if c.suspicion.WithdrawalDue() {
		return c.in.withdraw(c.View)
	}
	return context.Cause(c.in.ctx)
}

// elect asks the store to make this backup the primary, once the backup has concluded that the
// primary has failed. It returns a result if it has won, an error if the incarnation must end, and
// nil, nil if the backup should replicate again.
//
// IsRecovering means that this replica has restarted from its journal, and has yet to catch up with
// a primary.
func (c *campaign) elect() (*electionResult, error) {
	in := c.in
	view := c.View
	if c.Verdict() == lifecycle.Unopposed {
		in.log.RateLimited(in.n.clock(), slog.LevelInfo,
			"campaigning without witnesses: too few peers and clients confirmed the primary's failure in time",
			"clients", c.Clients.Total)
	}

	// Check fails if this replica has learned of a later record than view, usually because a peer
	// has just won. The next attempt reads the store again.
	if in.n.store.Check(view) != nil {
		return nil, c.pause(nil)
	}

	// This journal ends before the watermark, and an operator has accepted the loss. Record that
	// first. The election invalidates the watermark, so after a crash nothing else would show that
	// writes were lost.
	if in.acceptedStale.Load() && in.m.IsRecovering() {
		loss := record.AcceptLoss{Before: view.Epoch + 1, CallsLost: true}
		if err := in.acceptLoss(c.ctx, view.Epoch, loss); err != nil {
			return nil, c.pause(err)
		}
	}

	// With soleCopy, the journal's directory is a copy, which may be old, and there is no in-sync
	// peer to compare it with. It may still list a slot that has since moved to another shard.
	// Forced makes the group suspend its slots, so that two shards do not serve the same one.
	if in.soleCopy.Load() && in.m.IsRecovering() {
		isForced := func(g election.Group) bool { return g.Forced }
		if err := in.configure(c.ctx, view.Epoch, record.Forced(true), isForced); err != nil {
			return nil, c.pause(err)
		}
	}

	// The former primary stays in-sync if the floor needs it, or if this replica has restarted: the
	// former primary's journal may then have the longer log.
	keep := in.m.IsRecovering() || in.mustRetainPrimary(view, append(c.Witnesses(), in.self.Name))
	if !keep {
		c.result.Dismissed = view.Primary
	}

	began := in.n.clock()
	switch elected, err := in.n.store.ElectWithResult(c.ctx, in.registration(), view.Epoch, keep); {
	case elected.Primary == in.self:
		return in.completeElection(c.result, elected, began), nil
	case err != nil && uint64(in.m.Status().Epoch) > view.Epoch: // another replica has won
	case err == nil || election.IsUnknown(err):
		// A request without a response may have committed, so read the result in both cases.
		return in.electionOutcome(orderstate.Epoch(c.Epoch), c.result)
	case in.ctx.Err() != nil:
		return nil, context.Cause(in.ctx)
	// This replica lost the race, was evicted, or is renewing its registration. The retry finds out
	// which.
	case errors.Is(err, election.ErrElectionLost), errors.Is(err, election.ErrNotInSync),
		errors.Is(err, election.ErrNotRegistered), errors.Is(err, election.ErrPrimary), c.ctx.Err() != nil:
	default:
		in.log.During(logs.Outage).RateLimited(in.n.clock(), slog.LevelWarn,
			"campaign failed; the group has no primary", "err", err)
	}
	return nil, c.pause(nil)
}

// readWhilePrimaryIsDown reads the store, but gives up if the primary of view responds again.
// During an outage of the store, the primary's lease depends on this backup reconnecting.
func (in *incarnation) readWhilePrimaryIsDown(ctx context.Context, view election.State) (election.State, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	in.spawn(func() {
		for !closedWithin(in.m.Timeouts().Heartbeat(), ctx.Done()) {
			if in.pingPrimary(ctx, view) == lifecycle.PingAnswered {
				cancel()
			}
		}
	})
	return in.n.store.ReadOnce(ctx)
}

// electionOutcome reads the store to learn whether this replica won. The read is needed even after
// a successful election, unless that has returned the record: the earlier view may miss a joiner
// that the old primary added at the last moment.
func (in *incarnation) electionOutcome(epoch orderstate.Epoch, e electionResult) (*electionResult, error) {
	for {
		began := in.n.clock()
		view, err := in.n.store.ReadOnce(in.ctx)
		if err == nil {
			if view.Primary != in.self {
				return nil, in.pauseBeforeRetry(epoch, nil)
			}
			return in.completeElection(e, view, began), nil
		}
		if err := in.pauseBeforeRetry(epoch, err); err != nil {
			return nil, err
		}
	}
}

// completeElection completes e with view, a record that names this replica as the primary. began is
// the start of the request that has returned view. The wait for the old primary's lease to expire
// starts now, because that primary could renew it until the election committed.
func (in *incarnation) completeElection(e electionResult, view election.State, began time.Duration) *electionResult {
	in.m.RecordStoreRead(began, nil)
	e.Epoch = orderstate.Epoch(view.Epoch)
	e.View = view
	e.ReadAt = began
	e.ObservedAt = in.n.clock()
	e.at = time.Now()
	return &e
}

// electionResult describes an election that this replica won.
type electionResult struct {
	member.Election
	suspected time.Time
	at        time.Time
	reason    string // why the former primary was suspected
}

// pingPrimary checks whether the primary of view responds and still acts as primary.
func (in *incarnation) pingPrimary(ctx context.Context, view election.State) lifecycle.Ping {
	r, ok := view.Locate(view.Primary)

	// A primary that has lost the store and cannot serve counts as failed, although it responds.
	mayBeServing := ok && r.Member != in.self && !in.m.ShouldReplacePrimary()
	if mayBeServing && in.poll(ctx, in.preVoteQuery(view.Epoch), r)[0].PrimaryConnected {
		return lifecycle.PingAnswered
	}
	return lifecycle.PingFailed
}

// awaitEpoch briefly waits for the new primary's Prepare request. If none arrives, the backup
// connects anyway, and learns from the response whether it was evicted.
func (in *incarnation) awaitEpoch(view election.State) error {
	ctx, cancel := context.WithTimeout(in.ctx, in.m.Timeouts().Failure())
	defer cancel()
	in.m.AwaitPrimary(ctx, view)
	return context.Cause(in.ctx)
}

// mustRetainPrimary reports whether the primary of view must stay in-sync when it is replaced.
// Without a journal its copy ends with its process.
func (in *incarnation) mustRetainPrimary(view election.State, responsive []string) bool {
	return in.n.hasJournal() && membership.Floor{MinInSync: view.Group.Floor()}.MustRetainPrimary(view, responsive)
}

// withdraw removes the candidate's registration briefly. A primary whose lease has expired waits
// for every registered member, since one might have succeeded it before a rollback of etcd. The
// withdrawal is how a backup that reaches only etcd confirms that it knows no later epoch than that
// of view. The backup keeps its state and stays in the in-sync set.
func (in *incarnation) withdraw(view election.State) error {
	reg := in.registration()

	// Confirm nothing if no primary is waiting, or if this replica knows a later record than view.
	if _, ok := in.m.Registered(view.Primary); !ok || in.n.store.Check(view) != nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(in.ctx, in.m.Timeouts().Confirmation())
	_ = reg.Close(ctx) // ignore a failure to deregister: the next call of withdraw tries again
	cancel()
	if !errors.Is(reg.Err(), election.ErrClosed) { // the name was taken first; see setRegistration
		return nil
	}

	// Give the primary time to notice. It may evict this replica then.
	ctx, cancel = context.WithTimeout(in.ctx, in.m.Timeouts().Step())
	in.m.AwaitPrimaryChange(ctx, view)
	cancel()
	if !in.m.View().Eligible(reg.Replica()) {
		return errEvicted
	}
	return in.reregister(reg.Replica())
}
