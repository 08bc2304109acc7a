package replica_test

import (
	"context"
	"fmt"
	"io"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// peer connects to a replica's own listener, as whoever the network lets in can.
func (env *hostileEnv) peer(i int) pb.PeerClient {
	return pb.NewPeerClient(env.dial("rogue", fmt.Sprintf("replica%d:2", i)))
}

// member is a replica as the election has it.
func (env *hostileEnv) member(i int) election.Member {
	env.t.Helper()
	view, err := env.c.Store().Client("test").Read(env.t.Context())
	if err != nil {
		env.t.Fatal(err)
	}
	r, ok := view.Replica(fmt.Sprint("replica", i))
	if !ok {
		env.t.Fatalf("replica %d isn't registered", i)
	}
	return r.Member
}

// follows opens a stream to a replica as a follower, and returns how it ends, and its last message.
// What its trailer says is kept.
func (env *hostileEnv) replicate(i int, requests ...*pb.ReplicateRequest) (*pb.ReplicateResponse, error) {
	env.t.Helper()
	ctx, cancel := context.WithTimeout(env.t.Context(), 300*time.Millisecond)
	defer cancel()
	st, err := env.peer(i).Replicate(ctx)
	if err != nil {
		env.t.Fatal(err)
	}
	for _, r := range requests {
		_ = st.Send(r)
	}
	var last *pb.ReplicateResponse
	for {
		resp, err := st.Recv()
		if err != nil {
			env.trailer = st.Trailer()
			return last, err
		}
		last = resp
	}
}

// TestHostileFollowersAreRefused: followers that can't be, at the primary and at a backup.
func TestInvalidReplicationHandshakeIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		hello := func(change func(*pb.ReplicateHello)) *pb.ReplicateRequest {
			h := &pb.ReplicateHello{Protocol: wire.Protocol, Group: s.group, Replica: "rogue", Incarnation: 7,
				Epoch: s.epoch, Joining: true, Level: pb.Level_LEVEL_REFLECTED}
			change(h)
			return &pb.ReplicateRequest{Hello: h}
		}
		for _, tt := range []struct {
			name   string
			hello  *pb.ReplicateRequest
			code   codes.Code
			substr string
		}{
			{"no hello", &pb.ReplicateRequest{Restored: true}, codes.FailedPrecondition, "a peer of group 0"},
			{"another protocol", hello(func(h *pb.ReplicateHello) {
				h.Protocol = 3
				h.Group++ // it may mean another thing
			}), codes.FailedPrecondition, "the group's protocol is 1, and the follower speaks 2 and 3"},
			{"another group", hello(func(h *pb.ReplicateHello) {
				h.Group++
			}), codes.FailedPrecondition,
				fmt.Sprintf("a peer of group %x, this is a replica of group %x", s.group+1, s.group)},
			{"another level", hello(func(h *pb.ReplicateHello) {
				h.Level = pb.Level_LEVEL_STABLE
			}), codes.FailedPrecondition, "the group's level is Reflected"},
			{"no level", hello(func(h *pb.ReplicateHello) {
				h.Level = 0
			}), codes.FailedPrecondition, "the group's level is Reflected"},
			{"another version", hello(func(h *pb.ReplicateHello) {
				h.Versions = "2,3"
			}), codes.FailedPrecondition, `the group's version is now one of ""`},
			{"no name", hello(func(h *pb.ReplicateHello) { h.Replica = "" }), codes.InvalidArgument, "can't follow"},
			{"a name that can't be", hello(func(h *pb.ReplicateHello) {
				h.Replica = "a/b"
			}), codes.InvalidArgument, "can't follow"},
			{"no incarnation", hello(func(h *pb.ReplicateHello) {
				h.Incarnation = 0
			}), codes.InvalidArgument, "can't follow"},
			{"the primary itself", hello(func(h *pb.ReplicateHello) {
				m := s.member(0)
				h.Replica, h.Incarnation = m.Name, m.Incarnation
			}), codes.InvalidArgument, "can't follow"},
			{"no member", hello(func(h *pb.ReplicateHello) { h.Joining = false }), codes.Aborted, "evicted"},
			{"a member's other incarnation", hello(func(h *pb.ReplicateHello) {
				h.Joining = false
				h.Replica = "replica1"
			}), codes.Aborted, "evicted"},
		} {
			_, err := s.replicate(0, tt.hello)
			wantStatus(t, tt.name, err, tt.code, tt.substr)
			refusal := pb.RejectReason_REJECT_REASON_UNSPECIFIED
			switch {
			case tt.name == "another protocol":
				refusal = pb.RejectReason_REJECT_REASON_PROTOCOL
			case tt.code == codes.Aborted:
				refusal = pb.RejectReason_REJECT_REASON_EVICTED
			}
			wantRejectReason(t, tt.name, s.trailer, refusal)
		}
		s.checkServing()
		_, err := s.replicate(1, hello(func(*pb.ReplicateHello) {}))
		wantStatus(t, "at a backup", err, codes.Unavailable, "isn't the primary")
		s.checkServing()

		// One that joins, and says that it has restored and holds what there is to come. It never
		// becomes in-sync.
		last, err := s.replicate(0, hello(func(*pb.ReplicateHello) {}),
			&pb.ReplicateRequest{Restored: true, Acknowledgement: &pb.Acknowledgement{Epoch: s.epoch, OrderNum: 1000}})
		wantStatus(t, "a joiner that holds too much", err, codes.DeadlineExceeded)
		if last.GetInSync() {
			t.Error("it is in-sync")
		}
		s.checkServing()
		if got := s.c.Replica(0).Status().InSync; len(got) != 3 {
			t.Errorf("in-sync are %v", got)
		}
	})
}

