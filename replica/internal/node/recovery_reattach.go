package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// A replica starts the next generation of the group's revisions in these steps:
//
//  1. It checks that every member responds and that none knows a later record.
//  2. It fences itself and every member, and repeats the check. A fenced replica rejects records of
//     earlier generations, including reads in progress. A candidate takes over only after it has
//     accepted the record of its own election, so an election in the old etcd either shows in this
//     check or has no effect. A member confirms each generation only once.
//  3. It writes the record with an offset that puts later revisions into the new generation. The
//     epoch stays the same, unless the primary must be elected again to mark its pending work.
//
// A replica with a journal records the fence there before it confirms it.

// Reattach writes the group's record to an empty or stale store, after fencing the members against
// every other store. without names the members that the operator has stopped. The protocol is
// checked in package replica/internal/model.
func (n *Node) Reattach(ctx context.Context, without []string) error {
	in := n.current()
	if in == nil {
		return errors.New("replica: Reattach: Serve has not started")
	}
	r := reattachment{in: in, without: without}
	if err := r.run(ctx); err != nil {
		return fmt.Errorf("replica: Reattach: %w", err)
	}
	in.log.Warn("re-attached the group to the store; destroy the old etcd's data",
		"epoch", in.n.store.Known().Epoch, "in_sync", fmt.Sprint(r.claim.InSync), "without", fmt.Sprint(without),
		"holds_pending_work", r.claim.CallsLost)
	return nil
}

// A reattachment is one attempt of Reattach.
type reattachment struct {
	in      *incarnation
	without []string

	stale election.State   // the store's contents
	claim storeguard.Claim // the record to write
}

