package member

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// A receipt lets the primary compact its log, but commits nothing and does not admit the joiner.
func TestReceiptIsNotAnAcknowledgement(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	orderTestCalls(t, m)
	pr := m.primary()
	bs := pr.addStream(memberOf("joiner"), &pb.ReplicateHello{Joining: true}, func(error) {})
	// The first message must end with the entry that opens the session.
	for _, sent := range []uint64{1, 5} {
		bs.Next()
		admit, err := bs.Receive(&pb.ReplicateRequest{Restored: true, CatchingUp: true, Received: 1000,
			Acknowledgement: &pb.Acknowledgement{Epoch: 1, OrderNum: sent}})
		if admit || err != nil || uint64(pr.Backups.tracker.CompactionLimit()) != sent {
			t.Errorf("Receive = %v, %v, keeping above %d; want false, nil, %d", admit, err, bs.peer.Received(), sent)
		}
		if held, _ := pr.state.Acknowledged(bs.peer.ID); held != 0 || pr.stable() != 0 {
			t.Errorf("acknowledged %d, stable %d; want 0, 0", held, pr.stable())
		}
	}
}

// A joiner in the required set blocks the stable point, so it has a member's heartbeat timeout.
// Other joiners have a longer one.
func TestUnresponsiveJoinerIsDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestPrimary(t)
		m.seal = wire.NewSeal(make([]byte, secretSize))
		m.Clock = func() func() time.Duration {
			began := time.Now()
			return func() time.Duration { return time.Since(began) }
		}()
		addJoiner := func(name string, s membership.Stage) context.Context {
			ctx, cancelStream := context.WithCancelCause(t.Context())
			m.mu.Lock()
			defer m.mu.Unlock()
			addBackupStream(m, name, s, cancelStream)
			return ctx
		}
		early := addJoiner("early", membership.Empty)
		late := addJoiner("late", membership.Required)
		time.Sleep(defaults.Failure() + time.Millisecond)
		m.primary().Backups.DropFailedJoiners()
		if early.Err() != nil || !errors.Is(context.Cause(late), membership.ErrHeartbeatTimeout) {
			t.Errorf("after %v: got %v and %v, want nil and ErrHeartbeatTimeout",
				defaults.Failure(), context.Cause(early), context.Cause(late))
		}
		if _, set := m.primary().state.Required(); len(set) != 1 {
			t.Errorf("required set = %v, want only the backup", set)
		}
		time.Sleep(defaults.Stall())
		m.primary().Backups.DropFailedJoiners()
		if !errors.Is(context.Cause(early), membership.ErrHeartbeatTimeout) || len(m.primary().peers()) != 0 {
			t.Errorf("after %v: got %v, want ErrHeartbeatTimeout and no peers",
				defaults.Stall(), context.Cause(early))
		}
	})
}

// A joiner can disconnect before it is added to the in-sync set. Queueing for it would leak quota.
func TestNothingIsQueuedForDisconnectedJoiner(t *testing.T) {
	t.Parallel()
	m, _ := newBackloggedPrimary(t, 1000)
	m.mu.Lock()
	bs := addBackupStream(m, "leaves", membership.Required, func(error) {})
	bs.out.account = &m.Memory.Queues
	bs.maxQueued = memory
	m.mu.Unlock()
	bs.Close()
	if bs.AwaitCaughtUp(t.Context()) {
		t.Error("AwaitCaughtUp = true for a disconnected joiner")
	}
	if n := m.Memory.Queues.Bytes(); n != 0 {
		t.Errorf("%d bytes are queued, want 0", n)
	}
}

func memberOf(name string) election.Member { return election.Member{Name: name, Incarnation: 1} }

// A connected backup is no successor while its eviction may commit.
func TestPrimaryIsLastDuringEviction(t *testing.T) {
	t.Parallel()
	for _, unknown := range []bool{false, true} {
		m := newTestPrimary(t)
		now := time.Second
		m.Clock = func() time.Duration { return now }
		b := m.primary().Backups
		bs := addBackupStream(m, "backup", membership.InSync, func(error) {})
		now = time.Minute
		if unknown {
			m.MarkEvictionUnknown(bs.Member)
		} else if failed := b.CheckMembers(); len(failed) != 1 {
			t.Fatalf("CheckMembers = %v, want the silent backup", failed)
		}
		bs.report(membership.Report{})
		if !m.AwaitSuccessor(t.Context()) {
			t.Errorf("unknown outcome %v: AwaitSuccessor = false, want true", unknown)
		}
		b.CancelEviction(bs.Member)
		b.CheckMembers()
		if m.AwaitSuccessor(t.Context()) {
			t.Errorf("unknown outcome %v: AwaitSuccessor = true after the eviction was canceled", unknown)
		}
	}
}
