package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"runtime"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// upstream is the stream to the primary.
type upstream = grpc.BidiStreamingClient[pb.FollowRequest, pb.FollowResponse]

// follow is a backup's life: it joins, follows one primary after the other, and stands for election
// when it suspects that there is none. It returns why it can't go on; the replica then begins
// again, as a new incarnation.
func (pu pursuit) follow() error {
	for {
		replaces, err := pu.in.m.FindLeader()
		if err != nil {
			return err
		}
		if replaces == 0 {
			break
		}
		if err := pu.in.found(pu.in.m.View(), replaces); err != nil {
			return err
		}
	}
	for {
		before := pu.in.m.Status().Epoch
		err := pu.followOnce()
		now := pu.in.m.Status()
		switch {
		case pu.in.ctx.Err() != nil:
			return context.Cause(pu.in.ctx)
		case !now.Joined && !pu.admitted(now):
			return fmt.Errorf("replica: the state transfer ended: %w", err)
		case errors.Is(err, errEvicted) || isDiverged(err):
			return err
		case errors.As(err, new(*orderstate.UnstableError)):
			pu.in.log.Error(
				"refused an epoch that lacks what is stable: an in-sync replica didn't begin it; state and log "+
					"are kept", "error", err,
			)
			if err := pu.in.pause(member.Silence); err != nil {
				return err
			}
			continue
		case now.Epoch > before && before != 0:
			continue // another primary has asked (R12.1): follow it
		}
		pu.in.log.Rarely(pu.in.r.clock(), slog.LevelInfo, "lost the primary", "error", err)
		won, err := candidate(pu).stand(now.Epoch, time.Now())
		if err != nil {
			return err
		}
		if won == nil {
			continue
		}
		if err := pu.in.takeOver(*won); !errors.Is(err, member.ErrHandedOver) {
			return err
		}
	}
}

// admitted asks etcd whether a joiner with a state is in-sync: its primary may have written that,
// and died before it said so (R13). While etcd doesn't answer, it may be.
func (pu pursuit) admitted(now member.Status) bool {
	if now.Role != member.Following {
		return false
	}
	for {
		ctx, cancel := context.WithTimeout(pu.in.ctx, member.Authority)
		view, err := pu.in.r.store.Read(ctx)
		cancel()
		if err == nil {
			return pu.in.m.IsInSync(view)
		}
		if pu.in.later(now.Epoch, err) != nil {
			return false
		}
	}
}

func isDiverged(err error) bool {
	var diverged *orderstate.DivergedError
	return errors.As(err, &diverged)
}

// followOnce follows the known leader on one stream, until that ends.
func (pu pursuit) followOnce() error {
	ctx, cancel := context.WithCancelCause(pu.in.ctx)
	defer cancel(nil)
	u, err := pu.in.m.Upstream(cancel)
	if err != nil {
		return err
	}
	defer u.Leave()
	peer, err := pu.in.peers.client(u.Primary.PeerAddr)
	if err != nil {
		return err
	}
	stream, err := peer.Follow(ctx)
	if err != nil {
		return err
	}
	go listen(ctx, cancel, u)
	u.Opened()
	pu.in.r.joins.asks(u.Hello)
	u.Hello.Protocol = pu.in.r.config.protocol
	err = stream.Send(&pb.FollowRequest{Hello: u.Hello})
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if u.Hello.GetJoining() {
		err = pu.readJoining(ctx, stream, u)
	} else {
		err = pu.read(ctx, stream, u)
	}
	if cause := context.Cause(ctx); cause != nil && !errors.Is(cause, context.Canceled) {
		err = cause
	}
	return err
}

// receiveFrom receives from the primary, for who speaks up to this protocol. That it has evicted
// this replica is its own word, which nothing on the way can say.
func receiveFrom(stream upstream, speaks uint32) (*pb.FollowResponse, error) {
	resp, err := stream.Recv()
	if err != nil {
		if wire.RefusalIn(stream.Trailer().Get(wire.HeaderKey)) == pb.Refusal_REFUSAL_EVICTED {
			err = errEvicted
		}
		return nil, err
	}
	if w := resp.GetWelcome(); w != nil && !wire.Speaks(speaks, w.GetProtocol()) {
		return nil, mismatchedProtocol(speaks, w.GetProtocol())
	}
	return resp, nil
}

