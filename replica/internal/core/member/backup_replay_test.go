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
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// newReplayBackup returns a backup with one full batch of ordered requests for handler.
func newReplayBackup(t *testing.T, handler func(m *State)) *State {
	t.Helper()
	m, app := newTestMember(t, "a", clock.System())
	makeBackup(t, m)
	app.Register(executor.NewMethod("/a/b", nil,
		func(any, context.Context, func(any) error, grpc.UnaryServerInterceptor) (any, error) {
			handler(m)
			return new(emptypb.Empty), nil
		}, nil))
	m.mu.Lock()
	defer m.mu.Unlock()
	m.skip(orderstate.OrderInfo{OrderNum: 1, Session: 1, Kind: orderstate.Open})
	run := orderstate.Run{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: 2, Count: executor.MaxBatch}}
	for i := range executor.MaxBatch {
		q := orderstate.SeqNum(i + 1)
		(&SessionStream{m: m, session: 1}).logFrame(orderstate.Message{
			MessageID: orderstate.MessageID{Session: 1, SeqNum: q}, Digest: uint64(q),
			Body: &wire.Body{Method: "/a/b"},
		})
		run.Entries = append(run.Entries,
			orderstate.OrderInfo{OrderNum: orderstate.OrderNum(i + 2), Session: 1, SeqNum: q, First: 1,
				Digest: uint64(q)})
	}
	if _, err := m.backup().receive([]orderstate.Run{run}); err != nil {
		t.Fatal(err)
	}
	return m
}

// startReplay calls Replay in a new goroutine until the incarnation ends.
func startReplay(m *State) *sync.WaitGroup {
	var running sync.WaitGroup
	running.Go(func() {
		for m.ctx.Err() == nil {
			m.Replay()
		}
	})
	return &running
}

// checkExecuted checks that exactly the first n requests were executed and have logged replies.
func checkExecuted(t *testing.T, m *State, n int) {
	t.Helper()
	noWait, cancel := context.WithCancel(t.Context())
	cancel()
	if m.Executor.Executed() != orderstate.OrderNum(n)+1 || m.Stats.Turns.Load() != uint64(n) {
		t.Errorf("executed up to %d, %d turns; want %d, %d", m.Executor.Executed(), m.Stats.Turns.Load(), n+1, n)
	}
	for i := range executor.MaxBatch {
		reply := m.Executor.AwaitReply(noWait, orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(i + 1)}, 0)
		if logged := reply != nil; logged != (i < n) {
			t.Errorf("request %d: logged = %v (reply %v), want the opposite", i+1, logged, reply)
		}
	}
}

// Stopping a replica waits for the current handler only, not for the rest of the batch.
func TestReplayEndsWithItsIncarnation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		calls := 0
		m := newReplayBackup(t, func(m *State) {
			calls++
			if calls == 3 {
				m.end(errTestDone)
			}
		})
		startReplay(m).Wait()
		if calls != 3 {
			t.Errorf("got %d handler calls, want 3", calls)
		}
		checkExecuted(t, m, 3)
	})
}

func TestBlockedReplayReturnsWhenIncarnationEnds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := newReplayBackup(t, func(*State) { t.Error("unexpected handler call") })
		if err := m.Executor.LockState(t.Context()); err != nil {
			t.Fatal(err)
		}
		running := startReplay(m)
		synctest.Wait()
		m.end(errTestDone)
		running.Wait()
		m.Executor.UnlockState()
		checkExecuted(t, m, 0)
	})
}

// A goroutine that needs the executor's turn waits for at most 10 ms plus one handler. The batch
// then resumes.
func TestReplayYieldsDuringLongBatch(t *testing.T) {
	t.Parallel()
	for _, each := range []time.Duration{4 * time.Millisecond, time.Second} {
		synctest.Test(t, func(t *testing.T) {
			m := newReplayBackup(t, func(*State) { time.Sleep(each) })
			running := startReplay(m)
			synctest.Wait()
			began := time.Now()
			if err := m.Executor.LockState(t.Context()); err != nil {
				t.Fatal(err)
			}
			waited := time.Since(began)
			executed := m.Executor.Executed()
			m.Executor.UnlockState()
			if waited > 10*time.Millisecond+each {
				t.Errorf("waited %v for the turn, want at most 10ms plus one handler (%v)", waited, each)
			}
			if want := orderstate.OrderNum(waited/each) + 1; executed != want {
				t.Errorf("executed up to %d, want %d", executed, want)
			}
			time.Sleep(executor.MaxBatch * each) // the duration of the batch, in fake time
			synctest.Wait()
			checkExecuted(t, m, executor.MaxBatch)
			m.end(errTestDone)
			running.Wait()
		})
	}
}

// A passive successor must not adopt a checkpoint while a handler runs, because the handler may
// wait for a later entry that the checkpoint would remove from the log.
func TestCheckpointIsNotAdoptedDuringExecution(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const newest = executor.MaxBatch + 2
		var adoptErr error
		m := newReplayBackup(t, func(m *State) {
			m.mu.Lock()
			(&SessionStream{m: m, session: 1}).logFrame(orderstate.Message{
				MessageID: orderstate.MessageID{Session: 1, SeqNum: newest - 1}, Digest: newest,
				Body: &wire.Body{Method: "/a/b"},
			})
			_, err := m.backup().receive([]orderstate.Run{{
				Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: newest, Count: 1},
				Entries: []orderstate.OrderInfo{{OrderNum: newest, Session: 1, SeqNum: newest - 1, First: 1,
					Digest: newest}},
			}})
			m.backup().state.LearnStable(1, newest)
			m.mu.Unlock()
			if err != nil {
				t.Error(err)
			}
			adoptErr = m.AdoptCheckpoint(m.ctx, nil, newest, 1)
			m.end(errTestDone)
		})
		m.standby = &standby{common: m.common, awake: true}
		startReplay(m).Wait()
		if !errors.Is(adoptErr, errOutdated) {
			t.Errorf("AdoptCheckpoint during a handler = %v, want errOutdated", adoptErr)
		}
	})
}
