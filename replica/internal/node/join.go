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
	ctx context.Context, p *patience, w *pb.FollowWelcome, start *pb.EpochStart,
) (state *restored, err error) {
	if start == nil || len(w.GetSecret()) != secretSize || w.GetGroup() == 0 {
		return nil, errors.New("replica: the primary's welcome is malformed")
	}
	diverged, err := in.compareJournal(p, start)
	if err != nil {
		return nil, err
	}
	if err = errJournalAhead; diverged.entries == 0 {
		state, err = in.catchUp(ctx, p, w, start)
	}
	switch {
	case err == nil:
		return state, nil
	case ctx.Err() != nil:
		return nil, context.Cause(ctx)
	case !errors.Is(err, errNoPast):
		in.log.Info("can't catch up with what its journal has: takes a snapshot", "error", err)
	}
	in.n.joins.avoids(w.GetDonor()) // unless its snapshot arrives
	spool, err := in.newIncoming()
	if err != nil {
		return nil, err
	}
	defer spool.Close()
	snapshot, err := in.receive(ctx, p, spool, w.GetDonorAddr(), &pb.SnapshotRequest{
		Group: w.GetGroup(), Replica: in.self.Name, Incarnation: in.self.Incarnation, Epoch: start.GetEpoch(),
		ExecutedAtLeast: w.GetKeptAbove(),
	}, func(string) error { return nil })
	if err != nil {
		return nil, fmt.Errorf("replica: the snapshot of %s: %w", w.GetDonor(), err)
	}
	in.n.joins.avoids("")
	past, replies, err := executor.ReadHistory(snapshot.History)
	if err != nil {
		return nil, err
	}
	history, err := orderstate.NewHistory(past.Executed, past.LastTime, past.Starts, past.Sessions)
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
		err = in.restore(ctx, p, w.GetSecret(), past.Executed, replies, snapshot)
	}
	if err == nil {
		err = in.resetJournal(spool, w, diverged)
	}
	if err != nil {
		return nil, err
	}
	state = &restored{backup, nil, past.Absent}
	if isCold {
		state.later = spool.Leave()
	}
	return state, nil
}

// restore makes the application's state that of a snapshot, in a turn.
func (in *incarnation) restore(
	ctx context.Context, p *patience, secret []byte, executed orderstate.OrderNum, replies executor.Replies,
	snapshot *checkpoint.Cut,
) error {
	p.now(member.TransferSilence, &errTurnHangs)
	if err := in.machine.Take(ctx); err != nil {
		return context.Cause(ctx)
	}
	defer in.machine.End()
	p.now(restoreSilence, &errUnrestored)
	return in.machine.Restore(secret, executed, replies, movingReader{ctx, snapshot.State(), p})
}

// receive takes a snapshot from a donor, as a cut, and returns it once it is whole. While the donor
// waits for the streaming calls of a method, waits is called every second, and may give up.
func (in *incarnation) receive(
	ctx context.Context, p *patience, into incoming, donor string, asks *pb.SnapshotRequest,
	waits func(method string) error,
) (*checkpoint.Cut, error) {
	peer, err := in.peers.client(donor)
	if err != nil {
		return nil, err
	}
	stream, err := peer.Snapshot(ctx, asks, grpc.CallContentSubtype(wire.CodecName))
	if err != nil {
		return nil, err
	}
	for resp := new(pb.SnapshotResponse); ; {
		err := stream.RecvMsg(resp)
		switch {
		case errors.Is(err, io.EOF):
			return into.Cut()
		case ctx.Err() != nil:
			return nil, context.Cause(ctx)
		case err != nil:
			return nil, err
		}
		p.moved()
		if method := resp.GetWaitsFor(); method != "" {
			err = waits(method)
		} else {
			_, err = into.Write(resp.GetCut())
		}
		if err != nil {
			return nil, err
		}
	}
}

// sendSnapshot is the donor's side.
func sendSnapshot(
	ctx context.Context, donor *member.Member, req *pb.SnapshotRequest,
	stream grpc.ServerStreamingServer[pb.SnapshotResponse], p *patience,
) error {
	snapshot, err := donor.Snapshot(ctx, req, func(method string) error {
		p.moved()
		return stream.Send(&pb.SnapshotResponse{WaitsFor: method}) // so that who asks waits, too
	})
	if err != nil {
		return err
	}
	w := &chunkSender{ctx, stream, p, nil}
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
	ctx      context.Context
	stream   grpc.ServerStreamingServer[pb.SnapshotResponse]
	patience *patience
	err      error
}

