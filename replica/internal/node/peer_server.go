package node

import (
	"context"
	"runtime"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/frontend"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
)

// peerServer serves the Peer service on the peer listener.
type peerServer struct {
	pb.UnimplementedPeerServer
	n *Node
}

func newPeerServer(n *Node) *grpc.Server {
	s := grpc.NewServer(append(n.peerAuth.ServerOptions(),
		grpc.ForceServerCodecV2(wire.Codec{}),
		grpc.MaxRecvMsgSize(maxPeerMessage), grpc.MaxSendMsgSize(maxPeerMessage),
		grpc.MaxHeaderListSize(wire.MaxHeaderListSize),
		grpc.StaticStreamWindowSize(wire.StreamWindow), grpc.StaticConnWindowSize(wire.ConnWindow),
	)...)
	pb.RegisterPeerServer(s, &peerServer{n: n})
	n.config.RegisterAdmin(s)
	n.forwarded.RegisterForwarded(s)
	return s
}

// memberOf returns the current member, and an error unless it belongs to group.
func (p *peerServer) memberOf(group uint64) (*member.State, error) {
	in := p.n.current()
	if in == nil {
		return nil, ErrNotRunning
	}
	return in.m, in.m.CheckGroup(group)
}

// maxPeerMessage limits a message between replicas: a full send queue plus one maximal request.
const maxPeerMessage = member.MaxQueueBytes + wire.MaxMessage + 1<<20

// ErrNotRunning rejects a call that arrives before Serve has started an incarnation.
var ErrNotRunning = status.Error(codes.Unavailable, "understudy: replica is not running")

// PreVote implements pb.PeerServer. It answers a peer's poll with this replica's identity, epoch
// and connection to the primary. The request may also ask for a fence or a ping, described below.
func (p *peerServer) PreVote(ctx context.Context, req *pb.PreVoteRequest) (*pb.PreVoteResponse, error) {
	in := p.n.current()
	if in == nil {
		return nil, ErrNotRunning
	}

	// When an operator moves the group to a new etcd (see Reattach), that store gets the next
	// generation number. A fence makes this replica reject the stores of earlier generations; 0
	// requests none. It is permanent, so accept it only from this replica's own group.
	var generation int64
	if group := req.GetGroup(); group != 0 && group == p.n.store.Known().Group {
		// Fence before building the response. Otherwise the old store could elect this replica in
		// between, and the sender would not learn of that epoch.
		var err error
		if generation, err = in.m.Fence(ctx, req.GetFenceGeneration()); err != nil {
			return nil, err
		}
	}
	resp := in.m.PreVote(req)

	// Before a handover, the primary asks each member whether it reaches the successor, given as an
	// incarnation or 0. A new process at a member's address must not answer for that member.
	successor := req.GetSuccessor()
	asksForPing := successor != 0 && in.m.CheckGroup(req.GetGroup()) == nil
	if asksForPing && req.GetRecipient() == in.self.Incarnation {
		resp.SuccessorUnreachable = !in.reaches(ctx, successor)
	}

	resp.GroupName = in.n.group
	resp.PreviousGeneration = generation
	return resp, nil
}

// Prepare implements pb.PeerServer. It fences older epochs and reports the log to the new primary.
func (p *peerServer) Prepare(req *pb.PrepareRequest, stream grpc.ServerStreamingServer[pb.PrepareResponse]) error {
	m, err := p.memberOf(req.GetGroup())
	if err != nil {
		return err
	}
	parts, err := m.Prepare(req)
	if err != nil {
		return err
	}
	for _, part := range parts {
		if err := stream.Send(part); err != nil {
			return err
		}
	}
	return nil
}

// Fetch implements pb.PeerServer (¶47).
func (p *peerServer) Fetch(req *pb.FetchRequest, stream grpc.ServerStreamingServer[pb.FetchResponse]) error {
	m, err := p.memberOf(req.GetGroup())
	if err != nil {
		return err
	}
	if len(req.GetMessages()) > member.FetchBatch {
		return status.Errorf(codes.InvalidArgument, "understudy: fetch: %d messages requested (limit %d)",
			len(req.GetMessages()), member.FetchBatch)
	}
	for _, id := range req.GetMessages() {
		for _, c := range m.FetchMessage(id) {
			if err := stream.Send(&pb.FetchResponse{Messages: []*pb.LoggedMessage{c}}); err != nil {
				return err
			}
		}
	}
	return nil
}

// FetchCheckpoint implements pb.PeerServer.
func (p *peerServer) FetchCheckpoint(
	req *pb.FetchCheckpointRequest, stream grpc.ServerStreamingServer[pb.FetchCheckpointResponse],
) error {
	m, err := p.memberOf(req.GetGroup())
	if err != nil {
		return err
	}

	// A state that may be wrong must not spread to other replicas.
	if p.n.quarantine.Reason() != "" {
		return frontend.StatusOf(member.ErrQuarantined)
	}

	send := func(ctx context.Context, timer *transfer.StallTimer) error {
		sender := transfer.NewSender(ctx, stream, timer)
		defer sender.KeepAlive(membership.PauseTimeout, m.Executor.InSnapshotOrRestore)()
		options := m.DonorOptions(req)
		defer excludeUnresumed(ctx, m, req)()
		options.OnBlocked = sender.ReportBlocked
		state, err := m.Capture(ctx, options)
		if err != nil {
			return err
		}
		if err := sender.Send(state.Write); err != nil {
			return err
		}
		return state.AwaitConfirmed(ctx) // the receiver uses the checkpoint only if the stream succeeds
	}
	return frontend.StatusOf(transfer.Serve(stream.Context(), p.n.Timeouts().Transfer(), send))
}

