package scenario

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests combine moves with restored, replaced and drained groups, and with slow handlers.

var withDisks = understudytest.Journals(disks.Sync)

// newMover returns a mover that is closed when the test ends. Its adoptions send the unsent calls.
func (g *rowGroup) newMover(drained ...string) *mover.Mover {
	return g.newMoverFor(mover.SendCalls, drained...)
}

func (g *rowGroup) newMoverFor(unsent mover.UnsentCalls, drained ...string) *mover.Mover {
	m := mover.New(mover.Config{Service: "test", Store: g.Store(), Drained: drained, UnsentCalls: unsent,
		Dial: func(r election.Replica) (*grpc.ClientConn, error) {
			return grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithContextDialer(g.Network().Dialer("mover")),
				grpc.WithTransportCredentials(insecure.NewCredentials()))
		}})
	g.t.Cleanup(m.Close)
	return m
}

// save takes a snapshot, and returns a function that destroys the group and restores the snapshot.
func (s shard) save() (restore func()) {
	s.t.Helper()
	file, err := saveSnapshot(s.t, s.Cluster, false)
	mustSucceed(s.t, err)
	return func() {
		s.t.Helper()
		s.restartEmpty()
		mustSucceed(s.t, restoreSnapshot(s.t, s.Cluster, file))
	}
}

// replace destroys the group and starts an empty one.
func (s shard) replace() {
	s.t.Helper()
	s.restartEmpty()
	_, err := adminOf(s.t, s.Cluster, 0).ReplaceGroup(s.t.Context(),
		&pb.ReplaceGroupRequest{Group: s.name, Replaces: s.View().Group.ID})
	mustSucceed(s.t, err)
}

func (s shard) adoptAll(drained ...string) {
	s.t.Helper()
	_, err := s.newMover(drained...).Adopt(s.t.Context(), s.name)
	mustSucceed(s.t, err)
}

// recordOf returns the group's record of a key's slot, or nil.
func (s shard) recordOf(key string) *pb.Slot {
	for _, record := range s.get().GetSlots() {
		if record.GetId() == uint32(slot.Of(key)) {
			return record
		}
	}
	return nil
}

func wantErrorText(t *testing.T, err error, text string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), text) {
		t.Errorf("got %v, want an error with %q", err, text)
	}
}

func TestShardsMoveTheLargestRow(t *testing.T) {
	withShards(t, func(t *testing.T, a, b shard) {
		const size = tables.MaxValue - 5 // the field's tag and length
		largeReplies := grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(2 * size))
		a.conn = a.Dial("a-large", largeReplies)
		b.conn = b.Dial("b-large", largeReplies)
		key := strings.Repeat("k", tables.MaxKey)
		a.want(rowsRun, key, fmt.Sprint("fill:", size), strings.Repeat("x", size))
		a.moveTo(b, slotsOf(key, 2))
		b.want(rowsGet, key, "", strings.Repeat("x", size))
	})
}

func TestShardsFireOverdueTimersInOrder(t *testing.T) {
	withShards(t, func(t *testing.T, a, b shard) {
		a.want(rowsRun, "k", "timer:add:1", "")
		time.Sleep(80 * time.Millisecond)
		a.want(rowsRun, "k", "timer:add:2", "")
		mustSucceed(t, a.cedeTo(b, slotsOf("k", 2)))
		chunk := a.export(slotsOf("k", 2))[0]
		chunk.Last = false
		finish := b.beginInstall(chunk)
		time.Sleep(30 * time.Millisecond) // the first timer is due
		go func() { _, _ = b.call(time.Minute, rowsAll, "k", "hold") }()
		time.Sleep(time.Second) // the second is due, and waits for the keys
		time.AfterFunc(time.Second, b.release)
		mustSucceed(t, finish(&pb.SlotChunk{Index: 1, Last: true}))
		time.Sleep(time.Second)
		b.want(rowsGet, "k", "", "12")
	})
}

