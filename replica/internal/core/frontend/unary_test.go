package frontend

import (
	"context"
	"testing"
	"time"
	"unsafe"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// A call and its 8-byte malloc header must fit in the 896-byte size class. The next class is 1024.
func TestCallFitsAllocationSizeClass(t *testing.T) {
	t.Parallel()
	if size := unsafe.Sizeof(call{}); size > 896-8 {
		t.Errorf("call has %d bytes, want at most 888", size)
	}
}

// Copying replies and hashing requests is needed only if the user has interceptors.
func TestCheckDetectsUserInterceptors(t *testing.T) {
	t.Parallel()
	pass := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		return next(ctx, req)
	}
	for option, want := range map[grpc.ServerOption]bool{
		grpc.EmptyServerOption{}: false, grpc.UnaryInterceptor(pass): true, grpc.ChainUnaryInterceptor(pass): true,
	} {
		s := New(Config{}, executor.NewApp(nil, logs.Default(), clock.System()), logs.Default(), nil)
		gs := grpc.NewServer(grpc.ChainUnaryInterceptor(s.UnaryInterceptor()), option)
		_, err := s.Check(gs)
		gs.Stop()
		if err != nil || s.onlyInterceptor.Load() == want || s.app.BindReplies != want {
			t.Errorf("Check = %v with BindReplies = %v, want %v", err, s.app.BindReplies, want)
		}
	}
}

// startPrimary returns a primary of app without backups, which serves until the test ends.
func startPrimary(tb testing.TB, app *executor.App) *member.State {
	ctx, end := context.WithCancelCause(tb.Context())
	tb.Cleanup(func() { end(nil) })
	now := clock.System()
	limit := budget.New(128 << 20)
	m := member.New(ctx, end, member.Config{
		Self: election.Member{Name: "a", Incarnation: 1}, Clock: now, Wall: time.Now, Log: logs.Default(),
		Store:    storeguard.New(memory.NewStore().Client("test")),
		Executor: executor.New(app, limit),
		Memory:   limit, Stats: new(member.Stats), Quarantine: new(member.Quarantine),
	})
	m.Executor.SetEffectLog(m)
	l, err := m.Bootstrap(election.Group{ID: 7, Protocol: wire.Protocol}, make([]byte, 32), 1)
	if err != nil {
		tb.Fatal(err)
	}
	l.Confirm(now()+time.Hour, true)
	if _, _, err := l.StartServing(tb.Context()); err != nil {
		tb.Fatal(err)
	}
	return m
}

// BenchmarkUnaryProcess measures admission, ordering and execution at a primary without backups.
func BenchmarkUnaryProcess(b *testing.B) {
	app := executor.NewApp(nil, logs.Default(), clock.System())
	m := startPrimary(b, app)
	ctx := m.Context()
	stream, err := m.NewSessionStream(&pb.Hello{Nonce: make([]byte, 16)}, admission.User{}, 0, nil)
	if err == nil {
		err = stream.Attach(b.Context())
	}
	if err != nil {
		b.Fatal(err)
	}
	welcome := stream.Next().GetWelcome()
	stream.Detach()
	reply := new(emptypb.Empty)
	invocation := executor.Invocation{
		Method:  executor.NewMethod("/a.B/C", nil, nil, executor.ChainInterceptors(nil)),
		Req:     reply,
		Handler: func(context.Context, any) (any, error) { return reply, nil },
	}
	app.Register(invocation.Method)
	payload := make([]byte, 100)
	carrier := rpcCarrier{server: new(Server)}
	b.ReportAllocs()
	for n := uint64(1); b.Loop(); n++ {
		c := &call{carrier: carrier, invocation: invocation}
		c.header = wire.Header{Session: orderstate.Session(welcome.GetSession()), SeqNum: orderstate.SeqNum(n),
			Outstanding: 1, DestEpoch: 1,
			Token: welcome.GetToken(), HeldUpTo: orderstate.OrderNum(n)}
		c.request = payload
		if _, err := c.process(ctx, m, reply, c.turn); err != nil {
			b.Fatal(err)
		}
	}
}