// FetchLog implements pb.PeerServer.
func (p *peerServer) FetchLog(req *pb.FetchLogRequest, stream grpc.ServerStreamingServer[pb.FetchLogResponse]) error {
	if _, err := p.memberOf(req.GetGroup()); err != nil {
		return err
	}
	in := p.n.current()
	from := orderstate.OrderNum(req.GetFrom())
	if !in.m.JournalHas(from) {
		return status.Errorf(codes.FailedPrecondition, "understudy: entry %d is not in this replica's journal", from)
	}
	send := func(_ context.Context, timer *transfer.StallTimer) error {
		contents, err := in.loadJournal()
		if err != nil {
			return err
		}
		return transfer.SendLog(stream, timer, contents, from)
	}
	return frontend.StatusOf(transfer.Serve(stream.Context(), p.n.Timeouts().Transfer(), send))
}

// Replicate implements pb.PeerServer. It is the primary's end of a replication stream.
func (p *peerServer) Replicate(stream grpc.BidiStreamingServer[pb.ReplicateRequest, pb.ReplicateResponse]) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	hello := first.GetHello()
	in := p.n.current()
	if in == nil {
		return ErrNotRunning
	}

	ctx, closeStream := context.WithCancelCause(stream.Context())
	defer closeStream(nil)
	stop := context.AfterFunc(in.ctx, func() { closeStream(context.Cause(in.ctx)) })
	defer stop()
	bs, err := in.admitBackup(ctx, hello, closeStream, stream)
	if err != nil {
		return frontend.EndStream(stream, err)
	}
	defer bs.Close()

	received := make(chan error, 1)
	go func() { received <- in.receiveFromBackup(bs, stream) }() // exits when this handler returns
	sent := make(chan error, 1)
	go func() { sent <- in.sendToBackup(ctx, bs, stream) }()
	select {
	case err = <-received:
		closeStream(err)
	case err = <-sent:
	case <-ctx.Done(): // the sender may be blocked on a backup that has stopped reading
	}

	// Report why the stream was closed, such as an eviction, instead of the resulting cancellation.
	if cause := context.Cause(ctx); cause != nil {
		err = cause
	}
	return frontend.EndStream(stream, err)
}

// admitBackup registers a backup's stream with the primary. During a takeover it sends heartbeats
// until the start of the new epoch is decided, and likewise while this replica creates the group.
func (in *incarnation) admitBackup(
	ctx context.Context, hello *pb.ReplicateHello, closeStream context.CancelCauseFunc,
	stream grpc.BidiStreamingServer[pb.ReplicateRequest, pb.ReplicateResponse],
) (*member.BackupStream, error) {
	sentWall := hello.GetWall()
	arrivedAt := in.n.clock()

	// The store names the creator as the primary before that has initialized its state and journal.
	// A rejection would make the joiners of a healthy new group report a failure.
	const creationPollInterval = 10 * time.Millisecond
	for in.creating.Load() {
		if closedWithin(creationPollInterval, ctx.Done()) {
			return nil, context.Cause(ctx)
		}
		if err := stream.Send(&pb.ReplicateResponse{}); err != nil {
			return nil, err
		}
	}

	for {
		// The wait for a takeover would make the peer's wall clock look slow. In a group that has
		// restarted, that clock could then hold back the group's time.
		if sentWall != 0 {
			hello.Wall = sentWall + (in.n.clock() - arrivedAt).Microseconds()
		}

		bs, err := in.m.AcceptBackup(ctx, hello, closeStream)
		switch {
		case bs != nil || err != nil:
			return bs, err
		case ctx.Err() != nil:
			return nil, context.Cause(ctx)
		}
		if err := stream.Send(&pb.ReplicateResponse{}); err != nil {
			return nil, err
		}
	}
}

// receiveFromBackup processes a backup's acknowledgements until its stream ends.
func (in *incarnation) receiveFromBackup(
	bs *member.BackupStream, stream grpc.BidiStreamingServer[pb.ReplicateRequest, pb.ReplicateResponse],
) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		caughtUp, err := bs.Receive(req)
		if caughtUp {
			in.spawn(func() { (&primaryLoop{in, bs.Primary}).admitJoiner(bs) })
		}
		if err != nil {
			return err
		}
	}
}

// sendToBackup sends queued entries and heartbeats to a backup.
func (in *incarnation) sendToBackup(
	ctx context.Context, bs *member.BackupStream,
	stream grpc.BidiStreamingServer[pb.ReplicateRequest, pb.ReplicateResponse],
) error {
	interval := in.m.Timeouts().Heartbeat()
	t := time.NewTimer(in.n.clock.UntilNextPeriod(interval))
	defer t.Stop()
	for {
		select {
		case <-bs.Ready():
			runtime.Gosched() // let more entries arrive, to batch them
		case <-t.C:
			t.Reset(in.n.clock.UntilNextPeriod(interval))
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		parts, last := bs.Next()
		for part := range parts {
			if err := stream.Send(part); err != nil {
				return err
			}
		}
		if err := stream.Send(last); err != nil {
			return err
		}
	}
}
