package member

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// replaying is a backup that holds one batch of messages, and their order; handler is what executes
// each.
func replaying(t *testing.T, handler func(m *Member)) *Member {
	t.Helper()
	m, app := joins(t, "a", clock.System())
	follows(t, m)
	app.Register(executor.NewMethod("/a/b", nil,
		func(any, context.Context, func(any) error, grpc.UnaryServerInterceptor) (any, error) {
			handler(m)
			return new(emptypb.Empty), nil
		}, nil))
	m.mu.Lock()
	defer m.mu.Unlock()
	m.Machine.Own(orderstate.OrderInfo{OrderNum: 1, Session: 1, Kind: orderstate.Open})
	run := orderstate.Run{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: 2, Count: executor.AtOnce}}
	for i := range executor.AtOnce {
		q := orderstate.SeqNum(i + 1)
		(&Attachment{m: m, session: 1}).logFrame(orderstate.Message{
			MessageID: orderstate.MessageID{Session: 1, SeqNum: q}, Digest: uint64(q),
			Body: &executor.Body{Method: "/a/b"},
		})
		run.Entries = append(run.Entries,
			orderstate.OrderInfo{OrderNum: orderstate.OrderNum(i + 2), Session: 1, SeqNum: q, First: 1,
				Digest: uint64(q)})
	}
	if _, err := m.following().receive([]orderstate.Run{run}); err != nil {
		t.Fatal(err)
	}
	return m
}

// executes executes what a member has ordered, until its life ends.
func executes(m *Member) *sync.WaitGroup {
	var running sync.WaitGroup
	running.Go(func() {
		for m.ctx.Err() == nil {
			m.Replay()
		}
	})
	return &running
}

// executed checks that the first n messages are recorded as executed, with their replies, and no
// other is.
func executed(t *testing.T, m *Member, n int) {
	t.Helper()
	noWait, cancel := context.WithCancel(t.Context())
	cancel()
	if m.Machine.Executed() != orderstate.OrderNum(n)+1 || m.Stats.Turns.Load() != uint64(n) {
		t.Errorf("executed up to %d, %d turns; want %d, %d", m.Machine.Executed(), m.Stats.Turns.Load(), n+1, n)
	}
	for i := range executor.AtOnce {
		said := m.Machine.Await(noWait, orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(i + 1)}, 0)
		if logged := said != nil; logged != (i < n) {
			t.Errorf("the reply to message %d is logged: %v, %v", i+1, logged, said)
		}
	}
}

// TestReplayEndsWithItsIncarnation: whoever stops a replica waits for one handler, not for a batch
// of them. What was executed is recorded, nothing else.
func TestReplayEndsWithItsIncarnation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		calls := 0
		m := replaying(t, func(m *Member) {
			if calls++; calls == 3 {
				m.end(errEnds)
			}
		})
		executes(m).Wait()
		if calls != 3 {
			t.Errorf("%d handlers were called", calls)
		}
		executed(t, m, 3)
	})
}

// TestReplayWaitsForNoTurnAfterItsEnd: one that waits for its turn gives up.
func TestReplayWaitsForNoTurnAfterItsEnd(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := replaying(t, func(*Member) { t.Error("a handler was called") })
		if err := m.Machine.Take(t.Context()); err != nil {
			t.Fatal(err)
		}
		running := executes(m)
		synctest.Wait()
		m.end(errEnds)
		running.Wait()
		m.Machine.End()
		executed(t, m, 0)
	})
}

// TestReplayLetsOthersIn: who wants to be between turns waits some 10 ms, or for one handler,
// however long a batch takes; the batch then goes on where it was.
func TestReplayLetsOthersIn(t *testing.T) {
	t.Parallel()
	for _, each := range []time.Duration{4 * time.Millisecond, time.Second} {
		synctest.Test(t, func(t *testing.T) {
			m := replaying(t, func(*Member) { time.Sleep(each) })
			running := executes(m)
			synctest.Wait()
			began := time.Now()
			if err := m.Machine.Take(t.Context()); err != nil {
				t.Fatal(err)
			}
			waited := time.Since(began)
			m.Machine.End()
			if waited > 10*time.Millisecond+each {
				t.Errorf("waited %v for handlers of %v", waited, each)
			}
			executed(t, m, int(waited/each))
			time.Sleep(executor.AtOnce * each) // fake: what the batch takes
			synctest.Wait()
			executed(t, m, executor.AtOnce)
			m.end(errEnds)
			running.Wait()
		})
	}
}

// TestNoStateReplacesATurn: a passive backup that executes, since it is to succeed the primary,
// takes no other state. A turn of its may wait for what was ordered behind it, and that state has.
func TestNoStateReplacesATurn(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const newest = executor.AtOnce + 2
		var took error
		m := replaying(t, func(m *Member) {
			m.mu.Lock()
			(&Attachment{m: m, session: 1}).logFrame(orderstate.Message{
				MessageID: orderstate.MessageID{Session: 1, SeqNum: newest - 1}, Digest: newest,
				Body: &executor.Body{Method: "/a/b"},
			})
			_, err := m.following().receive([]orderstate.Run{{
				Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: newest, Count: 1},
				Entries: []orderstate.OrderInfo{{OrderNum: newest, Session: 1, SeqNum: newest - 1, First: 1,
					Digest: newest}},
			}})
			m.following().backup.LearnStable(1, newest)
			m.mu.Unlock()
			if err != nil {
				t.Error(err)
			}
			took = m.AdoptCheckpoint(m.ctx, nil, newest, 1)
			m.end(errEnds)
		})
		m.standby = &standby{common: m.common, awake: true}
		executes(m).Wait()
		if !errors.Is(took, errOutdated) {
			t.Errorf("a state was taken in the middle of a turn: %v", took)
		}
	})
}
