package electiontest

import (
	"context"
	"errors"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

var contract = []testCase{
	{"no group", noGroup},
	{"create", create},
	{"concurrent creates have one winner", createHasOneWinner},
	{"create needs a live registration", createNeedsLiveRegistration},
	{"create replaces a dead group", replaceGroup},
	{"elect", elect},
	{"concurrent elections have one winner", electHasOneWinner},
	{"elect requires in-sync membership", electNeedsInSync},
	{"elect needs a live registration", electNeedsLiveRegistration},
	{"elect needs the lease of this registration", electNeedsThisLease},
	{"elect removes only the incarnation that was primary", electRemovesOnlyFormer},
	{"epochs grow within a group", epochsGrow},
	{"add and remove in-sync members", inSync},
	{"deposed primary cannot change the in-sync set", inSyncDeposed},
	{"concurrent in-sync changes", inSyncConcurrently},
	{"in-sync set distinguishes incarnations", inSyncIncarnations},
	{"a cursor follows the writes", cursorFollowsWrites},
	{"a cursor belongs to one handle", cursorOfAnotherHandle},
	{"failover: a join precedes the election", electionAfterJoin},
	{"failover: the candidate is evicted", electionAfterEviction},
	{"failover: the candidate is deregistered", electionAfterDeregistration},
	{"failover: another candidate wins", electionAfterElection},
	{"failover: another write precedes the eviction", evictionAfterOtherWrite},
	{"failover: another election precedes the eviction", evictionAfterDeposition},
	{"failover: unknown outcomes", failoverWithUnknownOutcomes},
	{"failover: rollback before the election", rollbackBeforeElection},
	{"failover: rollback of the election", rollbackBeforeEviction},
	{"failover: rollback within the new epoch", rollbackKeepsTheEpoch},
	{"failover: rollback of the eviction", rollbackAfterEviction},
	{"handover", handover},
	{"handover needs a successor", handoverNeedsASuccessor},
	{"handover races with election", handoverOrElection},
	{"handover raises the protocol", handoverRaisesTheProtocol},
	{"recovered replica is elected", electRecoveredReplica},
	{"creation is allowed once", allowCreateOnce},
	{"skipped entries are stored", skippedEntries},
	{"only an in-sync member sets the watermark", watermark},
	{"the mark of a forced recovery outlasts its primary", forcedRecovery},
	{"the shard map is compared and swapped", shardMap},
	{"a delayed shard map is rejected", delayedShardMap},
	{"the shard map outlives the group", shardMapOutlivesGroup},
	{"repair", repair},
	{"repair of an empty store", repairEmptyStore},
	{"unknown outcome of create", unknownCreate},
	{"unknown outcome of elect", unknownElect},
	{"unknown outcome of add", unknownAdd},
	{"delayed add of an old incarnation", unknownAddOfOldIncarnation},
	{"unknown outcome of remove", unknownRemove},
	{"unknown outcome of handover", unknownHandover},
	{"a transaction invalidates a delayed one of another kind", unknownOfAnotherKind},
	{"delayed replacement fails if a former member registers", unknownReplace},
	{"unknown outcome of register", unknownRegister},
	{"name taken", nameTaken},
	{"concurrent registrations have one winner", registerHasOneWinner},
	{"concurrent displacements have one winner", displaceHasOneWinner},
	{"name displaced", nameDisplaced},
	{"name taken during a partition and reclaimed", nameTakenDuringPartition},
	{"same incarnation registers again", sameIncarnation},
	{"close", closeRegistration},
	{"close during a partition", closeDuringPartition},
	{"lease lost and replaced", leaseReplaced},
	{"watch", watch},
	{"watch is coalesced", watchCoalesced},
	{"watch survives a partition", watchSurvivesPartition},
	{"address outlives the registration", addressOutlivesRegistration},
	{"store unavailable", storeUnavailable},
	{"groups are isolated", groupsAreIsolated},
	{"invalid arguments", invalidArguments},
}

func noGroup(t *testing.T, h *harness) {
	c := h.Client(t, group)
	s := read(t, h.ctx, c)
	if s.Revision <= 0 {
		t.Errorf("the empty store has revision %d, want a positive one", s.Revision)
	}
	s.Revision = 0
	if !reflect.DeepEqual(s, election.State{}) {
		t.Errorf("the empty store has %+v, want the zero State", s)
	}
	if m, epoch, err := c.Primary(h.ctx); !m.IsZero() || epoch != 0 || err != nil {
		t.Errorf("Primary without a group = %v, %d, %v; want zero values", m, epoch, err)
	}
	n := h.node(t, "a", 1)
	_, err := n.Elect(h.ctx, n.self, 0, false)
	wantErr(t, "Elect without a group", err, election.ErrElectionLost)
	wantErr(t, "AddInSync without a group", n.AddInSync(h.ctx, 0, n.me), election.ErrDeposed)
	wantErr(t, "RemoveInSync without a group", n.RemoveInSync(h.ctx, 0, n.me), election.ErrDeposed)
}

func create(t *testing.T, h *harness) {
	n := h.node(t, "a", 1)
	before := n.read()
	if want := []election.Replica{replica(n.me)}; !slices.Equal(before.Replicas, want) {
		t.Errorf("replicas are %v, want %v", before.Replicas, want)
	}
	epoch := n.create()
	s := n.read()
	if s.Group != testGroup {
		t.Errorf("group is %+v, want %+v", s.Group, testGroup)
	}
	wantPrimary(t, s, n.me, epoch)
	wantInSync(t, s, n.me)
	if epoch <= uint64(before.Revision) || s.Revision < int64(epoch) {
		t.Errorf("epoch %d is not between revisions %d and %d", epoch, before.Revision, s.Revision)
	}
	m, e, err := n.Primary(h.ctx)
	if m != n.me || e != epoch || err != nil {
		t.Errorf("Primary = %v, %d, %v, want %v in %d", m, e, err, n.me, epoch)
	}
	_, err = n.Create(h.ctx, election.Group{ID: 2}, n.self)
	wantErr(t, "Create again", err, election.ErrExists)
	if again := n.read(); again.Group != testGroup {
		t.Errorf("a second Create changed the group to %+v", again.Group)
	}
}

// race runs f concurrently for all nodes.
func race(nodes []*node, f func(i int, n *node)) {
	var wg sync.WaitGroup
	start := make(chan struct{})
	for i, n := range nodes {
		wg.Go(func() {
			<-start
			f(i, n)
		})
	}
	close(start)
	wg.Wait()
}

// wantOneWinner checks that one call succeeded and the rest returned want. It returns the winner's
// index.
func wantOneWinner(t *testing.T, call string, errs []error, want error) int {
	t.Helper()
	winner := -1
	for i, err := range errs {
		switch {
		case err != nil:
			wantErr(t, call, err, want)
		case winner >= 0:
			t.Errorf("%s succeeded for both node %d and node %d", call, winner, i)
		default:
			winner = i
		}
	}
	if winner < 0 {
		t.Fatalf("%s failed on every node", call)
	}
	return winner
}

func createHasOneWinner(t *testing.T, h *harness) {
	nodes := []*node{h.node(t, "a", 1), h.node(t, "b", 2), h.node(t, "c", 3)}
	epochs := make([]uint64, len(nodes))
	errs := make([]error, len(nodes))
	race(nodes, func(i int, n *node) {
		epochs[i], errs[i] = n.Create(h.ctx, election.Group{ID: n.me.Incarnation}, n.self)
	})
	w := wantOneWinner(t, "Create", errs, election.ErrExists)
	s := nodes[0].read()
	wantPrimary(t, s, nodes[w].me, epochs[w])
	wantInSync(t, s, nodes[w].me)
	if s.Group.ID != nodes[w].me.Incarnation {
		t.Errorf("group %v was not created by the primary %v", s.Group, s.Primary)
	}
}

func createNeedsLiveRegistration(t *testing.T, h *harness) {
	n := h.node(t, "a", 1)
	if err := n.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	_, err := n.Create(h.ctx, testGroup, n.self)
	wantErr(t, "Create by a closed registration", err, election.ErrNotRegistered)
	if s := n.read(); !s.Group.IsZero() || !s.Primary.IsZero() || len(s.InSync) > 0 {
		t.Errorf("a failed Create changed the state to %+v", s)
	}
}

func elect(t *testing.T, h *harness) {
	nodes, first := h.bootstrap(t, "a", "b", "c")
	a := nodes[0]
	b := nodes[1]
	c := nodes[2]
	before := a.read()
	second := b.elect(first)
	if second <= uint64(before.Revision) {
		t.Errorf("epoch %d is not above revision %d", second, before.Revision)
	}
	s := a.read()
	wantPrimary(t, s, b.me, second)
	wantInSync(t, s, b.me, c.me)
	m, e, err := c.Primary(h.ctx)
	if m != b.me || e != second || err != nil {
		t.Errorf("Primary = %v, %d, %v, want %v in %d", m, e, err, b.me, second)
	}
	_, err = c.Elect(h.ctx, c.self, first, false)
	wantErr(t, "Elect in an old epoch", err, election.ErrElectionLost)
	_, err = b.Elect(h.ctx, b.self, second, false)
	wantErr(t, "Elect by the primary", err, election.ErrPrimary)
	_, err = a.Elect(h.ctx, a.self, second, false)
	wantErr(t, "Elect by the former primary", err, election.ErrNotInSync)
	wantPrimary(t, a.read(), b.me, second)
	third := c.elect(second)
	s = a.read()
	wantPrimary(t, s, c.me, third)
	wantInSync(t, s, c.me)
}

func electHasOneWinner(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b", "c", "d")
	for range 5 {
		// Each round adds the former primary back, so that three nodes always compete.
		var racers []*node
		s := nodes[0].read()
		for _, n := range nodes {
			if n.me != s.Primary {
				racers = append(racers, n)
			}
		}
		epochs := make([]uint64, len(racers))
		errs := make([]error, len(racers))
		race(racers, func(i int, n *node) { epochs[i], errs[i] = n.Elect(h.ctx, n.self, epoch, false) })
		w := wantOneWinner(t, "Elect", errs, election.ErrElectionLost)
		if epochs[w] <= epoch {
			t.Fatalf("epoch = %d, want more than %d", epochs[w], epoch)
		}
		former := s.Primary
		epoch = epochs[w]
		s = nodes[0].read()
		wantPrimary(t, s, racers[w].me, epoch)
		if s.IsInSync(former) || len(s.InSync) != 3 {
			t.Errorf("InSync = %v, want 3 members without the former primary %v", s.InSync, former)
		}
		racers[w].add(epoch, former)
	}
}

func electNeedsInSync(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	d := h.node(t, "d", 4)
	_, err := d.Elect(h.ctx, d.self, epoch, false)
	wantErr(t, "Elect by a replica that was never in sync", err, election.ErrNotInSync)

	// A new incarnation of b does not inherit in-sync membership.
	if err := nodes[1].self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	again := h.node(t, "b", 0xbb)
	_, err = again.Elect(h.ctx, again.self, epoch, false)
	wantErr(t, "Elect by another incarnation", err, election.ErrNotInSync)

	s := nodes[0].read()
	wantPrimary(t, s, nodes[0].me, epoch)
	wantInSync(t, s, nodes[0].me, nodes[1].me)
}

// Elect fails once the lease has expired, even if the registration has not noticed.
func electNeedsLiveRegistration(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	b := h.shortLeaseNode(t, "b", 2)
	a.addAlive(epoch, b.me)
	b.Partition()
	await(t, h.ctx, a, "b's expiry", alive(b.me, false))
	_, err := a.Elect(h.ctx, b.self, epoch, false)
	wantErr(t, "Elect without a lease", err, election.ErrNotRegistered)
	wantPrimary(t, a.read(), a.me, epoch)

	b.Heal()
	await(t, h.ctx, a, "b's re-registration", alive(b.me, true))
	// The new lease can appear in the store before the registration has recorded it.
	second := b.electAlive(epoch)
	wantPrimary(t, a.read(), b.me, second)
}

func electNeedsThisLease(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	b := nodes[1]
	again := h.node(t, "b", b.me.Incarnation) // the newest registration of an incarnation wins
	_, err := b.Elect(h.ctx, b.self, epoch, false)
	wantErr(t, "Elect with a superseded registration", err, election.ErrNotRegistered)
	again.elect(epoch)
}

func electRemovesOnlyFormer(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	if err := a.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	// Replica a restarts and rejoins the in-sync set while its old incarnation is still recorded as
	// the primary. Electing b must not remove the new incarnation from the set.
	a2 := h.node(t, "a", 2)
	b.add(epoch, a2.me)
	second := b.elect(epoch)
	s := b.read()
	wantPrimary(t, s, b.me, second)
	wantInSync(t, s, a2.me, b.me)
	third := a2.elect(second)
	wantPrimary(t, b.read(), a2.me, third)
}

func epochsGrow(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	other := h.Client(t, "other")
	r, err := other.Register(h.ctx, replica(member("a", 1)), election.Member{})
	if err != nil {
		t.Fatal(err)
	}
	closeLater(t, r)
	if _, err := other.Create(h.ctx, election.Group{ID: 1}, r); err != nil {
		t.Fatal(err)
	}
	before := nodes[0].read()
	if second := nodes[1].elect(epoch); before.Epoch != epoch || second <= max(epoch, uint64(before.Revision)) {
		t.Errorf("epoch %d follows epoch %d at revision %d, want it above both", second, before.Epoch, before.Revision)
	}
	s := nodes[0].read()
	if m, e, err := nodes[0].Primary(h.ctx); err != nil || m != s.Primary || e != s.Epoch {
		t.Errorf("Primary = %v, %d, %v; Read has %v, %d", m, e, err, s.Primary, s.Epoch)
	}
	revision := s.Revision
	s = nodes[0].read()
	if s.Revision != revision {
		t.Errorf("reading moved the revision from %d to %d", revision, s.Revision)
	}
}

func inSync(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	b := h.node(t, "b", 2)
	c := h.node(t, "c", 3)
	a.add(epoch, c.me)
	a.add(epoch, b.me)
	a.add(epoch, b.me) // idempotent
	wantInSync(t, a.read(), a.me, b.me, c.me)
	a.remove(epoch, b.me)
	a.remove(epoch, b.me) // no-op: already removed
	a.remove(epoch, member("never", 1))
	wantInSync(t, a.read(), a.me, c.me)
	wantErr(t, "RemoveInSync of the primary", a.RemoveInSync(h.ctx, epoch, a.me), election.ErrPrimary)
	wantErr(t, "AddInSync(unknown)", a.AddInSync(h.ctx, epoch, member("unknown", 1)), election.ErrNotRegistered)
	wantErr(t, "AddInSync of another incarnation", a.AddInSync(h.ctx, epoch, member("b", 9)), election.ErrNotRegistered)
	s := a.read()
	wantInSync(t, s, a.me, c.me)
	wantPrimary(t, s, a.me, epoch) // in-sync changes do not start an epoch
	if s.Group != testGroup {
		t.Errorf("in-sync changes modified the group: %+v", s.Group)
	}
}

func inSyncDeposed(t *testing.T, h *harness) {
	nodes, first := h.bootstrap(t, "a", "b", "c")
	a := nodes[0]
	b := nodes[1]
	c := nodes[2]
	d := h.node(t, "d", 4)
	second := b.elect(first)
	for _, epoch := range []uint64{0, first, first + 1, second + 1, 1 << 63, 1<<64 - 1} {
		if epoch == second {
			continue
		}
		wantErr(t, "AddInSync", a.AddInSync(h.ctx, epoch, d.me), election.ErrDeposed)
		wantErr(t, "AddInSync of a member", a.AddInSync(h.ctx, epoch, c.me), election.ErrDeposed)
		wantErr(t, "AddInSync(unknown)", a.AddInSync(h.ctx, epoch, member("unknown", 1)), election.ErrDeposed)
		wantErr(t, "RemoveInSync", a.RemoveInSync(h.ctx, epoch, c.me), election.ErrDeposed)
		wantErr(t, "RemoveInSync of an absent member", a.RemoveInSync(h.ctx, epoch, d.me), election.ErrDeposed)
		_, err := c.Elect(h.ctx, c.self, epoch, false)
		wantErr(t, "Elect", err, election.ErrElectionLost)
	}
	wantInSync(t, b.read(), b.me, c.me)
	b.add(second, d.me)
	wantInSync(t, b.read(), b.me, c.me, d.me)
}

func inSyncConcurrently(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	joiners := []*node{h.node(t, "b", 2), h.node(t, "c", 3), h.node(t, "d", 4), h.node(t, "e", 5)}
	race(joiners, func(i int, n *node) {
		if err := a.AddInSync(h.ctx, epoch, n.me); err != nil {
			t.Errorf("AddInSync(%v) = %v", n.me, err)
		}
	})
	wantInSync(t, a.read(), a.me, joiners[0].me, joiners[1].me, joiners[2].me, joiners[3].me)
	race(joiners, func(i int, n *node) {
		if err := a.RemoveInSync(h.ctx, epoch, n.me); err != nil {
			t.Errorf("RemoveInSync(%v) = %v", n.me, err)
		}
	})
	wantInSync(t, a.read(), a.me)
}

func inSyncIncarnations(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b1 := nodes[1]
	if err := b1.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	b2 := h.node(t, "b", 2)
	wantInSync(t, a.read(), a.me, b1.me) // registering does not change the in-sync set
	wantErr(t, "AddInSync of the past incarnation", a.AddInSync(h.ctx, epoch, b1.me), election.ErrNotRegistered)
	a.remove(epoch, b2.me) // no-op: not in sync yet
	wantInSync(t, a.read(), a.me, b1.me)
	a.add(epoch, b2.me) // replaces b1
	wantInSync(t, a.read(), a.me, b2.me)
	a.remove(epoch, b1.me) // no-op: no longer in sync
	wantInSync(t, a.read(), a.me, b2.me)
	b2.elect(epoch)
}

func unknownCreate(t *testing.T, h *harness) {
	n := h.node(t, "a", 1)
	resume := n.HoldNext()
	_, err := n.Create(h.ctx, testGroup, n.self)
	wantUnknown(t, "Create", err)
	if s := n.read(); !s.Group.IsZero() {
		t.Fatalf("group exists before the transaction was resumed: %+v", s)
	}
	resume()
	s := n.read()
	if s.Group != testGroup || s.Primary != n.me {
		t.Errorf("state after the delayed Create = %+v, want the new group", s)
	}
	_, err = n.Create(h.ctx, testGroup, n.self)
	wantErr(t, "Create again", err, election.ErrExists)
}

func unknownElect(t *testing.T, h *harness) {
	nodes, first := h.bootstrap(t, "a", "b", "c")
	b := nodes[1]
	c := nodes[2]

	// The delayed transaction commits, and Read shows the result.
	resume := b.HoldNext()
	_, err := b.Elect(h.ctx, b.self, first, false)
	wantUnknown(t, "Elect", err)
	wantPrimary(t, b.read(), nodes[0].me, first)
	resume()
	s := b.read()
	if s.Primary != b.me || s.Epoch <= first {
		t.Fatalf("state after the delayed Elect = %+v, want primary b in a new epoch", s)
	}
	wantInSync(t, s, b.me, c.me)
	_, err = b.Elect(h.ctx, b.self, first, false)
	wantErr(t, "Elect again", err, election.ErrElectionLost)

	// The delayed transaction loses to a retry.
	second := s.Epoch
	resume = c.HoldNext()
	_, err = c.Elect(h.ctx, c.self, second, false)
	wantUnknown(t, "Elect", err)
	third := c.elect(second)
	resume()
	wantPrimary(t, c.read(), c.me, third)
}

// A delayed AddInSync must not bring back a removed member, which could then be elected although it
// is missing acknowledged writes.
func unknownAdd(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	b := h.node(t, "b", 2)
	c := h.node(t, "c", 3)

	resume := a.HoldNext()
	wantUnknown(t, "AddInSync", a.AddInSync(h.ctx, epoch, b.me))
	resume()
	wantInSync(t, a.read(), a.me, b.me)
	a.remove(epoch, b.me)

	resume = a.HoldNext()
	wantUnknown(t, "AddInSync", a.AddInSync(h.ctx, epoch, b.me))
	wantInSync(t, a.read(), a.me)
	a.remove(epoch, b.me)
	resume()
	wantInSync(t, a.read(), a.me)

	resume = a.HoldNext()
	wantUnknown(t, "AddInSync", a.AddInSync(h.ctx, epoch, b.me))
	a.add(epoch, c.me) // any change invalidates the delayed transaction
	resume()
	wantInSync(t, a.read(), a.me, c.me)

	// A new epoch also invalidates the delayed transaction.
	resume = a.HoldNext()
	wantUnknown(t, "AddInSync", a.AddInSync(h.ctx, epoch, b.me))
	second := c.elect(epoch)
	resume()
	s := a.read()
	wantPrimary(t, s, c.me, second)
	wantInSync(t, s, c.me)
}

// A delayed AddInSync fails once another incarnation has registered under the name.
func unknownAddOfOldIncarnation(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	b := h.node(t, "b", 2)
	resume := a.HoldNext()
	wantUnknown(t, "AddInSync", a.AddInSync(h.ctx, epoch, b.me))
	if err := b.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	h.node(t, "b", 3)
	resume()
	wantInSync(t, a.read(), a.me)
}

func unknownRemove(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]

	resume := a.HoldNext()
	wantUnknown(t, "RemoveInSync", a.RemoveInSync(h.ctx, epoch, b.me))
	wantInSync(t, a.read(), a.me, b.me)
	resume()
	wantInSync(t, a.read(), a.me)
	a.add(epoch, b.me)

	resume = a.HoldNext()
	wantUnknown(t, "RemoveInSync", a.RemoveInSync(h.ctx, epoch, b.me))
	a.add(epoch, b.me) // even a no-op invalidates the delayed removal
	resume()
	wantInSync(t, a.read(), a.me, b.me)
}