// run fences the members at the next generation, so that they reject the records of every earlier
// store, and then writes the record to the new one.
func (r *reattachment) run(ctx context.Context) error {
	if err := r.readStore(ctx); err != nil {
		return err
	}

	// A fence is permanent, so first check without one that the attempt can succeed.
	current, err := r.poll(ctx, 0)
	if err != nil {
		return err
	}

	unlock, err := r.in.lockRecord(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	switch previous, err := r.poll(ctx, current+1); {
	case err != nil:
		return err
	case previous > current:
		// Another attempt has fenced a replica since the first poll, perhaps for another store.
		return storeguard.ErrConcurrentReattach
	}

	ctx, cancel := context.WithTimeout(ctx, repairTimeout)
	defer cancel()
	if err := r.recordLoss(ctx); err != nil {
		return err
	}

	var reelected *member.Primary
	if r.claim.CallsLost {
		if reelected, err = r.in.m.AcceptLostCalls(); err != nil {
			return err
		}
		r.claim.NewEpoch = reelected != nil
	}

	// After an error the write may still commit. The primary then steps down at its next read.
	if err := r.in.n.store.Reattach(ctx, r.stale, r.claim, current+1); err != nil {
		return err
	}
	if reelected != nil {
		reelected.Handover.StepDown()
	}
	return nil
}

// mayHaveServedAlone reports whether a replica that the operator has declared stopped (without) is
// among the members that the old etcd could elect. It may then have served as the primary, and have
// sent calls or run tasks that the others do not know of.
//
// One such member suffices, whatever the minimum number of in-sync replicas is. An operator may
// have lowered that in the old etcd, after the remaining replicas last read it.
func mayHaveServedAlone(without []string, members []election.Member) bool {
	return slices.ContainsFunc(members, func(m election.Member) bool { return slices.Contains(without, m.Name) })
}

// recordLoss makes the numbers of topics jump if the operator has excluded replicas, which may have
// served alone. A primary logs that itself, and its successor finds it in the group's record.
func (r *reattachment) recordLoss(ctx context.Context) error {
	if len(r.without) == 0 {
		return nil
	}
	r.claim.LostUpTo = r.in.m.LostUpTo()
	if r.in.m.ServingPrimary() == nil {
		return nil
	}
	return r.in.machine.MergeDiscarded(ctx, &pb.Discarded{LostUpTo: r.claim.LostUpTo})
}

// lockRecord serializes evictions with Reattach, which could otherwise write back a member that the
// primary no longer waits for.
func (in *incarnation) lockRecord(ctx context.Context) (unlock func(), err error) {
	select {
	case in.recordLock <- struct{}{}:
		return func() { <-in.recordLock }, nil
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// readStore sets r.stale, and fails unless the store lacks the group or has an outdated record.
func (r *reattachment) readStore(ctx context.Context) (err error) {
	store := r.in.n.store
	if r.stale, err = store.Election.Read(ctx); err != nil {
		return err
	}
	if id := r.stale.Group.ID; id != 0 && id != store.Known().Group {
		return fmt.Errorf("the store holds another group of this name, with id %x", id)
	}

	// Unlike the read above, this one compares the record with the newest known store version.
	if _, err = store.Read(ctx); err == nil {
		return errors.New("the store already has this replica's current record")
	} else if !storeguard.IsStale(err) {
		return err
	}
	return nil
}

// poll checks that this replica may write the group's record to a new etcd, and sets r.claim to
// that record. r.stale is what that etcd holds now, and r.without names the members that the
// operator has declared stopped.
//
// Each store of a group has a higher generation number than the last. poll fences every replica,
// which then permanently rejects the stores before the given generation. With 0 it is a dry run. It
// returns the highest generation that any replica had before, which reveals a concurrent attempt.
func (r *reattachment) poll(ctx context.Context, generation int64) (previous int64, err error) {
	in := r.in
	if previous, err = in.m.Fence(ctx, generation); err != nil {
		return 0, err
	}

	// Ask every other replica that either record lists for its epoch, which also fences it. view is
	// the last record that this replica has accepted, and Step is the timeout of a request to a
	// peer.
	view := in.m.View()
	q := in.versionQuery(in.m.Timeouts().Step())
	q.Request.FenceGeneration = generation
	responses := in.poll(ctx, q, in.others(r.stale.Replicas, view.Addressable())...)
	members, err := r.updateClaim() // members are the replicas that the old store could elect
	if err != nil {
		return 0, err
	}

	// CallsLost makes the primary hold back the pending calls and tasks, which may have run.
	r.claim.CallsLost = mayHaveServedAlone(r.without, members)

	// No response may contradict the record that this replica is about to write.
	for _, resp := range responses {
		previous = max(previous, resp.Generation)
		switch m := resp.From; {
		case !resp.KnowsGroup:
			// It did not respond, or has no state of this group.
		case m == view.Primary || resp.Epoch > r.claim.Epoch:
			// That replica may know a later record, so it must perform the command.
			return 0, fmt.Errorf("%v is the primary or has a later epoch", m)
		case !slices.Contains(members, m):
			// The old store cannot elect it.
		case slices.Contains(r.without, m.Name):
			// The operator has declared it stopped, and is mistaken.
			return 0, fmt.Errorf("%v is still running", m)
		}
	}

	// Any one member that is not fenced could become a second primary through the old store.
	// Confirms holds if m has responded, or a new process has its address and m had no journal.
	for _, m := range members {
		if m != in.self && !slices.Contains(r.without, m.Name) && !responses.Confirms(m) {
			return 0, fmt.Errorf("no confirmation of the epoch from %v; reconnect it, or stop it and pass --without", m)
		}
	}

	// Last, check that the claim may overwrite what the new store holds.
	return previous, in.n.store.CheckClaim(r.stale, r.claim)
}

// updateClaim sets r.claim and returns the members that the old store could elect. The claim is the
// record to write to the new store. A serving primary knows it; any other replica uses the last
// record that it has read, and must be in-sync there.
func (r *reattachment) updateClaim() (members []election.Member, err error) {
	if primary := r.in.m.ServingPrimary(); primary != nil {
		r.claim, members = primary.Claim()
		return members, nil
	}
	if r.claim, err = r.in.n.store.LastRecord(); err == nil && !slices.Contains(r.claim.InSync, r.in.self) {
		err = election.ErrNotInSync
	}
	return r.claim.InSync, err
}

// SetEtcdEndpoints makes the replica use other etcd endpoints until it restarts.
func (n *Node) SetEtcdEndpoints(endpoints []string) error {
	switch {
	case n.config.Etcd == nil:
		return errors.New("the service provides its own client with WithStore")
	case len(endpoints) == 0:
		return errors.New("the list is empty")
	}
	for _, e := range endpoints {
		if _, _, err := net.SplitHostPort(e); err != nil {
			return err
		}
	}
	if err := n.config.Etcd.SetEndpoints(endpoints); err != nil {
		return err
	}
	n.log.Warn("operator changed the etcd endpoints; update the target before the next restart", "endpoints", endpoints)
	return nil
}
