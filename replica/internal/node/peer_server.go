package node

import (
	"context"
	"runtime"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
	"github.com/understudy-rpc/understudy/replica/internal/server"
)

// peerServer serves Peer on the replicas' own listener.
type peerServer struct {
	pb.UnimplementedPeerServer
	n *Node
}

func newPeerServer(n *Node, creds credentials.TransportCredentials) *grpc.Server {
	opts := []grpc.ServerOption{
		grpc.MaxRecvMsgSize(maxPeerMessage), grpc.MaxSendMsgSize(maxPeerMessage),
		grpc.StaticStreamWindowSize(wire.StreamWindow), grpc.StaticConnWindowSize(wire.ConnWindow),
	}
	if creds != nil {
		opts = append(opts, grpc.Creds(creds))
	}
	s := grpc.NewServer(opts...)
	pb.RegisterPeerServer(s, &peerServer{n: n})
	pb.RegisterOperatorServer(s, &operatorServer{n: n})
	return s
}

// of returns what this replica answers to a peer of the same group.
func (p *peerServer) of(group uint64) (*member.Member, error) {
	in := p.n.current()
	if in == nil {
		return nil, errNotRunning
	}
	return in.m, in.m.CheckGroup(group)
}

var errNotRunning = status.Error(codes.Unavailable, "understudy: this replica isn't running")

// Hears implements pb.PeerServer.
func (p *peerServer) Hears(_ context.Context, req *pb.HearsRequest) (*pb.HearsResponse, error) {
	in := p.n.current()
	if in == nil {
		return nil, errNotRunning
	}
	resp := in.m.Hears(req)
	resp.GroupName = in.n.group
	return resp, nil
}

// Answer implements pb.PeerServer: R9 and R12.1.
func (p *peerServer) Answer(req *pb.AnswerRequest, stream grpc.ServerStreamingServer[pb.AnswerResponse]) error {
	answers, err := p.of(req.GetGroup())
	if err != nil {
		return err
	}
	parts, err := answers.Answer(req)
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
	answers, err := p.of(req.GetGroup())
	if err != nil {
		return err
	}
	if len(req.GetMessages()) > member.FetchBatch {
		return status.Errorf(codes.InvalidArgument, "understudy: %d messages at once, at most %d",
			len(req.GetMessages()), member.FetchBatch)
	}
	for _, id := range req.GetMessages() {
		for _, c := range answers.Logged(id) {
			if err := stream.Send(&pb.FetchResponse{Messages: []*pb.LoggedMessage{c}}); err != nil {
				return err
			}
		}
	}
	return nil
}

// Snapshot implements pb.PeerServer (R13).
func (p *peerServer) Snapshot(req *pb.SnapshotRequest, stream grpc.ServerStreamingServer[pb.SnapshotResponse]) error {
	answers, err := p.of(req.GetGroup())
	if err != nil {
		return err
	}
	if p.n.quarantine.Reason() != "" {
		return server.StatusOf(member.ErrQuarantined)
	}
	ctx, patience, stop := withPatience(stream.Context(), member.TransferSilence, &errStalled)
	defer stop()
	sent := make(chan error, 1)
	go func() { // which may wait for a joiner that doesn't read
		sent <- sendSnapshot(ctx, answers, req, stream, patience)
	}()
	select {
	case err = <-sent:
	case <-ctx.Done():
		err = context.Cause(ctx)
	}
	return server.StatusOf(err)
}

// Log implements pb.PeerServer.
func (p *peerServer) Log(req *pb.LogRequest, stream grpc.ServerStreamingServer[pb.LogResponse]) error {
	if _, err := p.of(req.GetGroup()); err != nil {
		return err
	}
	ctx, patience, stop := withPatience(stream.Context(), member.TransferSilence, &errStalled)
	defer stop()
	sent := make(chan error, 1)
	go func() { // which may wait for a joiner that doesn't read, until this returns
		in := p.n.current()
		sent <- in.sendLog(orderstate.OrderNum(req.GetFrom()), func(record []byte) error {
			patience.moved()
			return stream.Send(&pb.LogResponse{Record: record})
		})
	}()
	select {
	case err := <-sent:
		return server.StatusOf(err)
	case <-ctx.Done():
		return server.StatusOf(context.Cause(ctx))
	}
}