func unknownOfAnotherKind(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	resume := b.HoldNext()
	_, err := b.Elect(h.ctx, b.self, epoch, false)
	wantUnknown(t, "Elect", err)
	wantErr(t, "Skip", a.Skip(h.ctx, "call-7-0123abcd", false), nil) // writes the same value again
	resume()
	wantPrimary(t, a.read(), a.me, epoch)
}

func unknownReplace(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	b := h.node(t, "b", 2)
	wantErr(t, "Close", a.self.Close(h.ctx), nil)
	resume := b.HoldNext()
	_, err := b.Create(h.ctx, election.Group{ID: 7}.Replacing(testGroup.ID, testGroup), b.self)
	wantUnknown(t, "Create", err)
	h.node(t, "a", a.me.Incarnation)
	resume()
	wantPrimary(t, b.read(), a.me, epoch)
}

// A registration with an unknown outcome expires, and does not block a retry.
func unknownRegister(t *testing.T, h *harness) {
	other := h.Client(t, group)
	m := member("a", 1)
	c := h.ShortLeaseClient(t, group)
	before := read(t, h.ctx, other)
	resume := c.HoldNext()
	_, err := c.Register(h.ctx, replica(m), election.Member{})
	wantUnknown(t, "Register", err)
	resume()
	if after := read(t, h.ctx, other); after.Revision == before.Revision {
		t.Error("the delayed registration did not commit")
	}
	await(t, h.ctx, other, "its expiry", alive(m, false))

	c = h.Client(t, group)
	resume = c.HoldNext()
	_, err = c.Register(h.ctx, replica(m), election.Member{})
	wantUnknown(t, "Register", err)
	n := h.nodeAt(t, c, "a", 1)
	resume()
	n.create() // succeeds only if the delayed registration did not replace n's lease
}

