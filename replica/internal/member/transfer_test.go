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
		if admit || err != nil || uint64(pr.Tracker.keptAbove()) != sent {
			t.Errorf("Receive = %v, %v, retaining above %d; want false, nil, %d", admit, err, bs.keptAbove, sent)
		}
		if held, _ := pr.state.Acknowledged(bs.peer.id); held != 0 || pr.stable() != 0 {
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
		addJoiner := func(name string, s stage) context.Context {
			ctx, cancelStream := context.WithCancelCause(t.Context())
			m.mu.Lock()
			defer m.mu.Unlock()
			p := m.primary().Tracker.peers.add(memberOf(name), s)
			addBackupStream(m, p, cancelStream)
			if s == stageRequired {
				m.primary().state.Require(p.id)
			}
			return ctx
		}
		early, late := addJoiner("early", stageEmpty), addJoiner("late", stageRequired)
		time.Sleep(defaults.Failure() + time.Millisecond)
		m.primary().Tracker.DropFailedJoiners()
		if early.Err() != nil || !errors.Is(context.Cause(late), errHeartbeatTimeout) {
			t.Errorf("after %v: got %v and %v, want nil and errHeartbeatTimeout",
				defaults.Failure(), context.Cause(early), context.Cause(late))
		}
		if _, set := m.primary().state.Required(); len(set) != 1 {
			t.Errorf("required set = %v, want only the backup", set)
		}
		time.Sleep(defaults.Stall())
		m.primary().Tracker.DropFailedJoiners()
		if !errors.Is(context.Cause(early), errHeartbeatTimeout) || len(m.primary().Tracker.peers) != 0 {
			t.Errorf("after %v: got %v, want errHeartbeatTimeout and no peers",
				defaults.Stall(), context.Cause(early))
		}
	})
}

// A joiner can disconnect before it is added to the in-sync set. Queueing for it would leak quota.
func TestNothingIsQueuedForDisconnectedJoiner(t *testing.T) {
	t.Parallel()
	m, _ := newBackloggedPrimary(t, 1000)
	m.mu.Lock()
	bs := addBackupStream(m, m.primary().Tracker.peers.add(memberOf("leaves"), stageRequired), func(error) {})
	bs.out.account, bs.maxQueued = &m.Memory.Queues, memory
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
		m.Clock = func() time.Duration { return time.Minute }
		tr := m.primary().Tracker
		bs := addBackupStream(m, tr.peers.add(memberOf("backup"), stageInSync), func(error) {})
		if unknown {
			m.MarkEvictionUnknown(bs.Member)
		} else if failed := tr.CheckMembers(); len(failed) != 1 {
			t.Fatalf("CheckMembers = %v, want the silent backup", failed)
		}
		bs.lastRecv = m.Clock()
		if !m.AwaitSuccessor(t.Context()) {
			t.Errorf("unknown outcome %v: AwaitSuccessor = false, want true", unknown)
		}
		tr.CancelEviction(bs.Member)
		if tr.CheckMembers(); m.AwaitSuccessor(t.Context()) {
			t.Errorf("unknown outcome %v: AwaitSuccessor = true after the eviction was canceled", unknown)
		}
	}
}
