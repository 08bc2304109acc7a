package simulation

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	operatorHost     = "operator" // no network fault names it
	operatorInterval = 700 * time.Millisecond

	forcedByCommand = "an operator forced a recovery"
)

// admin calls f with a client of a replica's Admin service, as understudyctl does.
func (r *run) admin(
	ctx context.Context, to election.Replica, timeout time.Duration, f func(context.Context, pb.AdminClient) error,
) error {
	conn, err := grpc.NewClient("passthrough:///"+to.PeerAddr, r.dialOptions()[0],
		grpc.WithContextDialer(r.cluster.Network().Dialer(operatorHost)),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return f(ctx, pb.NewAdminClient(conn))
}

// watchLostDisks runs force-recover whenever the primary waits for a disk that is lost, or for
// writes that a damaged disk has lost, until ctx ends.
//
// A durable group must survive a lost disk without an operator. It may wait for that disk only if
// another one was rolled back (the rollback proof rule), and must even then lose nothing.
func (n *nemesis) watchLostDisks(ctx context.Context) {
	durable := n.r.plan.isDurable()
	if n.r.plan.Disks == journal.InMemory {
		return
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(operatorInterval):
		}
		if durable && !n.hasRolledBackDisk() {
			continue
		}
		view := n.view()
		mayLackWrites := !durable && !view.Group.Proof.IsZero() && n.loss().Damaged
		if primary, ok := view.Locate(view.Primary); ok && mayLackWrites {
			_ = n.r.admin(ctx, primary, operatorInterval, n.acceptStale) // the next round retries
		}
		for _, m := range view.InSync {
			if primary, ok := view.Locate(view.Primary); ok && n.hasLostDisk(m) {
				_ = n.r.admin(ctx, primary, operatorInterval, func(ctx context.Context, c pb.AdminClient) error {
					return n.forceRecovery(ctx, c, m.Name)
				}) // the next round retries
			}
		}
	}
}

func (n *nemesis) hasLostDisk(m election.Member) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.disks.lost[m]
}

func (n *nemesis) hasRolledBackDisk() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.disks.rolledBack
}

// forceRecovery lets a replica continue without the named peer, but only if its status asks for
// that. A wait that the status does not explain therefore remains a liveness violation.
func (n *nemesis) forceRecovery(ctx context.Context, c pb.AdminClient, without string) error {
	name := n.r.cluster.Group()
	s, err := c.Status(ctx, &pb.StatusRequest{Group: name})
	reason := s.GetReplica().GetNotReadyReason()
	if err != nil || !strings.Contains(reason, without) || !strings.Contains(reason, "force-recover") {
		return err
	}
	n.mu.Lock()
	n.disks.allDown = true // the waiting replica has restarted, even if a peer was running meanwhile
	n.mu.Unlock()
	n.r.trace("force  recovery without %s", without)
	n.r.coverage.add(forcedByCommand, 1)

	// An intact journal lacks no entry that has sent a call, so nothing may be held back.
	g := n.view().Group
	hasEveryEntry := g.Level == understudy.Stable.String() && g.HasSyncedJournals() && !g.HasQuorumCommit()
	if !hasEveryEntry || n.hasRolledBackDisk() {
		defer n.r.recordAcceptedLoss(n.r.elapsed())
	}
	_, err = c.ForceRecover(ctx, &pb.ForceRecoverRequest{Group: name, Replica: without})
	return err
}

// acceptStale consents to the loss of writes that only the journal of an evicted replica still has,
// but only if the replica's status asks for that.
func (n *nemesis) acceptStale(ctx context.Context, c pb.AdminClient) error {
	name := n.r.cluster.Group()
	s, err := c.Status(ctx, &pb.StatusRequest{Group: name})
	if err != nil || !strings.Contains(s.GetReplica().GetNotReadyReason(), "--accept-stale") {
		return err
	}
	n.r.trace("force  recovery from stale journals")
	defer n.r.recordAcceptedLoss(n.r.elapsed())
	_, err = c.ForceRecover(ctx, &pb.ForceRecoverRequest{Group: name, AcceptStale: true})
	return err
}