func nameTaken(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	b := h.Client(t, group)
	_, err := b.Register(h.ctx, replica(member("a", 2)), election.Member{})
	wantTaken(t, "Register", err, replica(a.me))
	_, err = b.Register(h.ctx, replica(member("a", 2)), member("a", 3))
	wantTaken(t, "Register, displacing another", err, replica(a.me))
	wantNotLost(t, a.self)
	if err := a.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	h.node(t, "a", 2)
}

func registerHasOneWinner(t *testing.T, h *harness) {
	registerRace(t, h, election.Member{})
}

func displaceHasOneWinner(t *testing.T, h *harness) {
	registerRace(t, h, h.node(t, "a", 9).me)
}

// registerRace registers three incarnations of one name concurrently.
func registerRace(t *testing.T, h *harness, displaces election.Member) {
	nodes := []*node{{me: member("a", 1)}, {me: member("a", 2)}, {me: member("a", 3)}}
	for _, n := range nodes {
		n.Client = h.Client(t, group)
	}
	errs := make([]error, len(nodes))
	race(nodes, func(i int, n *node) { n.self, errs[i] = n.Register(h.ctx, replica(n.me), displaces) })
	winner := -1
	for i, err := range errs {
		if err == nil {
			closeLater(t, nodes[i].self)
			if winner >= 0 {
				t.Errorf("both %v and %v registered the name", nodes[winner].me, nodes[i].me)
			}
			winner = i
		}
	}
	if winner < 0 {
		t.Fatalf("all registrations failed: %v", errs)
	}
	for i, err := range errs {
		if i != winner {
			wantTaken(t, "Register", err, replica(nodes[winner].me))
		}
	}
	if s := read(t, h.ctx, nodes[winner]); !alive(nodes[winner].me, true)(s) {
		t.Errorf("winner %v is not registered in %+v", nodes[winner].me, s)
	}
}

