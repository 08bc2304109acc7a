package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// fetchState obtains a joiner's state from its own journal, or from the donor that the primary has
// named. Later entries arrive on the replication stream.
func (in *incarnation) fetchState(
	ctx context.Context, timer *stallTimer, w *pb.ReplicateWelcome, start *pb.EpochStart,
) (state *joinState, err error) {
	if start == nil || len(w.GetSecret()) != secretSize || w.GetGroup() == 0 {
		return nil, errors.New("replica: malformed welcome from primary")
	}
	diverged, err := in.compareJournal(timer, start)
	if err != nil {
		return nil, err
	}
	if err = errJournalAhead; diverged.entries == 0 {
		state, err = in.catchUp(ctx, timer, w, start)
	}
	switch {
	case err == nil:
		return state, nil
	case ctx.Err() != nil:
		return nil, context.Cause(ctx)
	case !errors.Is(err, errNoUsableJournal):
		in.log.Info("cannot catch up from journal; fetching a checkpoint", "err", err)
	}
	in.n.joins.avoidDonor(w.GetDonor()) // cleared if the transfer succeeds
	sink, err := in.newSink()
	if err != nil {
		return nil, err
	}
	defer sink.Close()
	snapshot, err := in.fetchCheckpoint(ctx, timer, sink, w.GetDonorAddr(), &pb.FetchCheckpointRequest{
		Group: w.GetGroup(), Replica: in.self.Name, Incarnation: in.self.Incarnation, Epoch: start.GetEpoch(),
		ExecutedAtLeast: w.GetRetainedAbove(),
	}, func(string) error { return nil })
	if err != nil {
		return nil, fmt.Errorf("replica: fetch checkpoint from %s: %w", w.GetDonor(), err)
	}
	in.n.joins.avoidDonor("")
	protocol, saved, err := executor.ReadHeader(snapshot.Header)
	if err != nil {
		return nil, err
	}
	history, err := orderstate.NewHistory(protocol.Executed, protocol.LastTime, protocol.Starts, protocol.Sessions)
	if err != nil {
		return nil, err
	}
	backup, err := orderstate.NewBackup(history, orderstate.Epoch(start.GetEpoch()),
		orderstate.OrderNum(start.GetFirstOrderNum()))
	if err != nil {
		return nil, err
	}
	isCold := in.n.config.Standby == member.Cold
	if !isCold {
		err = in.restore(ctx, timer, w.GetSecret(), protocol.Executed, saved, snapshot)
	}
	if err == nil {
		err = in.resetJournal(sink, w, diverged)
	}
	if err != nil {
		return nil, err
	}
	state = &joinState{backup, nil, protocol.Absent}
	if isCold {
		state.deferred = sink.Detach()
	}
	return state, nil
}

// restore acquires the turn and restores a checkpoint into the service.
func (in *incarnation) restore(
	ctx context.Context, timer *stallTimer, secret []byte, executed orderstate.OrderNum, saved executor.SavedState,
	snapshot *checkpoint.Checkpoint,
) error {
	timer.setTimeout(in.m.Timeouts().Transfer(), &errRestoreBlocked)
	if err := in.machine.LockState(ctx); err != nil {
		return context.Cause(ctx)
	}
	defer in.machine.UnlockState()
	timer.setTimeout(member.PauseTimeout, &errRestoreStalled)
	return in.machine.Restore(secret, executed, saved, progressReader{ctx, snapshot.State(), timer})
}

// fetchCheckpoint downloads and verifies a donor's checkpoint. While non-resumable streams block
// the donor, onBlocked is called every second with their method, and may return an error to abort.
func (in *incarnation) fetchCheckpoint(
	ctx context.Context, timer *stallTimer, into checkpointSink, donor string, req *pb.FetchCheckpointRequest,
	onBlocked func(method string) error,
) (*checkpoint.Checkpoint, error) {
	peer, err := in.peers.client(donor)
	if err != nil {
		return nil, err
	}
	stream, err := peer.FetchCheckpoint(ctx, req, grpc.CallContentSubtype(wire.CodecName))
	if err != nil {
		return nil, err
	}
	for resp := new(pb.FetchCheckpointResponse); ; {
		err := stream.RecvMsg(resp)
		switch {
		case errors.Is(err, io.EOF):
			return into.Checkpoint()
		case ctx.Err() != nil:
			return nil, context.Cause(ctx)
		case err != nil:
			return nil, err
		}
		timer.reset()
		if method := resp.GetBlockingMethod(); method != "" {
			err = onBlocked(method)
		} else {
			in.fetchedBytes.Add(int64(len(resp.GetChunk())))
			_, err = into.Write(resp.GetChunk())
		}
		if err != nil {
			return nil, err
		}
	}
}

// joinState is the state that a joiner has obtained from a donor or from its journal.
type joinState struct {
	backup   *orderstate.Backup
	deferred member.State                         // the checkpoint that a cold backup restores at takeover
	absent   map[orderstate.Session]time.Duration // how long each client has been disconnected
}