// Follow implements pb.PeerServer: a backup, or a joiner, at the primary.
func (p *peerServer) Follow(stream grpc.BidiStreamingServer[pb.FollowRequest, pb.FollowResponse]) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	hello := first.GetHello()
	in := p.n.current()
	if in == nil {
		return errNotRunning
	}
	ctx, cut := context.WithCancelCause(stream.Context())
	defer cut(nil)
	stop := context.AfterFunc(in.ctx, func() { cut(context.Cause(in.ctx)) })
	defer stop()
	f, err := in.admitFollower(ctx, hello, cut, stream)
	if err != nil {
		return server.EndStream(stream, err)
	}
	defer f.Leave()
	received := make(chan error, 1)
	go func() { received <- in.hearFollower(f, stream) }() // ends with the stream's context, when this returns
	sent := make(chan error, 1)
	go func() { sent <- sendFollower(ctx, f, stream) }()
	select {
	case err = <-received:
		cut(err)
	case err = <-sent:
	case <-ctx.Done(): // who sends may be waiting for a follower that doesn't read
	}
	if cause := context.Cause(ctx); cause != nil {
		err = cause
	}
	return server.EndStream(stream, err)
}

// admitFollower makes a stream a follower's, once this replica leads; until then (a takeover is
// fixing N) the follower hears heartbeats.
func (in *incarnation) admitFollower(
	ctx context.Context, hello *pb.FollowHello, cut context.CancelCauseFunc,
	stream grpc.BidiStreamingServer[pb.FollowRequest, pb.FollowResponse],
) (*member.Follower, error) {
	for {
		f, err := in.m.Follower(ctx, hello, cut)
		switch {
		case f != nil || err != nil:
			return f, err
		case ctx.Err() != nil:
			return nil, context.Cause(ctx)
		}
		if err := stream.Send(&pb.FollowResponse{}); err != nil {
			return nil, err
		}
	}
}

// hearFollower takes what a follower says, until its stream ends.
func (in *incarnation) hearFollower(
	f *member.Follower, stream grpc.BidiStreamingServer[pb.FollowRequest, pb.FollowResponse],
) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		grows, err := f.Take(req)
		if grows {
			in.goes(func() { (&reign{in, f.Leading}).grow(f) })
		}
		if err != nil {
			return err
		}
	}
}

// sendFollower sends a follower what is queued for it, or a heartbeat.
func sendFollower(
	ctx context.Context, f *member.Follower,
	stream grpc.BidiStreamingServer[pb.FollowRequest, pb.FollowResponse],
) error {
	t := time.NewTicker(member.Heartbeat)
	defer t.Stop()
	for {
		select {
		case <-f.Wakes():
			runtime.Gosched() // as in pusher
		case <-t.C:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		parts, last := f.Next()
		for _, part := range parts {
			if err := stream.Send(part); err != nil {
				return err
			}
		}
		if err := stream.Send(last); err != nil {
			return err
		}
	}
}

// Fingerprint implements pb.PeerServer.
func (p *peerServer) Fingerprint(
	req *pb.FingerprintRequest, stream grpc.ServerStreamingServer[pb.FingerprintResponse],
) error {
	answers, err := p.of(req.GetSnapshot().GetGroup())
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeoutCause(stream.Context(), member.TransferSilence, errStalled)
	defer cancel()
	f, err := answers.Fingerprint(ctx, req.GetSnapshot())
	if err != nil {
		return server.StatusOf(err)
	}
	// A failed send ends the stream's context. Sum runs regardless, so that the service can release
	// its snapshot.
	_ = stream.Send(&pb.FingerprintResponse{Executed: uint64(f.Executed), Digest: f.Digest})
	sent := p.n.clock()
	sum, err := f.Sum(progressWriter(func() error {
		if now := p.n.clock(); now-sent >= member.Silence {
			sent = now
			return stream.Send(&pb.FingerprintResponse{})
		}
		return stream.Context().Err()
	}))
	if err != nil {
		return server.StatusOf(err)
	}
	return stream.Send(&pb.FingerprintResponse{Sum: sum})
}
