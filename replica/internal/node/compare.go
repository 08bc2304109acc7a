package node

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
	"github.com/understudy-rpc/understudy/replica/internal/membership"
)

// Compare implements pb.AdminServer.
func (a *adminServer) Compare(ctx context.Context, req *pb.CompareRequest) (*pb.CompareResponse, error) {
	if err := a.checkGroup(req.GetGroup()); err != nil {
		return nil, err
	}
	resp, err := a.n.Compare(ctx, req.GetCalls())
	if err != nil {
		return nil, adminError(ctx, err)
	}
	return resp, nil
}

// Compare compares the primary's state with that of each in-sync backup. The backups pause, the
// primary samples its state, and the backups execute up to the same entry and sample theirs.
func (n *Node) Compare(ctx context.Context, calls []*pb.ReadCall) (*pb.CompareResponse, error) {
	in := n.current()
	if in == nil {
		return nil, errNotRunning
	}
	primary := in.m.ServingPrimary()
	reads, err := n.app.NewReadCalls(calls)
	switch {
	case err != nil:
		return nil, err
	case primary == nil:
		return nil, member.ErrNotPrimary
	case len(calls) == 0 && !n.config.hasSnapshot():
		return nil, errors.New("the service has no snapshots; name read-only calls to compare")
	}
	ctx, cancel := context.WithTimeout(ctx, membership.PauseTimeout)
	defer cancel()
	defer context.AfterFunc(primary.Ctx, cancel)()
	backups, pausedAt := in.pauseBackups(ctx, primary)
	if len(backups) == 0 {
		return nil, errors.New("the group has no in-sync backup")
	}
	req := &pb.HashStateRequest{Calls: calls, Time: n.wall().UnixMicro()}
	var sample executor.Sample
	err = in.m.Inspect(ctx, primary.Epoch, pausedAt, func() (err error) {
		sample, err = in.machine.Sample(ctx, reads, req.Time)
		return cmp.Or(err, sample.CallErr) // equal errors would prove nothing
	})
	if err != nil {
		return nil, err
	}
	req.OrderNum = uint64(sample.Executed)
	var hashing sync.WaitGroup
	for _, b := range backups {
		hashing.Go(func() { b.exchange(req) })
	}
	sums, err := sample.Sums(progressWriter(ctx.Err))
	if hashing.Wait(); err != nil {
		return nil, err
	}
	resp := &pb.CompareResponse{OrderNum: req.OrderNum}
	for _, b := range backups {
		result := b.result(reads, sums)
		if resp.Backups = append(resp.Backups, result); len(result.Differences) > 0 {
			in.log.Error("comparison found a backup whose state differs", "peer", b.name, "order_num", req.OrderNum,
				"mismatch", result.Differences)
		}
	}
	return resp, nil
}

// comparedBackup is the primary's end of a HashState stream.
type comparedBackup struct {
	name   string
	stream pb.Peer_HashStateClient
	last   *pb.HashStateResponse
	err    error // once set, the stream is not used
}

// pauseBackups pauses the in-sync backups until ctx ends at the latest, and returns the highest
// entry that any of them has started.
func (in *incarnation) pauseBackups(
	ctx context.Context, primary *member.Primary,
) (backups []*comparedBackup, pausedAt orderstate.OrderNum) {
	view := in.m.View()
	var pausing sync.WaitGroup
	for _, m := range primary.Backups.InSyncBackups() {
		b := &comparedBackup{name: m.Name, err: errors.New("the backup is not registered")}
		backups = append(backups, b)
		r, ok := view.Locate(m)
		if !ok {
			continue
		}
		pausing.Go(func() {
			ctx, cancel := context.WithCancel(ctx)
			defer time.AfterFunc(2*in.m.Timeouts().Step(), cancel).Stop() // the others are paused meanwhile
			peer, err := in.peers.Client(r.PeerAddr)
			if b.err = err; err == nil {
				b.stream, b.err = peer.HashState(ctx)
			}
			b.exchange(&pb.HashStateRequest{Group: in.m.Group(), Epoch: uint64(primary.Epoch)})
		})
	}
	pausing.Wait()
	for _, b := range backups {
		pausedAt = max(pausedAt, orderstate.OrderNum(b.last.GetPausedAt()))
	}
	return backups, pausedAt
}

func (b *comparedBackup) exchange(req *pb.HashStateRequest) {
	if b.err == nil {
		_ = b.stream.Send(req) // Recv returns the cause of a failure
		b.last, b.err = b.stream.Recv()
	}
}

// result compares the backup's hashes with the primary's.
func (b *comparedBackup) result(reads executor.ReadCalls, want [][]byte) *pb.ComparedBackup {
	result, got := &pb.ComparedBackup{Name: b.name}, b.last.GetSums()
	if b.err != nil {
		result.Error = status.Convert(b.err).Message()
		return result
	}
	for i := range want {
		if i >= len(got) || !bytes.Equal(got[i], want[i]) {
			result.Differences = append(result.Differences, reads.Describe(i))
		}
	}
	return result
}

// HashState implements pb.PeerServer.
func (p *peerServer) HashState(stream pb.Peer_HashStateServer) error {
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	m, err := p.memberOf(req.GetGroup())
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	pause, at, err := m.Pause(ctx, orderstate.Epoch(req.GetEpoch()))
	if err != nil {
		return err
	}
	defer pause.End()
	defer context.AfterFunc(pause.Ctx, cancel)()
	if err := stream.Send(&pb.HashStateResponse{PausedAt: uint64(at)}); err != nil {
		return err
	}
	// Recv alone would keep the backup paused after the primary has silently failed.
	received := make(chan error, 1)
	req = new(pb.HashStateRequest)
	go func() { received <- stream.RecvMsg(req) }()
	select {
	case err = <-received:
	case <-ctx.Done():
		err = cmp.Or(context.Cause(pause.Ctx), ctx.Err())
	}
	if err != nil {
		return err
	}
	sums, err := p.hashAt(ctx, m, pause, req)
	if err != nil {
		return err
	}
	return stream.Send(&pb.HashStateResponse{Sums: sums})
}

// hashAt samples the state of a paused backup at the requested entry, and resumes execution.
func (p *peerServer) hashAt(
	ctx context.Context, m *member.Member, pause *member.Resync, req *pb.HashStateRequest,
) ([][]byte, error) {
	reads, err := p.n.app.NewReadCalls(req.GetCalls())
	if err != nil {
		return nil, err
	}
	var sample executor.Sample
	var sampleErr error
	err = pause.Inspect(ctx, orderstate.OrderNum(req.GetOrderNum()), func() {
		sample, sampleErr = m.Executor.Sample(ctx, reads, req.GetTime())
	})
	if err = cmp.Or(err, sampleErr); err != nil {
		return nil, err
	}
	return sample.Sums(progressWriter(ctx.Err))
}