// listen cuts the stream when the primary is silent.
func listen(ctx context.Context, cut context.CancelCauseFunc, u *member.Upstream) {
	t := time.NewTicker(member.Heartbeat / 2)
	defer t.Stop()
	for {
		select {
		case <-t.C:
			if u.IsSilent() {
				cut(errors.New("replica: the primary is silent"))
				return
			}
		case <-ctx.Done():
			return
		}
	}
}

// read takes what the primary sends a backup.
func (pu pursuit) read(ctx context.Context, stream upstream, u *member.Upstream) error {
	for first := true; ; first = false {
		resp, err := receiveFrom(stream, pu.in.r.config.protocol)
		if err != nil {
			return err
		}
		if err := u.Take(resp); err != nil {
			return err
		}
		if first { // not before: see startAcks
			pu.startAcks(ctx, stream, u)
			pu.in.goes(func() { pu.fetcher(ctx, u) })
		}
	}
}

// errSuccessor is why a joiner asks the store again.
var errSuccessor = errors.New("replica: another process has the primary's name and address by now")

// readJoining takes what the primary sends a joiner, which gets its snapshot meanwhile.
func (pu pursuit) readJoining(ctx context.Context, stream upstream, u *member.Upstream) error {
	var welcome *pb.FollowWelcome
	var start *pb.EpochStart
	states := make(chan *restored, 1)
	failed := make(chan error, 2)                  // of the two that are started here
	transfer, stop := ctx, context.CancelFunc(nil) // until it begins
	responses := make(chan *pb.FollowResponse)
	go func() {
		for {
			resp, err := receiveFrom(stream, pu.in.r.config.protocol)
			if err != nil {
				failed <- err
				return
			}
			select {
			case responses <- resp:
			case <-ctx.Done():
				return
			}
		}
	}()
	for {
		select {
		case resp := <-responses:
			if err := u.Take(resp); err != nil {
				return err
			}
			if resp.GetWelcome() == nil || welcome != nil {
				continue
			}
			welcome, start = resp.GetWelcome(), resp.GetEpochStart()
			if is := welcome.GetIncarnation(); is != 0 && is != u.Primary.Incarnation {
				return errSuccessor // it would be taken for the one before by whoever asks this replica
			}
			var moving context.Context
			var p *patience
			moving, p, stop = withPatience(ctx, member.TransferSilence, &errStalled)
			defer stop()
			transfer = moving
			// The next incarnation doesn't begin before this ends: both restore one state.
			pu.in.goes(func() {
				if state, err := pu.restore(moving, p, welcome, start); err != nil {
					failed <- err
				} else {
					states <- state
				}
			})
			pu.startAcks(ctx, stream, u)
		case state := <-states:
			stop()
			transfer = ctx
			if err := u.Join(state.backup, state.later, state.absent, welcome, start); err != nil {
				return err
			}
			pu.in.goes(func() { pu.fetcher(ctx, u) })
		case err := <-failed:
			return err
		case <-transfer.Done(): // or the stream was cut; who receives may not say so
			return context.Cause(transfer)
		}
	}
}

// startAcks acknowledges: at once when asked to, and at every heartbeat, which is all that a joiner
// says before it has a state. It ends with the stream's context. The primary must have been heard
// on the stream: until then gRPC may take another connection for it, once, and whoever sends
// meanwhile waits for that on a mutex, deaf to the context.
func (pu pursuit) startAcks(ctx context.Context, stream upstream, u *member.Upstream) {
	pu.in.goes(func() {
		t := time.NewTicker(member.Heartbeat)
		defer t.Stop()
		for {
			req := u.Next()
			if req == nil || stream.Send(req) != nil {
				return // whoever reads sees why
			}
			select {
			case <-u.Due():
				runtime.Gosched() // as in pusher
			case <-t.C:
				u.Listen()
			case <-ctx.Done():
				return
			}
		}
	})
}
