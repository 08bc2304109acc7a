package node

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
)

// rejoinBackoff returns the pause after n consecutive failures to join or to stay consistent.
func rejoinBackoff(n int) time.Duration {
	return member.RetryInterval << min(max(n-1, 0), maxBackoffDoublings)
}

// resolveMismatches compares the state with the primary's after each mismatch, and replaces it if
// necessary. It runs until the incarnation ends.
func (in *incarnation) resolveMismatches() {
	var (
		failures    int           // attempts that failed or replaced the state, since the last healthy period
		ended, took time.Duration // of the last attempt
	)
	for in.m.AwaitMismatch(in.ctx) == nil {
		// A nondeterministic handler causes another mismatch soon after each replacement. Back off,
		// or the primary would send checkpoints continuously.
		wasHealthy := in.n.clock()-ended >= max(in.m.Timeouts().Step(), took)
		if wasHealthy {
			failures = 0
		}
		if failures > 0 && in.pause(rejoinBackoff(failures)) != nil {
			return
		}

		// Each comparison costs the primary a snapshot, so space them out unless this backup is
		// quarantined. It is not if the method's earlier mismatches have left the state equal.
		for !in.m.Quarantined() && in.n.clock()-ended < max(member.PollInterval, transferSpacing*took) {
			if in.pause(member.RetryInterval/2) != nil {
				return
			}
		}

		began := in.n.clock()
		replaced, err := in.resync()
		ended = in.n.clock()
		took = ended - began

		if replaced || err != nil {
			failures++
		} else {
			failures = 0
		}
		if err != nil && in.ctx.Err() == nil {
			in.log.During(logs.Outage).Warn(
				"cannot resynchronise with the primary; keeping the current state", "err", err)
		}
	}
}

// resync replaces this backup's state with the primary's, unless a comparison proves them equal.
//
// If a comparison finds a difference, the next round of the loop replaces the state.
func (in *incarnation) resync() (replaced bool, err error) {
	for equal := false; !equal && !replaced && err == nil; {
		var r *member.Resync
		if r, err = in.m.BeginResync(); err != nil {
			break
		}
		replaced = r.Replace
		if replaced {
			err = in.replaceState(r)
		} else {
			equal, err = in.compareState(r)
		}
		r.End()
	}
	return replaced, err
}

// compareState reports whether the state equals the primary's at the same entry.
func (in *incarnation) compareState(r *member.Resync) (equal bool, err error) {
	// Each replica takes a snapshot and then hashes it. r.Ctx ends if the primary fails.
	ctx, cancel := context.WithTimeout(r.Ctx, 3*membership.PauseTimeout)
	defer cancel()
	primary, err := in.peers.Client(r.Primary.PeerAddr)
	if err != nil {
		return false, err
	}
	resp, err := primary.RequestComparison(ctx, &pb.RequestComparisonRequest{Group: r.Request.GetGroup(),
		Epoch: r.Request.GetEpoch(), Replica: in.self.Name, Incarnation: in.self.Incarnation})
	if err != nil {
		return false, err
	}
	k := orderstate.OrderNum(resp.GetOrderNum())
	equal = resp.GetEqual()
	r.Compared(k, equal)
	if equal {
		in.log.RateLimited(in.n.clock(), slog.LevelWarn,
			"replies differ from the primary's, but the state is equal; staying in sync", "order_num", uint64(k))
	} else {
		in.log.Error("local snapshot differs from the primary's or could not be taken; resynchronising",
			"order_num", uint64(k))
	}
	return equal, nil
}

// replaceState fetches the primary's checkpoint, and restores it once it has arrived in full. With
// a journal, the checkpoint is staged there (Uncommitted). It is committed only once its entries
// are stable, because a later epoch could still replace them.
func (in *incarnation) replaceState(r *member.Resync) error {
	ctx, timer, stop := transfer.WithStallTimer(r.Ctx, in.m.Timeouts().Transfer(), transfer.ErrStalled)
	defer stop()
	staged, err := in.fetchCheckpoint(ctx, timer, r.Primary.PeerAddr, r.Request, func(method string) error {
		if r.Request.GetWaitForStreams() {
			return fmt.Errorf("replica: open streaming calls prevent a checkpoint: %s", method)
		}
		return nil
	})
	if err != nil {
		return err
	}
	defer staged.Close()

	// k is the checkpoint's last entry. install calls prepare before commit.
	var k orderstate.OrderNum
	how := installation{secret: r.Secret, resync: r, prepare: func(past executor.ProtocolState) error {
		k = past.Executed
		return nil
	}}
	if staged.Uncommitted != nil {
		how.commit = func() error { return in.commitWhenStable(staged.Uncommitted, k, r.Position) }
	}
	if _, err := in.install(ctx, staged, how); err != nil {
		return err
	}

	r.Replaced(k)
	in.log.Info("replaced the state with the primary's", "order_num", uint64(k))
	return nil
}
