package replica

import (
	"context"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/cut"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/machine"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// restore takes a snapshot from the donor that the primary named. What was ordered since comes on
// the stream to the primary (R13).
func (pu pursuit) restore(
	ctx context.Context, p *patience, w *pb.FollowWelcome, start *pb.EpochStart,
) (state *restored, err error) {
	if start == nil || len(w.GetSecret()) != secretSize || w.GetGroup() == 0 {
		return nil, errors.New("replica: the primary's welcome is malformed")
	}
	diverged, err := journaling{pu.in}.compareJournal(p, start)
	if err != nil {
		return nil, err
	}
	if err = errJournalAhead; diverged.entries == 0 {
		state, err = journaling{pu.in}.catchUp(ctx, p, w, start)
	}
	switch {
	case err == nil:
		return state, nil
	case ctx.Err() != nil:
		return nil, context.Cause(ctx)
	case !errors.Is(err, errNoPast):
		pu.in.log.Info("can't catch up with what its journal has: takes a snapshot", "error", err)
	}
	pu.in.r.joins.avoids(w.GetDonor()) // unless its snapshot arrives
	spool, err := journaling{pu.in}.newIncoming()
	if err != nil {
		return nil, err
	}
	defer spool.Close()
	snapshot, err := pu.in.receive(ctx, p, spool, w.GetDonorAddr(), &pb.SnapshotRequest{
		Group: w.GetGroup(), Replica: pu.in.self.Name, Incarnation: pu.in.self.Incarnation, Epoch: start.GetEpoch(),
		ExecutedAtLeast: w.GetKeptAbove(),
	}, func(string) error { return nil })
	if err != nil {
		return nil, fmt.Errorf("replica: the snapshot of %s: %w", w.GetDonor(), err)
	}
	pu.in.r.joins.avoids("")
	past, replies, err := machine.ReadHistory(snapshot.History)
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
	isCold := pu.in.r.config.standby == member.Cold
	if !isCold {
		err = pu.in.restore(ctx, p, w.GetSecret(), past.Executed, replies, snapshot)
	}
	if err == nil {
		err = journaling{pu.in}.joins(spool, w, diverged)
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
	ctx context.Context, p *patience, secret []byte, executed orderstate.OrderNum, replies machine.Replies,
	snapshot *cut.Cut,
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
) (*cut.Cut, error) {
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