func nameDisplaced(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	epoch := a.create()
	c := h.Client(t, group)
	changes, stop := context.WithCancel(h.ctx)
	seen := c.Watch(changes)
	a2, err := c.Register(h.ctx, replica(member("a", 2)), a.me)
	if err != nil {
		t.Fatalf("Register, displacing %v = %v", a.me, err)
	}
	closeLater(t, a2)
	wantTaken(t, "Err", awaitLost(t, h.ctx, a.self), a2.Replica())
	// Displacement is atomic, so a watch never sees the name unregistered.
	for s := range seen {
		if _, ok := s.Replica("a"); !ok {
			t.Errorf("name is unregistered in %+v", s)
		}
		if alive(a2.Replica().Member, true)(s) {
			break
		}
	}
	stop()
	_, err = a.Elect(h.ctx, a.self, epoch, false)
	if err == nil {
		t.Error("a displaced registration was elected")
	}
	// Closing the displaced registration does not affect its successor.
	if err := a.self.Close(h.ctx); err != nil {
		t.Errorf("Close = %v", err)
	}
	wantTaken(t, "Err after Close", a.self.Err(), a2.Replica())
	if s := read(t, h.ctx, c); !alive(a2.Replica().Member, true)(s) {
		t.Errorf("closing the displaced registration removed its successor: %+v", s)
	}
	wantNotLost(t, a2)
	_, err = c.Register(h.ctx, replica(a.me), member("a", 3))
	wantTaken(t, "Register by the displaced incarnation", err, a2.Replica())
}