func TestShardsMoveASlotWithSlowHandlers(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, _, b shard) {
		ctx, stop := context.WithCancel(t.Context())
		var callers sync.WaitGroup
		for i := range 5 { // some handler always has more than 3 s left
			callers.Go(func() {
				for ctx.Err() == nil {
					g.want(rowsRun, fmt.Sprint("a/", i), "sleep:5s", "")
				}
			})
			time.Sleep(time.Second)
		}
		err := g.newMover().Run(ctx, mover.To(b.name, []int{int(slot.Of("a"))}), b.name)
		stop()
		callers.Wait()
		mustSucceed(t, err)
	})
}

func TestShardsExplainACedeThatTimesOut(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, _, b shard) {
		g.want(rowsRun, "a/1", "timer:hold", "")
		time.Sleep(time.Second)
		err := g.newMover().Run(t.Context(), mover.To(b.name, []int{int(slot.Of("a"))}), b.name)
		wantErrorText(t, err, "running handlers")
		g.want(rowsRun, "a/2", "add:1", "1")
	})
}

// passThrough moves a key to another shard by way of a third, which it drains and stops.
func (g *rowGroup) passThrough(key string, to shard) (drained shard) {
	drained = g.addShard("drained")
	drained.TakeKeys(understudy.Path(key))
	to.TakeKeys(understudy.Path(key))
	drained.Drain()
	drained.Kill(0)
	drained.Kill(1)
	return drained
}

func TestShardsIgnoreTheHintOfAnEarlierOwner(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		g.passThrough("a", b)
		g.want(rowsRun, "a", "add:1", "1")
		mustSucceed(t, g.conn.Invoke(t.Context(), rowsRun, &rowScript{Name: "add:2", Oneofs: []string{"a"}},
			new(script), transport.CallGroup(a.name)))
		g.want(rowsGet, "a", "", "12")
	})
}

func TestShardsAdoptSlotsThatPassedThroughADrainedGroup(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, _, b shard) {
		drained := g.passThrough("a", b)
		b.replace()
		_, err := g.newMover().Adopt(t.Context(), b.name)
		wantErrorText(t, err, "--drained "+drained.name)
		_, err = g.newMover("test.a").Adopt(t.Context(), b.name)
		wantErrorText(t, err, "test.a is in the shard map")
		b.adoptAll(drained.name)
		g.conn = g.Dial("new-client")
		g.want(rowsRun, "a", "add:1", "1")
		g.Balance()
	}, withDisks)
}

func TestShardsAdoptionClearsHints(t *testing.T) {
	for name, before := range map[string]func(a shard){
		"at once": func(shard) {},
		"after a mover crashed before it updated the map": func(a shard) {
			mustSucceed(a.t, a.adopt(slotsOf("a", 1<<32)))
			var others []*pb.Slot
			for _, s := range a.get().GetSlots() {
				if s.GetState() == pb.SlotState_SLOT_STATE_SUSPENDED {
					others = append(others, &pb.Slot{Id: s.GetId(), Generation: 1 << 32})
				}
			}
			mustSucceed(a.t, a.adopt(others))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRouting(t, func(t *testing.T, g *rowGroup, a, _ shard) {
				drained := g.addShard("drained")
				drained.TakeKeys("a")
				restore := a.save()
				drained.Drain()
				a.TakeKeys("a")
				drained.Kill(0)
				drained.Kill(1)
				restore()
				g.conn = g.Dial("new-client")
				if _, err := g.call(time.Second, rowsGet, "a", ""); err == nil { // a names the drained group
					t.Error("a slot without an owner was served")
				}
				before(a)
				a.adoptAll(drained.name)
				time.Sleep(time.Second)
				g.want(rowsRun, "a", "add:1", "1")
			}, withDisks)
		})
	}
}

