package node

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/frontend"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// Compare compares the primary's state with that of each in-sync backup.
//
// It compares the replies to the given read-only calls, or the snapshots if there are none.
func (n *Node) Compare(ctx context.Context, calls []*pb.ReadCall) (*pb.CompareResponse, error) {
	in := n.current()
	if in == nil {
		return nil, ErrNotRunning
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

	// The backups pause their execution meanwhile, so the time must be limited.
	ctx, cancel := context.WithTimeout(ctx, membership.PauseTimeout)
	defer cancel()
	c := comparison{backups: primary.Backups.ListedBackups(), calls: calls, reads: reads}
	if len(c.backups) == 0 {
		return nil, errors.New("the group has no in-sync backup")
	}

	resp, err := in.compare(ctx, primary, c)
	for _, b := range resp.GetBackups() {
		if len(b.GetDifferences()) > 0 {
			in.log.Error("comparison found a backup whose state differs", "peer", b.GetName(),
				"order_num", resp.GetOrderNum(), "mismatch", b.GetDifferences())
		}
	}
	return resp, err
}

// RequestComparison implements pb.PeerServer.
//
// A backup calls it after a mismatch, to learn whether its state differs too.
func (p *peerServer) RequestComparison(
	ctx context.Context, req *pb.RequestComparisonRequest,
) (*pb.RequestComparisonResponse, error) {
	m, err := p.memberOf(req.GetGroup())
	if err != nil {
		return nil, err
	}

	// A new incarnation or epoch may have begun, and only the backup's own primary can answer.
	in := p.n.current()
	primary := m.ServingPrimary()
	if in.m != m || primary == nil || uint64(primary.Epoch) != req.GetEpoch() {
		return nil, frontend.StatusOf(member.ErrNotPrimary)
	}

	backup := election.Member{Name: req.GetReplica(), Incarnation: req.GetIncarnation()}
	resp, err := in.compare(ctx, primary, comparison{backups: []election.Member{backup}, requested: true})
	if err != nil {
		return nil, frontend.StatusOf(err)
	}
	result := resp.GetBackups()[0]
	if result.GetError() != "" {
		return nil, status.Error(codes.Unavailable, result.GetError())
	}
	return &pb.RequestComparisonResponse{OrderNum: resp.GetOrderNum(), Equal: len(result.GetDifferences()) == 0}, nil
}

// comparison specifies which states the primary compares with its own.
type comparison struct {
	backups   []election.Member
	calls     []*pb.ReadCall     // none to compare snapshots
	reads     executor.ReadCalls // the validated calls
	requested bool               // by the backup, after a mismatch
}

// compare runs at the primary, and compares its state with that of each backup in c. The backups
// pause, the primary samples its state, and the backups execute up to the same entry and sample
// theirs. A sample is a snapshot, or the replies to the read-only calls in c.
//
// c.requested means that a single backup has asked for the comparison, after a mismatch. Otherwise
// an operator has.
func (in *incarnation) compare(
	ctx context.Context, primary *member.Primary, c comparison,
) (*pb.CompareResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(primary.Ctx, cancel)()

	backups, pausedAt := in.pauseBackups(ctx, primary.Epoch, c.backups)

	// If the only backup has failed to pause, a snapshot would block calls for nothing.
	if c.requested && backups[0].err != nil {
		return nil, backups[0].err
	}

	// A backup cannot undo an entry, so sample no earlier than the last one that any has started.
	req := &pb.HashStateRequest{Calls: c.calls, Time: in.n.wall().UnixMicro()}
	var sample executor.Sample
	err := in.m.Inspect(ctx, primary.Epoch, pausedAt, func() (err error) {
		sample, err = in.machine.Sample(ctx, c.reads, req.Time)
		return cmp.Or(err, sample.CallErr) // equal errors would prove nothing
	})
	if err != nil {
		return nil, err
	}
	req.OrderNum = uint64(sample.Executed)

	// The backup adopts the primary's digest, or it would report the same mismatch again.
	if c.requested {
		req.Digest = new(sample.Digest)
	}

	// All replicas hash their samples concurrently.
	var hashing sync.WaitGroup
	for _, b := range backups {
		hashing.Go(func() { b.exchange(req) })
	}
	sums, err := sample.Sums(progressWriter(ctx.Err))
	hashing.Wait()
	if err != nil {
		return nil, err
	}

	resp := &pb.CompareResponse{OrderNum: req.OrderNum}
	for _, b := range backups {
		result := b.result(c.reads, sums)

		// For an operator, name the rows that differ, if the sample has tables (Rows). That needs
		// another transfer, and a requesting backup only needs to know whether any differ.
		if len(result.Differences) > 0 && sample.Rows != nil && !c.requested {
			result.Differences[0] += b.describeRows(sample)
		}
		resp.Backups = append(resp.Backups, result)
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

// pauseBackups pauses the given backups until ctx ends at the latest, and returns the highest entry
// that any of them has started.
func (in *incarnation) pauseBackups(
	ctx context.Context, e orderstate.Epoch, members []election.Member,
) (backups []*comparedBackup, pausedAt orderstate.OrderNum) {
	view := in.m.View()
	var pausing sync.WaitGroup
	for _, m := range members {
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
			b.err = err
			if err == nil {
				// The connection to a backup that has just restarted may still wait to reconnect.
				b.stream, b.err = peer.HashState(ctx, grpc.WaitForReady(true))
			}
			b.exchange(&pb.HashStateRequest{Group: in.m.Group(), Epoch: uint64(e)})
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
	result := &pb.ComparedBackup{Name: b.name}
	got := b.last.GetSums()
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

// describeRows names the backup's rows that differ from own, if it sends them and any does.
func (b *comparedBackup) describeRows(own executor.Sample) string {
	r, w := io.Pipe()
	defer r.Close()
	_ = b.stream.Send(new(pb.HashStateRequest)) // Recv returns the cause of a failure
	go func() { _ = w.CloseWithError(snapshot.ReceiveChunks(w, b.stream.Recv)) }()
	if text, err := own.Rows.Differences(r); err == nil && text != "" {
		return " (" + text + ")"
	}
	return ""
}

// HashState implements pb.PeerServer.
//
// It is the backup's end of a comparison. The first request pauses execution, the second names the
// entry at which to hash the state, and an optional third asks for the rows.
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

	sums, sample, err := p.hashAt(ctx, m, pause, req)
	pause.End()
	if err != nil { // before the response, which may make this backup replace its state
		return err
	}
	if err := stream.Send(&pb.HashStateResponse{Sums: sums}); err != nil || sample.Rows == nil || req.Digest != nil {
		return err
	}

	if _, err := stream.Recv(); err != nil { // the primary needs no rows
		return nil
	}
	return sample.Rows.Encode(snapshot.ChunkWriter(func(chunk []byte) error {
		return stream.Send(&pb.HashStateResponse{Chunk: chunk})
	}))
}

// hashAt is a backup's part in a comparison with the primary's state. It lets the paused backup
// execute up to the entry that req names, takes a sample there (a snapshot, or the replies to req's
// read-only calls), resumes execution, and returns the sample with its hashes.
func (p *peerServer) hashAt(
	ctx context.Context, m *member.State, pause *member.Resync, req *pb.HashStateRequest,
) (sums [][]byte, sample executor.Sample, _ error) {
	reads, err := p.n.app.NewReadCalls(req.GetCalls())
	if err != nil {
		return nil, executor.Sample{}, err
	}

	// The primary sends its digest if this backup has requested the comparison after a mismatch.
	// Adopting it keeps that mismatch from being reported again.
	var sampleErr error
	atEntry := pause.Inspect
	requested := req.Digest != nil
	if requested {
		atEntry = pause.AtEntry // like Inspect, but also restarts the comparison of digests
	}
	err = atEntry(ctx, orderstate.OrderNum(req.GetOrderNum()), func() {
		sample, sampleErr = m.Executor.Sample(ctx, reads, req.GetTime())
		if requested {
			m.Executor.AdoptDigest(req.GetDigest())
		}
	})
	if err != nil {
		return nil, executor.Sample{}, err
	}

	// Hash only now, so that execution does not wait for it.
	if sampleErr == nil {
		sums, sampleErr = sample.Sums(progressWriter(ctx.Err))
	}

	// After a mismatch, a state that cannot be hashed must be replaced. Return no hashes, which the
	// primary counts as a difference. An error would only make this backup retry the comparison.
	if sampleErr != nil && requested && ctx.Err() == nil {
		m.Log.Info("cannot hash the state for a comparison", "err", sampleErr)
		return nil, executor.Sample{}, nil
	}
	return sums, sample, sampleErr
}

// progressWriter discards its input and calls the function for each write.
type progressWriter func() error

// Write implements io.Writer.
func (f progressWriter) Write(b []byte) (int, error) { return len(b), f() }
