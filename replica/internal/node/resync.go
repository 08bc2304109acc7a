package node

import (
	"bytes"
	"fmt"
	"log/slog"
	"math"
	"time"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// rejoinBackoff returns the pause after n consecutive failures to join or to stay consistent.
func rejoinBackoff(n int) time.Duration { return member.Reconnect << min(max(n-1, 0), joinDoublings) }

// resolveMismatches compares the state with the primary's after each mismatch, and replaces it if
// necessary. It runs until the incarnation ends.
func (in *incarnation) resolveMismatches() {
	var (
		failures    int           // attempts that failed or replaced the state, since the last healthy period
		ended, took time.Duration // of the last attempt
	)
	for in.m.AwaitMismatch(in.ctx) == nil {
		if in.n.clock()-ended >= max(member.Silence, took) {
			failures = 0
		}
		if failures > 0 && in.pause(rejoinBackoff(failures)) != nil {
			return
		}
		// Each comparison costs the primary a snapshot, so routine ones are spaced out.
		for !in.m.Quarantined() && in.n.clock()-ended < max(member.Heartbeat, restsFor*took) {
			if in.pause(member.Reconnect/2) != nil {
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
			in.log.Warn("cannot resynchronise with the primary; keeping the current state", "err", err)
		}
	}
}

// resync compares the state if that is meaningful, and replaces it unless it proves equal.
func (in *incarnation) resync() (replaced bool, err error) {
	for equal := false; !equal && !replaced && err == nil; {
		var r *member.Resync
		if r, err = in.m.BeginResync(); err != nil {
			break
		}
		if replaced = r.Replace; replaced {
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
	ctx, p, stop := withPatience(r.Ctx, member.TransferSilence, &errStalled)
	defer stop()
	peer, err := in.peers.client(r.Primary.PeerAddr)
	if err != nil {
		return false, err
	}
	stream, err := peer.Fingerprint(ctx, &pb.FingerprintRequest{Snapshot: r.Request})
	if err != nil {
		return false, err
	}
	resp, err := stream.Recv()
	if err != nil {
		return false, err
	}
	p.moved()
	k := orderstate.OrderNum(resp.GetExecuted())
	var own *executor.Fingerprint
	var snapshotErr error
	err = r.AtEntry(ctx, k, func() {
		own, snapshotErr = in.machine.Fingerprint()
		in.machine.AdoptDigest(resp.GetDigest())
	})
	if err != nil {
		return false, err
	}
	var sum []byte
	if snapshotErr == nil {
		sum, snapshotErr = own.Sum(progressWriter(func() error { p.moved(); return in.ctx.Err() }))
	}
	for len(resp.GetSum()) == 0 {
		p.moved()
		if resp, err = stream.Recv(); err != nil {
			return false, err
		}
	}
	equal = snapshotErr == nil && bytes.Equal(sum, resp.GetSum())
	r.Compared(k, equal)
	if equal {
		in.log.Rarely(in.n.clock(), slog.LevelWarn,
			"replies differ from the primary's, but the state is equal; staying in sync", "orderNum", uint64(k))
	} else {
		in.log.Error("snapshot differs from the primary's; resynchronising", "orderNum", uint64(k), "err", snapshotErr)
	}
	return equal, nil
}

// replaceState fetches the primary's checkpoint, and restores it once it has arrived in full.
func (in *incarnation) replaceState(r *member.Resync) error {
	ctx, p, stop := withPatience(r.Ctx, member.TransferSilence, &errStalled)
	defer stop()
	spool, err := in.newIncoming()
	if err != nil {
		return err
	}
	defer spool.Close()
	checkpointAt, err := in.receive(ctx, p, spool, r.Primary.PeerAddr, r.Request, func(method string) error {
		if r.Request.GetPatient() {
			return fmt.Errorf("replica: open streaming calls prevent a checkpoint: %s", method)
		}
		return nil
	})
	if err != nil {
		return err
	}
	past, replies, err := executor.ReadHistory(checkpointAt.History)
	if err != nil {
		return err
	}
	err = r.AtEntry(ctx, past.Executed, func() {
		for in.ctx.Err() == nil {
			err := in.machine.Restore(r.Secret, past.Executed, replies, movingReader{in.ctx, checkpointAt.State(), nil})
			if err == nil {
				return
			}
			in.handleRestoreError(err)
		}
	})
	if err != nil {
		return err
	}
	if k, ok := spool.(*toKeep); ok {
		if err := in.keepWhenStable(k.in, past.Executed, r.Mark); err != nil {
			return err
		}
	}
	r.Replaced(past.Executed)
	in.log.Info("replaced the state with the primary's", "orderNum", uint64(past.Executed))
	return nil
}

// progressWriter discards its input and calls the function for each write.
type progressWriter func() error

// Write implements io.Writer.
func (f progressWriter) Write(b []byte) (int, error) { return len(b), f() }

// loadQuarantine restores the quarantine that the journal records. Read errors are left to
// recovery, which rejects such a journal.
func (in *incarnation) loadQuarantine(past journal.Past) {
	if past.IsEmpty() {
		return
	}
	var saved *pb.Quarantine
	for record, err := range past.Records {
		if err != nil {
			break
		}
		if q := member.QuarantineRecord(record); q != nil {
			saved = q
		}
	}
	checkpointAt := orderstate.OrderNum(math.MaxUint64)
	if saved.GetState() != nil && past.Cut != nil {
		if file, err := past.Cut(); err == nil {
			defer file.Close()
			if c, err := checkpoint.Open(file, file.Size()); err == nil {
				checkpointAt = orderstate.OrderNum(c.History.GetExecuted())
			}
		}
	}
	in.m.LoadQuarantine(saved, checkpointAt)
}