// TestHostileAcknowledgementsAreNotBelieved: who has a member's place on the wire, and
// acknowledges what nobody ordered, and other epochs. The stream ends, and the group is as it
// was.
func TestInvalidBackupAcksAreRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		m := s.member(1)
		hello := &pb.ReplicateRequest{Hello: &pb.ReplicateHello{Protocol: wire.Protocol, Group: s.group, Replica: m.Name,
			Incarnation: m.Incarnation, Epoch: s.epoch, Level: pb.Level_LEVEL_REFLECTED}}
		ack := func(epoch, k uint64) *pb.ReplicateRequest {
			return &pb.ReplicateRequest{Acknowledgement: &pb.Acknowledgement{Epoch: epoch, OrderNum: k}}
		}
		for _, k := range []uint64{1000, math.MaxUint64} {
			_, err := s.replicate(0, hello, ack(s.epoch, k))
			wantStatus(t, fmt.Sprint("acknowledges ", k), err, codes.Unavailable,
				fmt.Sprintf("acknowledges %d, but the order ends at", k))
			s.c.AwaitInSync(3)
			s.checkServing()
		}
		stable := s.c.Replica(0).Status().Stable
		_, _ = s.replicate(0, hello, ack(s.epoch+1, math.MaxUint64), ack(0, math.MaxUint64), ack(math.MaxUint64, 1))
		if got := s.c.Replica(0).Status().Stable; got > s.c.Replica(0).Status().Executed || got < stable {
			t.Errorf("the stable point went from %d to %d", stable, got)
		}
		s.c.AwaitInSync(3)
		s.checkServing()
		if st := s.c.Replica(0).Status(); st.Role != replica.RolePrimary || st.Epoch != s.epoch {
			t.Errorf("the primary is now %+v", st)
		}
	})
}

// answer asks a replica as who says that it was elected, by the newest store.
func (env *hostileEnv) prepare(i int, group, epoch uint64) error {
	env.t.Helper()
	_, err := env.prepareAt(i, group, epoch, math.MaxInt64)
	return err
}

// answerBy is answer by a store in which who is in-sync was changed last at the revision fence. It
// returns the mark of a replica that has seen more.
func (env *hostileEnv) prepareAt(i int, group, epoch uint64, revision int64) (*pb.StoreVersion, error) {
	env.t.Helper()
	ctx, cancel := context.WithTimeout(env.t.Context(), time.Second)
	defer cancel()
	st, err := env.peer(i).Prepare(ctx,
		&pb.PrepareRequest{Group: group,
			NewEpoch: &pb.NewEpoch{Epoch: epoch, Primary: "rogue", Incarnation: 7, InSyncRevision: revision}})
	if err != nil {
		env.t.Fatal(err)
	}
	var version *pb.StoreVersion
	for {
		if resp, err := st.Recv(); err == io.EOF {
			return version, nil
		} else if err != nil {
			return version, err
		} else if resp.StoreVersion != nil {
			version = resp.StoreVersion
		}
	}
}

