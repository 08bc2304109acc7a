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

// fetchState takes a snapshot from the donor that the primary named. What was ordered since comes
// on the stream to the primary (R13).
func (in *incarnation) fetchState(
	ctx context.Context, timer *stallTimer, w *pb.ReplicateWelcome, start *pb.EpochStart,
) (state *joinState, err error) {
	if start == nil || len(w.GetSecret()) != secretSize || w.GetGroup() == 0 {
		return nil, errors.New("replica: the primary's welcome is malformed")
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
		in.log.Info("can't catch up with what its journal has: takes a snapshot", "error", err)
	}
	in.n.joins.avoidDonor(w.GetDonor()) // unless its snapshot arrives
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
		return nil, fmt.Errorf("replica: the snapshot of %s: %w", w.GetDonor(), err)
	}
	in.n.joins.avoidDonor("")
	protocol, saved, err := executor.ReadHistory(snapshot.History)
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

// restore makes the application's state that of a snapshot, in a turn.
func (in *incarnation) restore(
	ctx context.Context, timer *stallTimer, secret []byte, executed orderstate.OrderNum, saved executor.SavedState,
	snapshot *checkpoint.Checkpoint,
) error {
	timer.setTimeout(member.TransferTimeout, &errRestoreBlocked)
	if err := in.machine.AcquireTurn(ctx); err != nil {
		return context.Cause(ctx)
	}
	defer in.machine.ReleaseTurn()
	timer.setTimeout(restoreStallTimeout, &errRestoreStalled)
	return in.machine.Restore(secret, executed, saved, progressReader{ctx, snapshot.State(), timer})
}

// receive takes a snapshot from a donor, as a cut, and returns it once it is whole. While the donor
// waits for the streaming calls of a method, waits is called every second, and may give up.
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
			_, err = into.Write(resp.GetChunk())
		}
		if err != nil {
			return nil, err
		}
	}
}

// sendSnapshot is the donor's side.
func sendCheckpoint(
	ctx context.Context, donor *member.Member, req *pb.FetchCheckpointRequest,
	stream grpc.ServerStreamingServer[pb.FetchCheckpointResponse], timer *stallTimer,
) error {
	snapshot, err := donor.Snapshot(ctx, req, func(method string) error {
		timer.reset()
		return stream.Send(&pb.FetchCheckpointResponse{BlockingMethod: method}) // so that who asks waits, too
	})
	if err != nil {
		return err
	}
	w := &chunkSender{ctx, stream, timer, nil}
	err = snapshot.Write(w)
	if err != nil && w.err == nil {
		err = status.Errorf(codes.Internal, "understudy: writing the snapshot: %v", err)
	}
	if err == nil {
		err = donor.ConfirmDonation(ctx, snapshot)
	}
	return err
}

// chunkSender sends what is written to it, and keeps its error.
type chunkSender struct {
	ctx    context.Context
	stream grpc.ServerStreamingServer[pb.FetchCheckpointResponse]
	timer  *stallTimer
	err    error
}

// Write implements io.Writer.
func (w *chunkSender) Write(b []byte) (int, error) {
	if w.err = context.Cause(w.ctx); w.err == nil { // else the RPC has ended
		// It is encoded when Send returns, and the replicas' own server has no stats handlers that
		// might read it later.
		w.err = w.stream.Send(&pb.FetchCheckpointResponse{Chunk: b})
		w.timer.reset()
	}
	if w.err != nil {
		return 0, w.err
	}
	return len(b), nil
}

// restored is the state that a joiner has from a snapshot, or from its journal.
type joinState struct {
	backup   *orderstate.Backup
	deferred member.State                         // of a passive replica that doesn't restore it yet
	absent   map[orderstate.Session]time.Duration // for how long a session has had no stream
}

// catchUp gives a replica that joins the state that its own journal has, if the donor's journal has
// what was ordered since. Otherwise, which the error says, it needs a snapshot.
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
	rec, deferred, err := in.restoreJournal(ctx, timer, contents, view, func(rec *member.Recovery) error { return in.receiveLog(ctx, timer, w, rec) })
	if err != nil {
		return nil, err
	}
	err = in.journalIO(func() error { return in.n.config.Journal.AddIncarnation(in.self.Incarnation) })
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
	in.log.Info("catches up with what its journal has", "at", state.backup.Last())
	return state, nil
}

var (
	errNoUsableJournal = errors.New("replica: there is nothing in a journal to begin with")
	errLogTooLong      = errors.New("replica: the journal has too much behind its cut")
)

// receiveLog adds to an heir, and to its journal, what the donor's has.
func (in *incarnation) receiveLog(ctx context.Context, timer *stallTimer, w *pb.ReplicateWelcome, rec *member.Recovery) error {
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

// sendLog gives a replica that joins the journal's records from a turn on; or others, if the
// journal is given another cut just then. That replica sees whether they go on where its own end.
func (in *incarnation) sendLog(from orderstate.OrderNum, send func(record []byte) error) error {
	if !in.m.JournalHas(from) {
		return status.Errorf(codes.FailedPrecondition, "understudy: turn %d isn't in this replica's journal", from)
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

// joins is how a replica's attempts to join its group have gone since it was in-sync. Its methods
// may be called concurrently.
type joinAttempts struct {
	mu     sync.Mutex // guards what follows
	failed int
	cause  string
	avoid  string // who gave the last snapshot that didn't arrive
}

// ended records how an incarnation ended, and returns how many in a row have failed to join.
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

// failure is why the last attempt to join has failed.
func (j *joinAttempts) failure() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.cause
}

// avoids sets the donor that the next transfer shall not come from.
func (j *joinAttempts) avoidDonor(donor string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.avoid = donor
}

// asks puts into a joiner's hello who shall give the snapshot.
func (j *joinAttempts) fillHello(hello *pb.ReplicateHello) {
	j.mu.Lock()
	defer j.mu.Unlock()
	hello.AvoidDonor = j.avoid
}