func nameTakenDuringPartition(t *testing.T, h *harness) {
	a := h.shortLeaseNode(t, "a", 1)
	epoch := a.create()
	a.Partition()
	c := h.Client(t, group)
	await(t, h.ctx, c, "a's expiry", alive(a.me, false))
	a2 := h.nodeAt(t, c, "a", 2)
	wantNotLost(t, a.self)
	a.Heal()
	wantTaken(t, "Err", awaitLost(t, h.ctx, a.self), replica(a2.me))
	wantNotLost(t, a2.self)
	if s := a2.read(); !alive(a2.me, true)(s) {
		t.Errorf("new incarnation is not registered after Heal: %+v", s)
	}
	// The earlier incarnation is still in sync, so it takes its name back.
	again, err := a.Register(h.ctx, replica(a.me), a2.me)
	if err != nil {
		t.Fatalf("Register, displacing %v = %v", a2.me, err)
	}
	closeLater(t, again)
	wantTaken(t, "Err of the duplicate", awaitLost(t, h.ctx, a2.self), replica(a.me))
	if s := a.read(); !alive(a.me, true)(s) || !s.IsInSync(a.me) || s.Epoch != epoch {
		t.Errorf("%v is not registered and in sync in epoch %d: %+v", a.me, epoch, s)
	}
	wantNotLost(t, again)
}