// TestPretendedElectionsAreRefused: who says that it was elected and wasn't. Without the group's
// id it is refused.
func TestPrepareWithWrongGroupOrEpochIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		for i := range 3 {
			for _, e := range []uint64{0, s.epoch, s.epoch + 1, math.MaxUint64} {
				for _, g := range []uint64{0, s.group + 1} {
					wantStatus(t, "another group's", s.prepare(i, g, e), codes.FailedPrecondition,
						fmt.Sprintf("a peer of group %x, this is a replica of group %x", g, s.group))
				}
			}
		}
		s.checkServing()
		wantStatus(t, "an older epoch, to the primary", s.prepare(0, s.group, s.epoch-1), codes.FailedPrecondition,
			"isn't a backup")
		wantStatus(t, "its own epoch, to the primary", s.prepare(0, s.group, s.epoch), codes.FailedPrecondition,
			"isn't a backup")
		for i := 1; i < 3; i++ {
			wantStatus(t, "an older epoch", s.prepare(i, s.group, s.epoch-1), codes.FailedPrecondition,
				fmt.Sprintf("epoch %d is over", s.epoch-1))
			wantStatus(t, "no epoch", s.prepare(i, s.group, 0), codes.FailedPrecondition, "epoch 0 is over")
		}
		s.checkServing()
		if st := s.c.Replica(0).Status(); st.Role != replica.RolePrimary || st.Epoch != s.epoch {
			t.Errorf("the primary is now %+v", st)
		}
	})
}

// TestRogueDeposesThePrimary: peers are trusted once they are authenticated: one with the group's
// id can depose a primary. The group elects another, and loses nothing.
func TestGroupRecoversWhenRoguePeerDeposesPrimary(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		wantStatus(t, "a newer epoch", s.prepare(0, s.group, s.epoch+1), codes.FailedPrecondition, "isn't a backup")
		s.c.AwaitInSync(3)
		s.checkServing()
		if e := s.c.Replica(s.c.Primary()).Status().Epoch; e == s.epoch {
			t.Errorf("epoch %d goes on", e)
		}
	})
}

// TestPrimaryElectedByAnOldStoreIsRefused: a store that was restored from before elects somebody.
// Who has seen a later change of who is in-sync neither acknowledges the epoch nor gives way, and
// says what it has seen.
func TestPrimaryElectedFromStaleStoreIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		newest := s.c.View().InSyncRevision
		for i := range 3 {
			mark, err := s.prepareAt(i, s.group, s.epoch+100, newest-1)
			if err != nil || mark.GetInSyncRevision() != newest || mark.GetEpoch() != s.epoch {
				t.Errorf("replica %d answers with %v, %v", i, mark, err)
			}
		}
		s.checkServing()
		for i := range 3 {
			if st := s.c.Replica(i).Status(); st.Epoch != s.epoch || (st.Role == replica.RolePrimary) != (i == 0) {
				t.Errorf("replica %d is now %+v", i, st)
			}
		}
	})
}

// TestHostileFetchesAreRefused: what a replica is asked for by who may not ask, or asks for too
// much.
func TestInvalidPeerFetchesAreRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		fetch := func(i int, group uint64, n int) (int, error) {
			req := &pb.FetchRequest{Group: group}
			for k := range n {
				req.Messages = append(req.Messages, &pb.MessageID{Session: uint64(k % 10), SeqNum: uint64(k / 10)})
			}
			st, err := s.peer(i).Fetch(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			for got := 0; ; got++ {
				if _, err := st.Recv(); err == io.EOF {
					return got, nil
				} else if err != nil {
					return got, err
				}
			}
		}
		for i := range 3 {
			_, err := fetch(i, s.group+1, 1)
			wantStatus(t, "another group's", err, codes.FailedPrecondition, "a peer of group")
			_, err = fetch(i, s.group, 1025)
			wantStatus(t, "too many", err, codes.InvalidArgument, "1025 messages at once, at most 1024")
			if n, err := fetch(i, s.group, 1024); err != nil || n > 10 {
				t.Errorf("of 1024 messages that are hardly there it sent %d, %v", n, err)
			}
			resp, err := s.peer(i).PreVote(t.Context(), &pb.PreVoteRequest{Group: s.group + 1, Epoch: s.epoch})
			if err != nil || resp.GetPrimaryConnected() {
				t.Errorf("Hears of another group: %v, %v", resp, err)
			}
			for what, req := range map[string]*pb.FetchCheckpointRequest{
				"a peer of group":       {Group: s.group + 1, Epoch: s.epoch},
				"the epoch has changed": {Group: s.group, Epoch: s.epoch - 1},
			} {
				st, err := s.peer(i).FetchCheckpoint(t.Context(), req)
				if err != nil {
					t.Fatal(err)
				}
				_, err = st.Recv()
				wantErrorContains(t, "a snapshot", err, what)
			}
			// No turn is so far ahead; the donor waits for it as long as the joiner does.
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			st, err := s.peer(i).FetchCheckpoint(ctx,
				&pb.FetchCheckpointRequest{Group: s.group, Epoch: s.epoch, ExecutedAtLeast: math.MaxUint64})
			if err != nil {
				t.Fatal(err)
			}
			_, err = st.Recv()
			wantStatus(t, "a snapshot to come", err, codes.DeadlineExceeded)
			cancel()
		}
		s.checkServing()
	})
}