// Write implements io.Writer.
func (w *chunkSender) Write(b []byte) (int, error) {
	if w.err = context.Cause(w.ctx); w.err == nil { // else the RPC has ended
		// It is encoded when Send returns, and the replicas' own server has no stats handlers that
		// might read it later.
		w.err = w.stream.Send(&pb.SnapshotResponse{Cut: b})
		w.patience.moved()
	}
	if w.err != nil {
		return 0, w.err
	}
	return len(b), nil
}

// restored is the state that a joiner has from a snapshot, or from its journal.
type restored struct {
	backup *orderstate.Backup
	later  member.State                         // of a passive replica that doesn't restore it yet
	absent map[orderstate.Session]time.Duration // for how long a session has had no stream
}

// catchUp gives a replica that joins the state that its own journal has, if the donor's journal has
// what was ordered since. Otherwise, which the error says, it needs a snapshot.
func (in *incarnation) catchUp(
	ctx context.Context, p *patience, w *pb.FollowWelcome, start *pb.EpochStart,
) (state *restored, err error) {
	if !in.n.hasJournal() || in.n.quarantine.Pending() {
		return nil, errNoPast
	}
	if in.n.crashes.isLooping() { // the donor's checkpoint avoids replaying the poison entry
		in.n.crashes.clearRecord()
		return nil, errNoPast
	}
	past, err := in.past()
	if err != nil || past.Owner.Group != w.GetGroup() || past.IsEmpty() {
		return nil, errors.Join(err, errNoPast)
	}
	view := in.m.View()
	view.Epoch = start.GetEpoch()
	heir, later, err := in.recall(ctx, p, past, view, func(h *member.Heir) error { return in.receiveLog(ctx, p, w, h) })
	if err != nil {
		return nil, err
	}
	err = in.onDisk(func() error { return in.n.config.Journal.Continue(in.self.Incarnation) })
	if err == nil {
		state = &restored{later: later}
		state.backup, state.absent, err = heir.Joins(start, orderstate.OrderNum(w.GetKeptAbove()))
	}
	if err != nil {
		if later != nil {
			_ = later.Close()
		}
		return nil, err
	}
	in.log.Info("catches up with what its journal has", "at", state.backup.Last())
	return state, nil
}

var (
	errNoPast = errors.New("replica: there is nothing in a journal to begin with")
	errLong   = errors.New("replica: the journal has too much behind its cut")
)

// receiveLog adds to an heir, and to its journal, what the donor's has.
func (in *incarnation) receiveLog(ctx context.Context, p *patience, w *pb.FollowWelcome, h *member.Heir) error {
	peer, err := in.peers.client(w.GetDonorAddr())
	if err != nil {
		return err
	}
	if err := h.CheckRelease(); err != nil {
		return err
	}
	h.Others()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := peer.Log(ctx, &pb.LogRequest{Group: w.GetGroup(), From: uint64(h.Last())})
	if err != nil {
		return err
	}
	for {
		if h.IsLong() {
			return errLong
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
		p.moved()
		if err := h.Recall(resp.GetRecord()); err != nil {
			return err
		}
		if err := h.CheckRelease(); err != nil {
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
	past, err := in.past()
	if err != nil {
		return err
	}
	for record, err := range past.Records {
		if err != nil {
			return err
		}
		if last, err := member.RecordEnds(record); err != nil || last != 0 && last < from {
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
type joins struct {
	mu     sync.Mutex // guards what follows
	failed int
	cause  string
	avoid  string // who gave the last snapshot that didn't arrive
}

// ended records how an incarnation ended, and returns how many in a row have failed to join.
func (j *joins) ended(joined bool, because error) int {
	j.mu.Lock()
	defer j.mu.Unlock()
	if joined {
		j.failed, j.cause, j.avoid = 0, "", ""
		return 0
	}
	j.failed++
	j.cause = because.Error()
	return j.failed
}

// failure is why the last attempt to join has failed.
func (j *joins) failure() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.cause
}

// avoids sets the donor that the next transfer shall not come from.
func (j *joins) avoids(donor string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.avoid = donor
}

// asks puts into a joiner's hello who shall give the snapshot.
func (j *joins) asks(hello *pb.FollowHello) {
	j.mu.Lock()
	defer j.mu.Unlock()
	hello.Avoid = j.avoid
}