func sameIncarnation(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	c := h.Client(t, group)
	moved := replica(a.me)
	moved.Addr = "elsewhere.example:1"
	r, err := c.Register(h.ctx, moved, election.Member{})
	if err != nil {
		t.Fatalf("Register of the same incarnation = %v", err)
	}
	closeLater(t, r)
	wantTaken(t, "Err", awaitLost(t, h.ctx, a.self), moved)
	if s := read(t, h.ctx, c); !slices.Equal(s.Replicas, []election.Replica{moved}) {
		t.Errorf("replicas are %v, want %v", s.Replicas, moved)
	}
	wantNotLost(t, r)
}

func closeRegistration(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	if err := b.self.Close(h.ctx); err != nil {
		t.Errorf("Close = %v", err)
	}
	if err := awaitLost(t, h.ctx, b.self); !errors.Is(err, election.ErrClosed) {
		t.Errorf("Err = %v, want ErrClosed", err)
	}
	if err := b.self.Close(h.ctx); err != nil {
		t.Errorf("Close again = %v", err)
	}
	s := a.read()
	if !alive(b.me, false)(s) {
		t.Errorf("still registered after Close: %+v", s)
	}
	wantInSync(t, s, a.me, b.me) // deregistering does not change the in-sync set
	_, err := b.Elect(h.ctx, b.self, epoch, false)
	wantErr(t, "Elect after Close", err, election.ErrNotRegistered)
	if got := b.self.Replica(); got != replica(b.me) {
		t.Errorf("Replica after Close = %v, want it unchanged", got)
	}
}

