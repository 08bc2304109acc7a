package membership

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// write orders an entry that all replicas hold in memory. The disks of the primary and of the
// backups b and c are then behind by the given numbers of entries.
func (g *group) write(behind ...orderstate.OrderNum) {
	g.order.OrderBarrier(0)
	last := g.order.Last()
	g.order.SetDurable(1, last-min(behind[0], last))
	for i, name := range []string{"b", "c"} {
		g.Report(g.peer(name), Report{Restored: true}, 0, g.in.Now)
		_, _ = g.Acknowledge(g.peer(name), Ack{UpTo: last - min(behind[i+1], last), Held: last}, g.in.Floor)
	}
	g.UpdateQuorum(g.in.Floor, g.in.Now)
}

func (g *group) evictions() []Action {
	return slices.DeleteFunc(g.CheckMembers(g.in).Actions, func(a Action) bool { return a.Kind != Evict })
}

func TestOnlyGrowingLagEvictsAMember(t *testing.T) {
	t.Parallel()
	for _, grows := range []bool{false, true} {
		g := newGroup(t, Floor{MinInSync: 2, JournalsMayLag: true}, "b", "c")
		g.in.MaxLogEntries = 1000
		var evicted []Action
		for n := orderstate.OrderNum(0); n < 200 && len(evicted) == 0; n++ {
			g.in.Now += 100 * ms
			if grows {
				g.write(0, 0, n/4) // the disk has three quarters of the required throughput
			} else {
				g.write(0, 0, 15) // it has a latency of 1.5 s
			}
			evicted = g.evictions()
		}
		if got := len(evicted) == 1 && errors.Is(evicted[0].Cause, ErrFallingBehind); got != grows {
			t.Errorf("lag grows: %v; evictions: %v", grows, evicted)
		}
	}
}

func TestLoweredFloorKeepsMembersUntilThePrimaryHasEveryWrite(t *testing.T) {
	t.Parallel()
	g := newGroup(t, Floor{MinInSync: 2, JournalsMayLag: true}, "b", "c")
	g.write(1, 0, 0)
	if g.Quorum() != 1 {
		t.Fatalf("Quorum() = %d, want 1", g.Quorum())
	}
	g.in.Floor.MinInSync = 1
	g.in.Now += time.Second
	if evicted := g.evictions(); len(evicted) > 0 {
		t.Errorf("evicted the only copies: %v", evicted)
	}
	g.order.SetDurable(1, 1)
	if len(g.evictions()) != 2 {
		t.Error("both failed members must leave together")
	}
}

// The store may list only the primary and b, and b then takes over without a second log.
func TestAbandonedJoinerIsNoThirdReplica(t *testing.T) {
	t.Parallel()
	g := newGroup(t, Floor{MinInSync: 2, JournalsMayLag: true, QuorumCommit: true}, "b")
	joiner := g.Connect(Hello{Member: member("c")}, g.in)
	g.order.Require(joiner.ID)
	g.BeginAdd(joiner)
	g.write(0, 1, 0)
	g.Disconnect(joiner, g.in.Now)
	g.AbandonAdd(joiner, true)

	g.UpdateQuorum(g.in.Floor, g.in.Now)
	if g.Quorum() != 0 {
		t.Errorf("Quorum() = %d, but b lacks that entry", g.Quorum())
	}
	if g.SkipsSlowestBackup(g.in.Floor) {
		t.Error("read rounds do not wait for b")
	}
	if g.hasCopiesWithout(func(p *Peer) bool { return p != joiner }, g.in.Floor) {
		t.Error("the joiner's copy justifies the eviction of b")
	}

	// If the joiner reconnects, the primary repeats the write.
	g.Connect(Hello{Member: member("c")}, g.in)
	if !slices.Contains(g.Peers.UnresolvedEvictions(), joiner.Member) {
		t.Error("the primary does not add the joiner again")
	}
	joiner.SetEvictionUnknown(false)
	g.UpdateQuorum(g.in.Floor, g.in.Now)
	if g.Quorum() != 1 {
		t.Errorf("Quorum() = %d after the store has listed the joiner, want 1", g.Quorum())
	}
}

// The joiner would be one of two members, and would take over without a second log.
func TestLastMembersStayUntilTheJoinerHasEveryWrite(t *testing.T) {
	t.Parallel()
	t.Run("disk quorum", func(t *testing.T) { testLastMembersStay(t, false) })
	t.Run("quorum commit", func(t *testing.T) { testLastMembersStay(t, true) })
}

func testLastMembersStay(t *testing.T, quorumCommit bool) {
	g := newGroup(t, Floor{MinInSync: 2, JournalsMayLag: true, QuorumCommit: quorumCommit}, "b", "c")
	joiner := g.Connect(Hello{Member: member("d")}, g.in)
	g.order.Require(joiner.ID)
	g.BeginAdd(joiner)
	g.write(0, 0, 0)
	_, _ = g.Acknowledge(joiner, Ack{Held: 1}, g.in.Floor) // its disk is slow
	g.UpdateQuorum(g.in.Floor, g.in.Now)
	if g.Quorum() != 1 {
		t.Fatalf("Quorum() = %d, want 1", g.Quorum())
	}

	g.in.Floor.MinInSync = 1
	isMember := func(p *Peer) bool { return p != joiner }
	if g.hasCopiesWithout(isMember, g.in.Floor) {
		t.Error("both members may leave, although the joiner lacks an acknowledged write")
	}

	_, _ = g.Acknowledge(joiner, Ack{UpTo: 1, Held: 1}, g.in.Floor)
	if !g.hasCopiesWithout(isMember, g.in.Floor) {
		t.Error("the members must stay, although the joiner has caught up")
	}
}
