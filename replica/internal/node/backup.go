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
type upstream = grpc.BidiStreamingClient[pb.ReplicateRequest, pb.ReplicateResponse]

// follow is a backup's life: it joins, follows one primary after the other, and stands for election
// when it suspects that there is none. It returns why it can't go on; the replica then begins
// again, as a new incarnation.
func (in *incarnation) runBackup() error {
	for {
		replaces, err := in.m.FindPrimary()
		if err != nil {
			return err
		}
		if replaces == 0 {
			break
		}
		if err := in.bootstrap(in.m.View(), replaces); err != nil {
			return err
		}
	}
	for {
		before := in.m.Status().Epoch
		err := in.replicate()
		now := in.m.Status()
		switch {
		case in.ctx.Err() != nil:
			return context.Cause(in.ctx)
		case !now.Joined && !in.wasAdmitted(now):
			return fmt.Errorf("replica: the state transfer ended: %w", err)
		case errors.Is(err, errEvicted) || isDiverged(err):
			return err
		case errors.As(err, new(*orderstate.UnstableError)):
			in.log.Error(
				"refused an epoch that lacks what is stable: an in-sync replica didn't begin it; state and log "+
					"are kept", "error", err,
			)
			if err := in.pause(member.HeartbeatTimeout); err != nil {
				return err
			}
			continue
		case now.Epoch > before && before != 0:
			continue // another primary has asked (R12.1): follow it
		}
		in.log.RateLimited(in.n.clock(), slog.LevelInfo, "lost the primary", "error", err)
		won, err := in.campaign(now.Epoch, time.Now())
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
func (in *incarnation) wasAdmitted(now member.Status) bool {
	if now.Role != member.RoleBackup {
		return false
	}
	for {
		ctx, cancel := context.WithTimeout(in.ctx, member.LeaseDuration)
		view, err := in.n.store.Read(ctx)
		cancel()
		if err == nil {
			return in.m.UpdateInSync(view)
		}
		if in.pauseBeforeRetry(now.Epoch, err) != nil {
			return false
		}
	}
}

func isDiverged(err error) bool {
	var diverged *orderstate.DivergedError
	return errors.As(err, &diverged)
}

// followOnce follows the known leader on one stream, until that ends.
func (in *incarnation) replicate() error {
	ctx, cancel := context.WithCancelCause(in.ctx)
	defer cancel(nil)
	u, err := in.m.NewUpstream(cancel)
	if err != nil {
		return err
	}
	defer u.Close()
	peer, err := in.peers.client(u.Primary.PeerAddr)
	if err != nil {
		return err
	}
	stream, err := peer.Replicate(ctx)
	if err != nil {
		return err
	}
	go watchHeartbeats(ctx, cancel, u)
	u.ReportSessions()
	in.n.joins.fillHello(u.Hello)
	u.Hello.Protocol = in.n.config.Protocol
	err = stream.Send(&pb.ReplicateRequest{Hello: u.Hello})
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
func receiveFrom(stream upstream, protocol uint32) (*pb.ReplicateResponse, error) {
	resp, err := stream.Recv()
	if err != nil {
		if wire.RejectReasonIn(stream.Trailer().Get(wire.HeaderKey)) == pb.RejectReason_REJECT_REASON_EVICTED {
			err = errEvicted
		}
		return nil, err
	}
	if w := resp.GetWelcome(); w != nil && !wire.Supports(protocol, w.GetProtocol()) {
		return nil, mismatchedProtocol(protocol, w.GetProtocol())
	}
	return resp, nil
}

// listen cuts the stream when the primary is silent.
func watchHeartbeats(ctx context.Context, closeStream context.CancelCauseFunc, u *member.Upstream) {
	t := time.NewTicker(member.HeartbeatInterval / 2)
	defer t.Stop()
	for {
		select {
		case <-t.C:
			if u.TimedOut() {
				closeStream(errors.New("replica: the primary is silent"))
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
		if err := u.Receive(resp); err != nil {
			return err
		}
		if first { // not before: see startAcks
			in.startAcks(ctx, stream, u)
			in.spawn(func() { in.fetchLoop(ctx, u) })
		}
	}
}

// errSuccessor is why a joiner asks the store again.
var errPrimaryRestarted = errors.New("replica: another process has the primary's name and address by now")

// readJoining takes what the primary sends a joiner, which gets its snapshot meanwhile.
func (in *incarnation) readJoining(ctx context.Context, stream upstream, u *member.Upstream) error {
	var welcome *pb.ReplicateWelcome
	var start *pb.EpochStart
	states := make(chan *joinState, 1)
	failed := make(chan error, 2)                  // of the two that are started here
	transfer, stop := ctx, context.CancelFunc(nil) // until it begins
	responses := make(chan *pb.ReplicateResponse)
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
			if err := u.Receive(resp); err != nil {
				return err
			}
			if resp.GetWelcome() == nil || welcome != nil {
				continue
			}
			welcome, start = resp.GetWelcome(), resp.GetEpochStart()
			if is := welcome.GetIncarnation(); is != 0 && is != u.Primary.Incarnation {
				return errPrimaryRestarted // it would be taken for the one before by whoever asks this replica
			}
			var stallCtx context.Context
			var timer *stallTimer
			stallCtx, timer, stop = withStallTimer(ctx, member.TransferTimeout, &errStalled)
			defer stop()
			transfer = stallCtx
			// The next incarnation doesn't begin before this ends: both restore one state.
			in.spawn(func() {
				if state, err := in.fetchState(stallCtx, timer, welcome, start); err != nil {
					failed <- err
				} else {
					states <- state
				}
			})
			in.startAcks(ctx, stream, u)
		case state := <-states:
			stop()
			transfer = ctx
			if err := u.Join(state.backup, state.deferred, state.absent, welcome, start); err != nil {
				return err
			}
			in.spawn(func() { in.fetchLoop(ctx, u) })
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
	in.spawn(func() {
		t := time.NewTicker(member.HeartbeatInterval)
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
				u.Tick()
			case <-ctx.Done():
				return
			}
		}
	})
}

// fetcher asks the primary for messages that are ordered, and late from their source (¶47).
func (in *incarnation) fetchLoop(ctx context.Context, u *member.Upstream) {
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
		case <-time.After(member.FetchDelay):
		case <-ctx.Done():
			return
		}
	}
}

var errFetchStalled = fmt.Errorf("replica: nothing of the messages asked for has come for %v", member.HeartbeatTimeout)

// fetch gets messages from another replica, and logs them.
func (in *incarnation) fetch(ctx context.Context, from election.Replica, ids []orderstate.MessageID) error {
	peer, err := in.peers.client(from.PeerAddr)
	if err != nil {
		return err
	}
	ctx, timer, stop := withStallTimer(ctx, member.HeartbeatTimeout, &errFetchStalled)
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
		timer.reset()
		if enough, err = messages.Receive(resp.GetMessages()); err != nil {
			return err
		}
	}
	return nil
}