// catchUp restores a joiner from its own journal and fetches the missing entries from the donor's.
// If it fails, the joiner needs a full checkpoint.
func (in *incarnation) catchUp(
	ctx context.Context, timer *stallTimer, w *pb.ReplicateWelcome, start *pb.EpochStart,
) (state *joinState, err error) {
	if !in.n.hasJournal() || in.n.quarantine.Pending() {
		return nil, errNoUsableJournal
	}
	if in.n.crashes.isLooping() { // the donor's checkpoint avoids replaying the poison entry
		in.n.crashes.clearRecord()
		return nil, errNoUsableJournal
	}
	contents, err := in.loadJournal()
	if err != nil || contents.Owner.Group != w.GetGroup() || contents.IsEmpty() {
		return nil, errors.Join(err, errNoUsableJournal)
	}
	view := in.m.View()
	view.Epoch = start.GetEpoch()
	rec, deferred, err := in.restoreJournal(ctx, timer, contents, view, func(rec *member.Recovery) error {
		return in.receiveLog(ctx, timer, w, rec)
	})
	if err != nil {
		return nil, err
	}
	err = journalIO(in.ctx, func() error { return in.n.config.Journal.AddIncarnation(in.self.Incarnation) })
	if err == nil {
		state = &joinState{deferred: deferred}
		state.backup, state.absent, err = rec.Join(start, orderstate.OrderNum(w.GetRetainedAbove()))
	}
	if err != nil {
		if deferred != nil {
			_ = deferred.Close()
		}
		return nil, err
	}
	in.log.Info("catching up from journal", "order_num", state.backup.Last())
	return state, nil
}

var (
	errNoUsableJournal = errors.New("replica: no usable journal")
	errLogTooLong      = errors.New("replica: too many journal entries since the last checkpoint")
)

// receiveLog appends the donor's newer journal records to rec and to the local journal.
func (in *incarnation) receiveLog(
	ctx context.Context, timer *stallTimer, w *pb.ReplicateWelcome, rec *member.Recovery,
) error {
	peer, err := in.peers.client(w.GetDonorAddr())
	if err != nil {
		return err
	}
	if err := rec.CheckRelease(); err != nil {
		return err
	}
	rec.BeginPeerRecords()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := peer.FetchLog(ctx, &pb.FetchLogRequest{Group: w.GetGroup(), From: uint64(rec.Last())})
	if err != nil {
		return err
	}
	for {
		if rec.IsLogHalfFull() {
			return errLogTooLong
		}
		resp, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case err != nil:
			return err
		}
		timer.reset()
		if err := rec.ReplayRecord(resp.GetRecord()); err != nil {
			return err
		}
		if err := rec.CheckRelease(); err != nil {
			return err
		}
		in.n.config.Journal.Append(resp.GetRecord())
	}
}

// sendLog sends the journal's records starting at entry from. A concurrent checkpoint may remove
// some of them, so the receiver must check for gaps.
func (in *incarnation) sendLog(from orderstate.OrderNum, send func(record []byte) error) error {
	if !in.m.JournalHas(from) {
		return status.Errorf(codes.FailedPrecondition, "understudy: entry %d is not in this replica's journal", from)
	}
	contents, err := in.loadJournal()
	if err != nil {
		return err
	}
	for record, err := range contents.Records {
		if err != nil {
			return err
		}
		if last, err := member.LastEntryInRecord(record); err != nil || last != 0 && last < from {
			if err != nil {
				return err
			}
			continue
		}
		if member.QuarantineRecord(record) != nil {
			continue
		}
		if err := send(record); err != nil {
			return err
		}
	}
	return nil
}

// retainedIncarnation returns the earlier incarnation of this replica that is still in the in-sync
// set, if there is one.
func (in *incarnation) retainedIncarnation() (uint64, bool) {
	for _, m := range in.m.View().InSync {
		if m.Name == in.self.Name && m != in.self {
			return m.Incarnation, true
		}
	}
	return 0, false
}

// joinAttempts tracks the failed joins since the replica was last in-sync. It is safe for
// concurrent use.
type joinAttempts struct {
	mu     sync.Mutex // guards the fields below
	failed int
	cause  string
	avoid  string // the donor of the last failed transfer
}

// record notes how an incarnation ended, and returns the number of consecutive failed joins.
func (j *joinAttempts) record(joined bool, cause error) int {
	j.mu.Lock()
	defer j.mu.Unlock()
	if joined {
		j.failed, j.cause, j.avoid = 0, "", ""
		return 0
	}
	j.failed++
	j.cause = cause.Error()
	return j.failed
}

// failure returns the cause of the last failed join.
func (j *joinAttempts) failure() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.cause
}

// avoidDonor sets the donor that the next transfer should not use.
func (j *joinAttempts) avoidDonor(donor string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.avoid = donor
}

// fillHello sets hello.AvoidDonor to the replica from which the last state transfer failed.
func (j *joinAttempts) fillHello(hello *pb.ReplicateHello) {
	j.mu.Lock()
	defer j.mu.Unlock()
	hello.AvoidDonor = j.avoid
}