func closeDuringPartition(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	b := h.shortLeaseNode(t, "b", 2)
	c := h.node(t, "c", 3)
	const timeout = 50 * time.Millisecond
	for _, n := range []*node{b, c} { // c's TTL is far longer than the timeout
		n.Partition()
		ctx, cancel := context.WithTimeout(h.ctx, timeout)
		begin := time.Now()
		if err := n.self.Close(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Close = %v, want DeadlineExceeded", err)
		}
		if took := time.Since(begin); took > timeout+slack {
			t.Errorf("Close took %v with a timeout of %v", took, timeout)
		}
		cancel()
		if err := awaitLost(t, h.ctx, n.self); !errors.Is(err, election.ErrClosed) {
			t.Errorf("Err = %v, want ErrClosed", err)
		}
	}
	await(t, h.ctx, a, "b's expiry", alive(b.me, false))
	b.Heal()
	if s := a.read(); !alive(b.me, false)(s) {
		t.Errorf("a closed registration came back: %+v", s)
	}
}

func leaseReplaced(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	b := h.shortLeaseNode(t, "b", 2)
	a.addAlive(epoch, b.me)
	for range 2 {
		b.Partition()
		await(t, h.ctx, a, "b's expiry", alive(b.me, false))
		b.Heal()
		s := await(t, h.ctx, a, "b's re-registration", alive(b.me, true))
		if r, _ := s.Replica("b"); r != replica(b.me) {
			t.Errorf("b re-registered with different data: %v", r)
		}
		wantNotLost(t, b.self)
		wantInSync(t, s, a.me, b.me)
	}
}

func watch(t *testing.T, h *harness) {
	c := h.Client(t, group)
	ctx, cancel := context.WithCancel(h.ctx)
	states := c.Watch(ctx)
	next := func(what string, ok func(election.State) bool) (s election.State) {
		t.Helper()
		var open bool
		for {
			s, open = <-states
			if !open {
				t.Fatalf("the channel was closed before %s", what)
			}
			if ok(s) {
				return s
			}
		}
	}
	if s, ok := <-states; !ok || !s.Group.IsZero() || len(s.Replicas) > 0 {
		t.Fatalf("first watched State = %+v, %v; want an empty one", s, ok)
	}
	a := h.node(t, "a", 1)
	next("a's registration", alive(a.me, true))
	first := a.create()
	s := next("the group", func(s election.State) bool { return s.Epoch == first })
	// All keys written by Create appear in the same State.
	wantPrimary(t, s, a.me, first)
	wantInSync(t, s, a.me)
	if s.Group != testGroup || s.Revision < int64(first) {
		t.Errorf("watched State after Create = %+v, want the new group", s)
	}
	b := h.node(t, "b", 2)
	a.add(first, b.me)
	next("b in sync", func(s election.State) bool { return s.IsInSync(b.me) })
	second := b.elect(first)
	s = next("b's election", func(s election.State) bool { return s.Epoch == second })
	wantPrimary(t, s, b.me, second)
	wantInSync(t, s, b.me)
	if err := a.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	s = next("a's deregistration", alive(a.me, false))
	got := b.read()
	got.Revision = s.Revision
	if !reflect.DeepEqual(s, got) {
		t.Errorf("Watch has %+v\nRead has %+v", s, got)
	}
	cancel()
	for range states {
	}
}

// A slow receiver skips intermediate states and receives the latest.
func watchCoalesced(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	slow, cancel := context.WithCancel(h.ctx)
	defer cancel()
	states := h.Client(t, group).Watch(slow)
	for range 20 {
		a.remove(epoch, b.me)
		a.add(epoch, b.me)
	}
	a.remove(epoch, b.me)
	received := 0
	for s := range states {
		received++
		if !s.IsInSync(b.me) && s.Revision == a.read().Revision {
			break
		}
		time.Sleep(100 * time.Millisecond) // the receiver must be slower than the watch
	}
	if received > 10 {
		t.Errorf("received %d states for 41 changes, want at most 10", received)
	}
}

func watchSurvivesPartition(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	c := h.Client(t, group)
	ctx, cancel := context.WithCancel(h.ctx)
	defer cancel()
	states := c.Watch(ctx)
	<-states
	c.Partition()
	second := b.elect(epoch)
	b.add(second, a.me)
	third := a.elect(second)
	select {
	case s := <-states:
		t.Errorf("received %+v during the partition", s)
	default:
	}
	c.Heal()
	for s := range states {
		if s.Epoch == third {
			wantPrimary(t, s, a.me, third)
			return
		}
	}
	t.Error("watch did not deliver the latest State")
}

