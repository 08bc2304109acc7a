package member

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The test also checks that consecutive heartbeats replace each other in the buffer.
func TestJoinBufferIsBounded(t *testing.T) {
	t.Parallel()
	buf := joinBuffer{memory: budget.New(memory)}
	large := &pb.ReplicateResponse{Messages: []*pb.LoggedMessage{{Message: make([]byte, 1<<20)}}}
	n := 0
	for ; buf.bytes+1<<20 < memory/2-1<<20; n++ {
		for stable := range uint64(3) {
			if err := buf.add(&pb.ReplicateResponse{Stable: stable}); err != nil {
				t.Fatal(err)
			}
		}
		if err := buf.add(large); err != nil {
			t.Fatal(err)
		}
	}
	if len(buf.responses) != 2*n || buf.responses[0].GetStable() != 2 {
		t.Errorf("buffered %d responses, want 2 × %d; the first has stable point %d, want 2", len(buf.responses), n,
			buf.responses[0].GetStable())
	}
	if err := errors.Join(buf.add(large), buf.add(large)); !errors.Is(err, errJoinBufferFull) {
		t.Errorf("add over the limit = %v, want errJoinBufferFull", err)
	}
	kept := buf.memory.Transfer.Bytes()
	if buf.drop(); kept < memory/2 || buf.memory.Used() != 0 {
		t.Errorf("accounted %d bytes before drop and %d after, want half of the memory and 0", kept, buf.memory.Used())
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
		} else if failed := tr.CheckMembers(0); len(failed) != 1 {
			t.Fatalf("CheckMembers = %v, want the silent backup", failed)
		}
		bs.lastRecv = m.Clock()
		if !m.AwaitSuccessor(t.Context()) {
			t.Errorf("unknown outcome %v: AwaitSuccessor = false, want true", unknown)
		}
		tr.CancelEviction(bs.Member)
		if tr.CheckMembers(0); m.AwaitSuccessor(t.Context()) {
			t.Errorf("unknown outcome %v: AwaitSuccessor = true after the eviction was canceled", unknown)
		}
	}
}
