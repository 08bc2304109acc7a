package member

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

const (
	secretSize = 32
	memory     = 256 << 20 // memory limit of a test member
)

// stateless is an application without a state.
type stateless struct{}

func (stateless) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}

func (stateless) Restore(io.Reader) error { return nil }

// newTestMember returns a member without a state, and its application.
func newTestMember(t testing.TB, name string, c clock.Clock) (*State, *executor.App) {
	t.Helper()
	return newTestMemberWithState(t, name, c, stateless{})
}

// newTestMemberWithState is like newTestMember for an application with the given snapshots.
func newTestMemberWithState(
	t testing.TB, name string, c clock.Clock, state executor.Snapshotter,
) (*State, *executor.App) {
	t.Helper()
	log := logs.New(nil)
	budget := budget.New(memory)
	app := executor.NewApp(state, log, c)
	ctx, end := context.WithCancelCause(t.Context())
	machine := executor.New(app, budget)
	t.Cleanup(func() {
		end(errTestDone)
		machine.Stop()
	})
	return New(ctx, end, Config{
		Self: election.Member{Name: name, Incarnation: 1}, Clock: c, Wall: time.Now, Log: log,
		Store: storeguard.New(nil), Executor: machine, Memory: budget, Stats: new(Stats),
	}), app
}

var errTestDone = errors.New("test finished")

// newTestBackup returns a backup in epoch 1, with session 1 open.
func newTestBackup(t testing.TB) *State {
	t.Helper()
	m, _ := newTestMember(t, "a", clock.System())
	makeBackup(t, m)
	return m
}

// makeBackup turns m into a backup in epoch 1, with session 1 open.
func makeBackup(t testing.TB, m *State) {
	t.Helper()
	h, err := orderstate.NewHistory(1, 0, nil, []orderstate.SessionState{{Session: 1}})
	if err != nil {
		t.Fatal(err)
	}
	b, err := orderstate.NewBackup(h, 1, 1)
	if err != nil {
		t.Fatal(err)
	}
	m.role = newBackup(m, b, nil)
	m.group = 7
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.upstream = newUpstream(m, nil)
}

// newTestPrimary returns a serving primary with one required backup, named "backup". The test must
// supply that backup's acknowledgements.
func newTestPrimary(t testing.TB) *State {
	t.Helper()
	m, _ := newTestMember(t, "primary", clock.System())
	h, err := orderstate.NewHistory(0, 0, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	p, err := orderstate.NewPrimary(h, 1, 0, []orderstate.Replica{"backup"}, 0)
	if err != nil {
		t.Fatal(err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	newPrimary(m, p, nil, membership.Peers{}).serving = true
	return m
}

// addBackupStream connects a peer to the primary m, at the stage Empty, Required or InSync.
func addBackupStream(m *State, name string, s membership.Stage, cancelStream context.CancelCauseFunc) *BackupStream {
	pr := m.primary()
	b := pr.Backups
	if s == membership.InSync {
		pr.peers().AddInSync(memberOf(name))
	}
	bs := &BackupStream{Member: memberOf(name), Primary: pr, out: newSendQueue[pb.ReplicateResponse](nil, cancelStream),
		peer: b.tracker.Connect(membership.Hello{Member: memberOf(name)}, b.input()), maxQueued: MaxQueueBytes}
	b.streams = append(b.streams, bs)
	if s == membership.Required {
		bs.report(membership.Report{Restored: true})
		_, _ = b.tracker.Acknowledge(bs.peer, membership.Ack{UpTo: bs.peer.Received(), HasClients: true}, m.floor())
	}
	return bs
}

// report passes a heartbeat to the tracker.
func (bs *BackupStream) report(r membership.Report) {
	m := bs.Primary.m
	bs.Primary.Backups.tracker.Report(bs.peer, r, m.Executor.Executed(), m.runTime())
}

func wantCode(t *testing.T, err error, code codes.Code) {
	t.Helper()
	if status.Code(err) != code || errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want %v", err, code)
	}
}

// defaults holds the timeouts of a group with the default failure timeout.
var defaults timeouts.Set

// run executes t as entry o.
func run(t *executor.Turn, o orderstate.OrderInfo) {
	defer t.Unlock()
	ctx := context.Background()
	if err := errors.Join(t.Lock(ctx, ctx), t.Enter(ctx)); err != nil {
		panic(err)
	}
	t.Begin(o)
	t.Run()
}

// skip executes o like a control entry, so a request runs no handler.
func (m *State) skip(o orderstate.OrderInfo) { run(m.Executor.NewControlTurn(o.Kind), o) }

// executeControl is like skip at the primary. The caller must hold mu.
func (m *State) executeControl(o orderstate.OrderInfo) {
	if o.Kind == orderstate.Expire {
		m.forgetSession(o.Session)
	}
	m.skip(o)
	m.finishTurn()
}
