package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"runtime"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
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
func (in *incarnation) follow() error {
	for {
		replaces, err := in.m.FindLeader()
		if err != nil {
			return err
		}
		if replaces == 0 {
			break
		}
		if err := in.found(in.m.View(), replaces); err != nil {
			return err
		}
	}
	for {
		before := in.m.Status().Epoch
		err := in.followOnce()
		now := in.m.Status()
		switch {
		case in.ctx.Err() != nil:
			return context.Cause(in.ctx)
		case !now.Joined && !in.admitted(now):
			return fmt.Errorf("replica: the state transfer ended: %w", err)
		case errors.Is(err, errEvicted) || isDiverged(err):
			return err
		case errors.As(err, new(*orderstate.UnstableError)):
			in.log.Error(
				"refused an epoch that lacks what is stable: an in-sync replica didn't begin it; state and log "+
					"are kept", "error", err,
			)
			if err := in.pause(member.Silence); err != nil {
				return err
			}
			continue
		case now.Epoch > before && before != 0:
			continue // another primary has asked (R12.1): follow it
		}
		in.log.Rarely(in.n.clock(), slog.LevelInfo, "lost the primary", "error", err)
		won, err := in.stand(now.Epoch, time.Now())
		if err != nil {
			return err
		}
		if won == nil {
			continue
		}
		if err := in.takeOver(*won); !errors.Is(err, member.ErrHandedOver) {
			return err
		}
	}
}

// admitted asks etcd whether a joiner with a state is in-sync: its primary may have written that,
// and died before it said so (R13). While etcd doesn't answer, it may be.
func (in *incarnation) admitted(now member.Status) bool {
	if now.Role != member.Following {
		return false
	}
	for {
		ctx, cancel := context.WithTimeout(in.ctx, member.Authority)
		view, err := in.n.store.Read(ctx)
		cancel()
		if err == nil {
			return in.m.IsInSync(view)
		}
		if in.later(now.Epoch, err) != nil {
			return false
		}
	}
}

func isDiverged(err error) bool {
	var diverged *orderstate.DivergedError
	return errors.As(err, &diverged)
}

// followOnce follows the known leader on one stream, until that ends.
func (in *incarnation) followOnce() error {
	ctx, cancel := context.WithCancelCause(in.ctx)
	defer cancel(nil)
	u, err := in.m.Upstream(cancel)
	if err != nil {
		return err
	}
	defer u.Leave()
	peer, err := in.peers.client(u.Primary.PeerAddr)
	if err != nil {
		return err
	}
	stream, err := peer.Follow(ctx)
	if err != nil {
		return err
	}
	go listen(ctx, cancel, u)
	u.Opened()
	in.n.joins.asks(u.Hello)
	u.Hello.Protocol = in.n.config.Protocol
	err = stream.Send(&pb.FollowRequest{Hello: u.Hello})
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if u.Hello.GetJoining() {
		err = in.readJoining(ctx, stream, u)
	} else {
		err = in.readPrimary(ctx, stream, u)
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

// readPrimary takes what the primary sends a backup.
func (in *incarnation) readPrimary(ctx context.Context, stream upstream, u *member.Upstream) error {
	for first := true; ; first = false {
		resp, err := receiveFrom(stream, in.n.config.Protocol)
		if err != nil {
			return err
		}
		if err := u.Take(resp); err != nil {
			return err
		}
		if first { // not before: see startAcks
			in.startAcks(ctx, stream, u)
			in.goes(func() { in.fetcher(ctx, u) })
		}
	}
}

// errSuccessor is why a joiner asks the store again.
var errSuccessor = errors.New("replica: another process has the primary's name and address by now")

// readJoining takes what the primary sends a joiner, which gets its snapshot meanwhile.
func (in *incarnation) readJoining(ctx context.Context, stream upstream, u *member.Upstream) error {
	var welcome *pb.FollowWelcome
	var start *pb.EpochStart
	states := make(chan *restored, 1)
	failed := make(chan error, 2)                  // of the two that are started here
	transfer, stop := ctx, context.CancelFunc(nil) // until it begins
	responses := make(chan *pb.FollowResponse)
	go func() {
		for {
			resp, err := receiveFrom(stream, in.n.config.Protocol)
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
			in.goes(func() {
				if state, err := in.fetchState(moving, p, welcome, start); err != nil {
					failed <- err
				} else {
					states <- state
				}
			})
			in.startAcks(ctx, stream, u)
		case state := <-states:
			stop()
			transfer = ctx
			if err := u.Join(state.backup, state.later, state.absent, welcome, start); err != nil {
				return err
			}
			in.goes(func() { in.fetcher(ctx, u) })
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
func (in *incarnation) startAcks(ctx context.Context, stream upstream, u *member.Upstream) {
	in.goes(func() {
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

// fetcher asks the primary for messages that are ordered, and late from their source (¶47).
func (in *incarnation) fetcher(ctx context.Context, u *member.Upstream) {
	for {
		late, err := u.AwaitLate(ctx)
		if err != nil {
			return
		}
		if len(late) > 0 {
			if err := in.fetch(ctx, u.Primary, late); err != nil && ctx.Err() == nil {
				in.log.Info("can't fetch messages", "from", u.Primary.Member.String(), "error", err)
			}
		}
		select {
		case <-time.After(member.FetchAfter):
		case <-ctx.Done():
			return
		}
	}
}

var errFetchStalled = fmt.Errorf("replica: nothing of the messages asked for has come for %v", member.Silence)

// fetch gets messages from another replica, and logs them.
func (in *incarnation) fetch(ctx context.Context, from election.Replica, ids []orderstate.MessageID) error {
	peer, err := in.peers.client(from.PeerAddr)
	if err != nil {
		return err
	}
	ctx, patience, stop := withPatience(ctx, member.Silence, &errFetchStalled)
	defer stop()
	messages, req := member.NewFetch(in.m, ids)
	stream, err := peer.Fetch(ctx, req)
	if err != nil {
		return err
	}
	for enough := false; !enough; {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			if ctx.Err() != nil {
				err = context.Cause(ctx)
			}
			return err
		}
		patience.moved()
		if enough, err = messages.Take(resp.GetMessages()); err != nil {
			return err
		}
	}
	return nil
}
