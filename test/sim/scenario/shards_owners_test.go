package scenario

import (
	"context"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// These tests try to give a slot two owners with groups or a store that have lost a move.

// lazyStream opens its stream when the first message is sent.
type lazyStream struct {
	grpc.ClientStream
	open func() grpc.ClientStream
}

func (s *lazyStream) SendMsg(m any) error {
	if s.ClientStream == nil {
		s.ClientStream = s.open()
	}
	return s.ClientStream.SendMsg(m)
}

// takeWithPause moves the key "a" to s with a mover that calls pause once it holds the exported
// data, and then sends that data to the current primary.
func (s shard) takeWithPause(pause func()) {
	paused := false
	open := func() grpc.ClientStream {
		paused = true
		pause()
		stream, err := s.admin().InstallSlots(s.t.Context())
		mustSucceed(s.t, err)
		return stream
	}
	intercept := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
		next grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		if method == pb.Admin_InstallSlots_FullMethodName && !paused {
			return &lazyStream{open: open}, nil
		}
		return next(ctx, desc, conn, method, opts...)
	}
	s.takeWith(grpc.WithStreamInterceptor(intercept))
}

// takeWithEarlyPause is like takeWithPause, but the mover calls pause after its survey.
func (s shard) takeWithEarlyPause(pause func()) {
	pause = sync.OnceFunc(pause)
	s.takeWith(grpc.WithUnaryInterceptor(func(ctx context.Context, method string, req, resp any,
		conn *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		if get, ok := req.(*pb.GetShardRequest); ok && !get.GetSizes() {
			pause()
		}
		return next(ctx, method, req, resp, conn, opts...)
	}))
}

// takeWith makes one attempt to move the key "a" to s, and then completes any interrupted move.
func (s shard) takeWith(option grpc.DialOption) {
	m := mover.New(mover.Config{Service: "test", Store: s.Store(),
		Dial: func(r election.Replica) (*grpc.ClientConn, error) {
			return grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithContextDialer(s.Network().Dialer("mover")),
				grpc.WithTransportCredentials(insecure.NewCredentials()), option)
		}})
	defer m.Close()
	planned := false
	mustSucceed(s.t, m.Run(s.t.Context(), func(l *mover.Layout) ([]mover.Move, error) {
		if planned {
			return nil, nil
		}
		planned = true
		return mover.To(s.name, []int{int(slot.Of("a"))})(l)
	}, s.name))
}

// wantOnlyOwner checks that s serves the key "a", and that none of the others does.
func (s shard) wantOnlyOwner(others ...shard) {
	s.t.Helper()
	for _, g := range append(others, s) {
		record := g.recordOf("a")
		if owns := record.GetState() == pb.SlotState_SLOT_STATE_OWNED; owns != (g.name == s.name) {
			s.t.Errorf("%s has the record {%v}, but the only owner must be %s", g.name, record, s.name)
		}
	}
}

func TestPausedMoverGivesASlotNoSecondOwner(t *testing.T) {
	for name, test := range map[string]func(a, b, c shard){
		"the target passes the slot to a third group and is restored": func(a, b, c shard) {
			restore := b.save()
			b.takeWithPause(func() {
				c.TakeKeys("a")
				restore()
			})
			c.wantOnlyOwner(a, b)
		},
		"the source is restored and adopts the slot": func(a, b, _ shard) {
			restore := a.save()
			b.takeWithPause(func() {
				restore()
				a.adoptAll()
			})
			a.wantOnlyOwner(b)
		},
		"the source is replaced and installs the slot again": func(a, b, c shard) {
			a.cedeKey("a", b)
			restore := a.save()
			b.TakeKeys("a")
			c.takeWithPause(func() {
				restore()
				b.replace()
				mustSucceed(a.t, a.newMover().Run(a.t.Context(), nil))
			})
			b.wantOnlyOwner(a, c)
		},
		"another mover makes the same move first": func(a, b, c shard) {
			b.takeWithEarlyPause(func() {
				a.cedeKey("a", b)
				restore := a.save()
				c.TakeKeys("a")
				restore()
				b.replace()
			})
			c.wantOnlyOwner(a, b)
		},
		"the target only fails over": func(a, b, _ shard) {
			b.takeWithPause(func() { b.replacePrimary() })
			b.wantOnlyOwner(a)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRouting(t, func(_ *testing.T, g *rowGroup, a, b shard) { test(a, b, g.addShard("c")) }, withDisks)
		})
	}
}

func TestInterruptedMoveFindsAnOwnerThatTheMapOmits(t *testing.T) {
	for name, before := range map[string]func(t *testing.T, b, c shard){
		"at once":           func(*testing.T, shard, shard) {},
		"after an adoption": func(_ *testing.T, b, _ shard) { b.adoptAll() },
		"after the owner was silent": func(t *testing.T, b, c shard) {
			c.PowerCut(0, 1)
			wantErrorText(t, b.newMover().Run(t.Context(), nil), "--drained "+c.name)
			c.Start(0)
			c.Start(1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
				outdated := g.Store().State("test").ShardMap
				c := g.addShard("c")
				a.cedeKey("a", b)
				restore := a.save()
				c.TakeKeys("a")
				restore()
				b.replace()
				outdated.Version = g.Store().State("test").ShardMap.Version + 1
				mustSucceed(t, g.Store().Client("test").SetShardMap(t.Context(), outdated))
				before(t, b, c)
				mustSucceed(t, g.newMover().Run(t.Context(), nil))
				c.wantOnlyOwner(a, b)
				if owner := g.Store().State("test").ShardMap.Owner(int(slot.Of("a"))); owner != c.name {
					t.Errorf("the map assigns the slot to %s", owner)
				}
			}, withDisks)
		})
	}
}

func TestInterruptedMoveToAServingGroupIgnoresDrainedGroups(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		g.passThrough("a", a)
		a.cedeKey("a", b)
		mustSucceed(t, g.newMover().Run(t.Context(), nil))
		b.wantOnlyOwner(a)
	})
}
