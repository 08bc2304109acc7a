package node

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/frontend"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// fakeUpstream is a replication stream whose responses the test supplies.
type fakeUpstream struct {
	grpc.ClientStream
	ctx       context.Context
	responses chan *pb.ReplicateResponse
	sent      chan *pb.ReplicateRequest

	err     error // returned by Recv if not nil
	trailer metadata.MD
}

func (s *fakeUpstream) Send(req *pb.ReplicateRequest) error {
	s.sent <- req
	return nil
}

func (s *fakeUpstream) Recv() (*pb.ReplicateResponse, error) {
	if s.err != nil {
		return nil, s.err
	}
	select {
	case resp := <-s.responses:
		return resp, nil
	case <-s.ctx.Done():
		return nil, s.ctx.Err()
	}
}

func (s *fakeUpstream) Trailer() metadata.MD { return s.trailer }

// A proxy can produce any status code, so only the primary's trailer may signal an eviction.
func TestEvictionIsDetectedByTrailerNotStatus(t *testing.T) {
	for _, c := range []codes.Code{codes.Aborted, codes.Unavailable} {
		err := status.Error(c, errEvicted.Error())
		if _, got := new(incarnation).receiveFrom(&fakeUpstream{err: err}); errors.Is(got, errEvicted) {
			t.Errorf("%v without a trailer: got %v, want no eviction", c, got)
		}
		for _, r := range []pb.RejectReason{pb.RejectReason_REJECT_REASON_EVICTED,
			pb.RejectReason_REJECT_REASON_NOT_PRIMARY} {
			_, got := new(incarnation).receiveFrom(&fakeUpstream{err: err, trailer: frontend.RejectTrailer(r)})
			if errors.Is(got, errEvicted) != (r == pb.RejectReason_REJECT_REASON_EVICTED) {
				t.Errorf("%v with trailer %v: got %v, want errEvicted only for EVICTED", c, r, got)
			}
		}
	}
}

func TestBackupRejectsUnsupportedProtocol(t *testing.T) {
	stream := &fakeUpstream{ctx: t.Context(), responses: make(chan *pb.ReplicateResponse, 1)}
	stream.responses <- &pb.ReplicateResponse{Welcome: &pb.ReplicateWelcome{Protocol: 2}}
	_, err := (&incarnation{n: &Node{config: Config{Protocol: 1}}}).receiveFrom(stream)
	if refusal := new(IncompatibleError); !errors.As(err, &refusal) || refusal.Field != "protocol" ||
		refusal.Local != "1" || refusal.Group != "2" {
		t.Errorf("got %v, want an IncompatibleError for protocols 1 and 2", err)
	}
}

// Before the first response gRPC may retry the stream, and Send would block regardless of its
// context.
func TestBackupSendsNoAckBeforeFirstResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := newIncarnation(t.Context(), newTestNode(t))
		ctx, cancel := context.WithCancelCause(in.ctx)
		u := joinAsBackup(t, in, cancel)
		stream := &fakeUpstream{ctx: ctx, responses: make(chan *pb.ReplicateResponse),
			sent: make(chan *pb.ReplicateRequest, 1)}
		ended := make(chan error)
		go func() { ended <- in.readPrimary(ctx, stream, u) }()
		synctest.Wait()
		if len(stream.sent) > 0 {
			t.Errorf("backup sent %v before the first response", <-stream.sent)
		}
		stream.responses <- &pb.ReplicateResponse{}
		if req := <-stream.sent; !req.GetRestored() {
			t.Errorf("after a heartbeat, backup sent %v, want Restored set", req)
		}
		cancel(nil)
		_ = <-ended // the cancellation
		in.end(errStopped)
		in.wait()
	})
}

// newUpstream prepares a stream to incarnation 1 of primary a.
func newUpstream(t *testing.T, in *incarnation, closeStream context.CancelCauseFunc) *member.Upstream {
	t.Helper()
	primary := election.Replica{Member: election.Member{Name: "a", Incarnation: 1}}
	in.m.ObserveView(election.State{Primary: primary.Member, Replicas: []election.Replica{primary}})
	if err := in.m.FindPrimary(); err != nil {
		t.Fatal(err)
	}
	u, err := in.m.NewUpstream(closeStream)
	if err != nil {
		t.Fatal(err)
	}
	return u
}

// joinAsBackup makes in a backup with an empty history.
func joinAsBackup(t *testing.T, in *incarnation, closeStream context.CancelCauseFunc) *member.Upstream {
	t.Helper()
	u := newUpstream(t, in, closeStream)
	h, err := orderstate.NewHistory(0, 0, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	b, err := orderstate.NewBackup(h, 1, 1)
	if err != nil {
		t.Fatal(err)
	}
	welcome := &pb.ReplicateWelcome{Group: 7, Secret: make([]byte, secretSize)}
	if err := u.Join(b, nil, nil, nil, welcome, nil); err != nil {
		t.Fatal(err)
	}
	return u
}

// newTestNode returns a node with an empty store and journal.
func newTestNode(t *testing.T) *Node {
	return New(t.Context(), Config{
		Name: "b", Store: memory.NewStore().Client("test"), Journal: new(journal.Memory), MemoryLimit: 16 << 20,
		Protocol: wire.Protocol, Log: logs.Default(), Clock: clock.System(),
	})
}

func TestJoinerRejectsOnlyWelcomeOfAnotherIncarnation(t *testing.T) {
	for sender, want := range map[uint64]bool{0: false, 1: false, 2: true} {
		synctest.Test(t, func(t *testing.T) {
			in := newIncarnation(t.Context(), newTestNode(t))
			u := newUpstream(t, in, in.end)
			defer u.Close()
			stream := &fakeUpstream{ctx: in.ctx, responses: make(chan *pb.ReplicateResponse, 1),
				sent: make(chan *pb.ReplicateRequest, 10)}
			welcome := &pb.ReplicateWelcome{Protocol: wire.Protocol, Incarnation: sender}
			stream.responses <- &pb.ReplicateResponse{Welcome: welcome}

			// The welcome is incomplete, so an accepted join fails too, in the state transfer.
			err := in.readJoining(in.ctx, stream, u)
			if rejected := errors.Is(err, errPrimaryRestarted); rejected != want {
				t.Errorf("incarnation %d: got %v, want errPrimaryRestarted = %v", sender, err, want)
			}
			in.end(errStopped)
			in.wait()
		})
	}
}