// During an outage every method returns when its context is done.
func storeUnavailable(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a := nodes[0]
	b := nodes[1]
	fresh := h.Client(t, group) // without a connection yet
	later := a.read()
	later.Epoch++ // use a wrong epoch, so that the Handover below cannot commit after the outage
	h.SetDown(true)
	const timeout = 100 * time.Millisecond
	within := func(call string, f func(ctx context.Context) error) {
		ctx, cancel := context.WithTimeout(h.ctx, timeout)
		defer cancel()
		begin := time.Now()
		err := f(ctx)
		if err == nil {
			t.Errorf("%s succeeded while the store was down", call)
		} else if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("%s = %v, want DeadlineExceeded", call, err)
		}
		if took := time.Since(begin); took > timeout+slack {
			t.Errorf("%s took %v with a timeout of %v", call, took, timeout)
		}
	}
	for _, c := range []Client{a, fresh} {
		within("Read", func(ctx context.Context) error { _, err := c.Read(ctx); return err })
		within("Primary", func(ctx context.Context) error { _, _, err := c.Primary(ctx); return err })
		within("Register", func(ctx context.Context) error {
			_, err := c.Register(ctx, replica(member("c", 3)), election.Member{})
			return err
		})
		within("Create", func(ctx context.Context) error { _, err := c.Create(ctx, testGroup, a.self); return err })
		within("Elect", func(ctx context.Context) error { _, err := c.Elect(ctx, b.self, epoch+1, false); return err })
		within("AddInSync", func(ctx context.Context) error { return c.AddInSync(ctx, epoch, b.me) })
		within("Handover", func(ctx context.Context) error {
			_, err := c.Handover(ctx, later, b.me, 7, false, election.Group{})
			return err
		})
		within("RemoveInSync", func(ctx context.Context) error { return c.RemoveInSync(ctx, epoch, member("c", 1)) })
	}
	ended, cancel := context.WithCancel(h.ctx)
	cancel()
	_, err := a.Create(ended, testGroup, a.self)
	wantErr(t, "Create with a canceled context", err, context.Canceled)
	for range fresh.Watch(ended) {
		t.Error("Watch sent a State while the store was down")
	}
	// A watch started during the outage delivers once the store is back.
	states := fresh.Watch(h.ctx)
	h.SetDown(false)
	if s, ok := <-states; !ok || s.Primary != a.me {
		t.Errorf("Watch after the outage = %+v, %v; want primary a", s, ok)
	}
	await(t, h.ctx, fresh, "both", func(s election.State) bool { return alive(a.me, true)(s) && alive(b.me, true)(s) })
	wantNotLost(t, a.self)
	wantNotLost(t, b.self)
	wantPrimary(t, a.read(), a.me, epoch)
}

func groupsAreIsolated(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	for _, name := range []string{"greete", "greeters", "Greeter"} {
		if s := read(t, h.ctx, h.Client(t, name)); !s.Group.IsZero() || len(s.Replicas) > 0 {
			t.Errorf("unrelated group %q has %+v, want it empty", name, s)
		}
	}
	other := h.Client(t, "greeters")
	var invalid *election.InvalidError
	if _, err := other.Create(h.ctx, testGroup, nodes[0].self); !errors.As(err, &invalid) {
		t.Errorf("Create with another group's registration = %v, want an InvalidError", err)
	}
	if _, err := other.Elect(h.ctx, nodes[0].self, epoch, false); !errors.As(err, &invalid) {
		t.Errorf("Elect with another group's registration = %v, want an InvalidError", err)
	}
}

func invalidArguments(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	c := a.Client
	want := func(call string, err error) {
		t.Helper()
		var invalid *election.InvalidError
		if !errors.As(err, &invalid) || election.IsUnknown(err) {
			t.Errorf("%s = %v, want an InvalidError", call, err)
		}
	}
	for _, name := range []string{"", "a/b", "a\n", "\xff", strings.Repeat("x", 129)} {
		m := election.Member{Name: name, Incarnation: 1}
		_, err := c.Register(h.ctx, election.Replica{Member: m, Addr: "h:1"}, election.Member{})
		want("Register", err)
		want("AddInSync", c.AddInSync(h.ctx, 1, m))
		want("RemoveInSync", c.RemoveInSync(h.ctx, 1, m))
		_, err = c.Handover(h.ctx, election.State{Epoch: 1}, m, 1, false, election.Group{})
		want("Handover", err)
		other := h.Client(t, name)
		_, err = other.Read(h.ctx)
		want("Read of a group", err)
		_, _, err = other.Primary(h.ctx)
		want("Primary of a group", err)
		_, err = other.Register(h.ctx, replica(member("a", 1)), election.Member{})
		want("Register in a group", err)
		ended, cancel := context.WithCancel(h.ctx)
		cancel()
		for range other.Watch(ended) {
			t.Error("Watch sent a State for an invalid group name")
		}
	}
	for _, r := range []election.Replica{
		{Member: election.Member{Name: "b"}, Addr: "h:1"},
		{Member: member("b", 1)},
		{Member: member("b", 1), Addr: "h:1\x00"},
		{Member: member("b", 1), Addr: "h:1", PeerAddr: strings.Repeat("x", 513)},
		{Member: member("b", 1), Addr: "h:1", Versions: strings.Repeat("x", 1025)},
	} {
		_, err := c.Register(h.ctx, r, election.Member{})
		want("Register", err)
	}
	for _, g := range []election.Group{{}, {ID: 1, Level: strings.Repeat("x", 129)}, {ID: 1, Durability: "\x00"}} {
		_, err := c.Create(h.ctx, g, a.self)
		want("Create", err)
	}
	_, err := c.Create(h.ctx, testGroup, nil)
	want("Create with a nil registration", err)
	_, err = c.Elect(h.ctx, nil, 1, false)
	want("Elect with a nil registration", err)
	_, err = c.Handover(h.ctx, election.State{Epoch: 1}, member("b", 1), 0, false, election.Group{})
	want("Handover with first order number 0", err)
	if s := a.read(); len(s.Replicas) != 1 || !s.Group.IsZero() {
		t.Errorf("invalid calls changed the state to %+v", s)
	}
}