func TestShardsNeverAdoptAPartialCopy(t *testing.T) {
	// receiveHalf leaves the slot of k ceded by a, and b with some of its rows.
	receiveHalf := func(a, b shard) (install func() error) {
		a.cedeKey("k", b)
		moving := slotsOf("k", a.recordOf("k").GetGeneration())
		chunks := a.export(moving)
		finish := b.beginInstall(chunks[:2]...)
		time.Sleep(100 * time.Millisecond)
		return func() error { return finish(chunks[2:]...) }
	}
	t.Run("restored source", func(t *testing.T) {
		withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
			a.TakeKeys("k")
			a.fill()
			restore := a.save()
			install := receiveHalf(a, b)
			restore()
			a.adoptAll()
			if install() == nil {
				t.Error("the interrupted installation has completed after the adoption")
			}
			if id := slot.Of("k"); a.get().GetSizes()[id] < 1<<20 || b.get().GetSizes()[id] != 0 {
				t.Error("the source has lost its copy, or the target has kept a part")
			}
			g.conn = g.Dial("new-client")
			g.want(rowsGet, "k/9", "", strings.Repeat("x", 65536))
		}, withDisks)
	})
	t.Run("restored target", func(t *testing.T) {
		withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
			a.TakeKeys("k")
			a.fill()
			install := receiveHalf(a, b)
			restore := b.save()
			mustSucceed(t, install())
			mustSucceed(t, g.newMover().Run(t.Context(), nil))
			restore()
			b.adoptAll()
			g.conn = g.Dial("new-client")
			g.want(rowsRun, "k/0", "add:1", "1")
		}, withDisks)
	})
}

func TestShardsKeepTheOnlyCopyOfARestoredSlot(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		g.want(rowsRun, "a", "add:1", "1")
		a.cedeKey("a", b)
		restore := a.save()
		a.TakeKeys("a") // completes the move, and reverses it
		restore()
		mustSucceed(t, g.newMover().Run(t.Context(), nil))
		a.adoptAll()
		g.conn = g.Dial("new-client")
		g.want(rowsGet, "a", "", "1")
	}, withDisks)
}

func TestShardsDoNotRepeatAMoveWhileTheOwnerIsSilent(t *testing.T) {
	for name, moveOn := range map[string]func(b, c shard){
		"the map names the owner": func(_, c shard) { c.TakeKeys("a") },
		"the mover crashed before it updated the map": func(b, c shard) {
			b.TakeKeys("a")
			b.cedeKey("a", c)()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
				c := g.addShard("c")
				c.TakeKeys("c")
				a.cedeKey("a", b)
				restore := a.save()
				moveOn(b, c)
				restore()
				b.replace()
				c.PowerCut(0, 1)
				wantErrorText(t, g.newMover().Run(t.Context(), nil), c.name)
				if record := b.recordOf("a"); record != nil {
					t.Errorf("b has %v, although c owns the slot", record)
				}
			}, withDisks)
		})
	}
}

func TestShardsForwardToOthersWhileOneIsReplaced(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		stock := g.withConn(a.DialStock("stock", []int{1}))
		stock.want(rowsRun, "b", "add:1", "1")
		edit := g.open(stock.conn, rowsEdit, "a").send("add:1").want("1")
		b.replace()
		b.adoptAll()
		for range 2 { // these report the loss of b's state
			_, _ = stock.call(time.Second, rowsGet, "b", "")
		}
		stock.want(rowsRun, "b", "add:2", "2")
		time.Sleep(5 * time.Second)
		edit.send("add:2").want("12")
	}, withDisks, eachReplica(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
}

// A deployment may repeat shards init, which must not pre-empt the restore of a lost group.
func TestShardsInitGivesAReplacedGroupNoSlots(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, _, b shard) {
		b.replace()
		wantErrorText(t, g.newMover().Init(t.Context()), "understudyctl shards adopt")
		if slots := b.get().GetSlots(); len(slots) > 0 {
			t.Errorf("the empty group has %d slots", len(slots))
		}
	}, withDisks)
}

func TestShardsAdoptFindsAnOwnerThatTheMapOmits(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, _, b shard) {
		outdated := g.Store().State("test").ShardMap
		c := g.addShard("c")
		c.TakeKeys("b")
		outdated.Version = g.Store().State("test").ShardMap.Version + 1
		mustSucceed(t, g.Store().Client("test").SetShardMap(t.Context(), outdated))
		b.replace()
		b.adoptAll()
		if record := b.recordOf("b"); record != nil {
			t.Errorf("b has %v, although c owns the slot", record)
		}
	}, withDisks)
}
