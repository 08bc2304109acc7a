package node

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
	"github.com/understudy-rpc/understudy/replica/internal/task/deadletter"
	"github.com/understudy-rpc/understudy/replica/internal/task/move"
)

// bootstrapState gives a new group its schema record, and makes it a shard without slots if its
// service is sharded. The group that has the service's own name learns that from the store.
func (in *incarnation) bootstrapState(view election.State, restored bool) error {
	if err := in.machine.LockState(in.ctx); err != nil {
		return err
	}
	defer in.machine.UnlockState()
	in.machine.BootstrapShard(in.n.config.Service != in.n.group || view.ShardMap.Version != 0)
	in.machine.BootstrapSchema() // second, because its rows are not data of a slot
	in.machine.BootstrapRows(in.n.wall().UnixMicro(), restored)
	return nil
}

var errNotServing = status.Error(codes.Unavailable, "understudy: this replica is not the serving primary")

// administerShard is like atPrimary for the calls that concern slots.
func (a *adminServer) administerShard(
	ctx context.Context, group string, f func(context.Context, *move.Shard) error,
) error {
	return a.atPrimary(ctx, group, func(ctx context.Context, pr *member.Primary) error {
		return f(ctx, move.New(pr, group))
	})
}

// atPrimary calls f if this replica is the serving primary of the named group. The context of f
// ends with the epoch, so that f orders no entry in a later one.
func (a *adminServer) atPrimary(
	ctx context.Context, group string, f func(context.Context, *member.Primary) error,
) error {
	m, err := a.member(group)
	if err != nil {
		return err
	}
	primary := m.ServingPrimary()
	if primary == nil {
		return errNotServing
	}
	epoch, cancel := context.WithCancel(primary.Ctx)
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	switch err := f(epoch, primary); {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	case epoch.Err() != nil || errors.As(err, new(*member.RejectedError)):
		return errNotServing
	default:
		return err
	}
}

// GetShard implements pb.AdminServer.
func (a *adminServer) GetShard(ctx context.Context, req *pb.GetShardRequest) (resp *pb.GetShardResponse, err error) {
	err = a.administerShard(ctx, req.GetGroup(), func(ctx context.Context, s *move.Shard) error {
		resp, err = s.Get(ctx, req.GetSizes())
		return err
	})
	return resp, err
}

// AdoptSlots implements pb.AdminServer.
func (a *adminServer) AdoptSlots(ctx context.Context, req *pb.AdoptSlotsRequest) (*pb.AdoptSlotsResponse, error) {
	adopt := func(ctx context.Context, s *move.Shard) error { return s.Adopt(ctx, req.GetSlots()) }
	return new(pb.AdoptSlotsResponse), a.administerShard(ctx, req.GetGroup(), adopt)
}

// ReleaseSlots implements pb.AdminServer.
func (a *adminServer) ReleaseSlots(ctx context.Context, req *pb.ReleaseSlotsRequest) (*pb.ReleaseSlotsResponse, error) {
	if err := election.ValidName(req.GetTo()); err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "understudy: release slots: %v", err)
	}
	release := func(ctx context.Context, s *move.Shard) error {
		return s.Release(ctx, req.GetSlots(), req.GetTo(), req.GetToSchema())
	}
	return new(pb.ReleaseSlotsResponse), a.administerShard(ctx, req.GetGroup(), release)
}

// ExportSlots implements pb.AdminServer.
func (a *adminServer) ExportSlots(
	req *pb.ExportSlotsRequest, stream grpc.ServerStreamingServer[pb.ExportSlotsResponse],
) error {
	return a.administerShard(stream.Context(), req.GetGroup(), func(ctx context.Context, s *move.Shard) error {
		return s.Export(ctx, req.GetSlots(), func(chunk *pb.SlotChunk) error {
			return stream.Send(&pb.ExportSlotsResponse{Chunk: chunk})
		})
	})
}

// InstallSlots implements pb.AdminServer.
func (a *adminServer) InstallSlots(
	stream grpc.ClientStreamingServer[pb.InstallSlotsRequest, pb.InstallSlotsResponse],
) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	install := func(ctx context.Context, s *move.Shard) error {
		return s.Install(ctx, first.GetChunk(), func() (*pb.SlotChunk, error) {
			req, err := stream.Recv()
			return req.GetChunk(), err
		})
	}
	if err := a.administerShard(stream.Context(), first.GetGroup(), install); err != nil {
		return err
	}
	return stream.SendAndClose(new(pb.InstallSlotsResponse))
}

// DropSlots implements pb.AdminServer.
func (a *adminServer) DropSlots(ctx context.Context, req *pb.DropSlotsRequest) (*pb.DropSlotsResponse, error) {
	for _, s := range req.GetSlots() {
		if err := election.ValidName(s.GetTo()); err != nil && s.GetTo() != "" {
			return nil, status.Errorf(codes.InvalidArgument, "understudy: drop slots: %v", err)
		}
	}
	drop := func(ctx context.Context, s *move.Shard) error { return s.Drop(ctx, req.GetSlots()) }
	return new(pb.DropSlotsResponse), a.administerShard(ctx, req.GetGroup(), drop)
}

// maxOutboxPause limits PauseOutbox, in case its caller hangs.
const maxOutboxPause = 5 * time.Minute

// PauseOutbox implements pb.AdminServer.
func (a *adminServer) PauseOutbox(
	stream grpc.BidiStreamingServer[pb.PauseOutboxRequest, pb.PauseOutboxResponse],
) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(stream.Context(), maxOutboxPause)
	defer cancel()
	return a.administerShard(ctx, first.GetGroup(), func(ctx context.Context, s *move.Shard) error {
		return s.PauseOutbox(ctx, func() error {
			if err := stream.Send(new(pb.PauseOutboxResponse)); err != nil {
				return err
			}
			received := make(chan error, 1)
			go func() { // ends when the handler returns
				_, err := stream.Recv()
				received <- err
			}()
			select {
			case err := <-received:
				return err
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	})
}

// DeadLetters implements pb.AdminServer.
func (a *adminServer) DeadLetters(
	req *pb.DeadLettersRequest, stream grpc.ServerStreamingServer[pb.DeadLettersResponse],
) error {
	return a.atPrimary(stream.Context(), req.GetGroup(), func(ctx context.Context, pr *member.Primary) error {
		return deadletter.Process(ctx, pr, req, stream.Send)
	})
}
