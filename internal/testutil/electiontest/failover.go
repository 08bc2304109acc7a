package electiontest

import (
	"reflect"
	"testing"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
)

// cursorFollowsWrites checks that each write on a cursor returns what a read would.
func cursorFollowsWrites(t *testing.T, h *harness) {
	nodes, first := h.bootstrap(t, "a", "b", "c")
	b := nodes[1]
	var cursor election.Cursor
	ctx := election.WithCursor(h.ctx, &cursor)
	wantStored := func(after string) {
		t.Helper()
		got := cursor.State()
		want := b.read()
		want.Revision = min(want.Revision, got.Revision) // other keys may have been written
		if !reflect.DeepEqual(got, want) {
			t.Errorf("after %s the cursor has %+v, want %+v", after, got, want)
		}
	}

	read(t, ctx, b)
	wantStored("Read")

	epoch, err := b.Elect(ctx, b.self, first, true)
	if err != nil {
		t.Fatalf("Elect = %v", err)
	}
	wantPrimary(t, cursor.State(), b.me, epoch)
	wantStored("Elect")

	if err := b.RemoveInSync(ctx, epoch, nodes[0].me); err != nil {
		t.Fatalf("RemoveInSync = %v", err)
	}
	wantInSync(t, cursor.State(), b.me, nodes[2].me)
	wantStored("RemoveInSync")
}

// A failover is a group of a, b and c, whose backup b has read the record through a guard.
type failover struct {
	t       *testing.T
	h       *harness
	a, b, c *node
	first   uint64 // the epoch of a
	guard   *storeguard.Store
}

func newFailover(t *testing.T, h *harness) *failover {
	nodes, first := h.bootstrap(t, "a", "b", "c")
	f := &failover{t: t, h: h, a: nodes[0], b: nodes[1], c: nodes[2], first: first, guard: storeguard.New(nodes[1])}
	read(t, h.ctx, f.guard)
	return f
}

func (f *failover) elect() (election.State, error) {
	return f.guard.ElectWithResult(f.h.ctx, f.b.self, f.first, true)
}

// win elects b, and returns its epoch. Like a replica, it reads the record if there is no result.
func (f *failover) win() uint64 {
	f.t.Helper()
	elected, err := f.elect()
	if err != nil {
		f.t.Fatalf("ElectWithResult = %v", err)
	}
	if elected.Epoch == 0 {
		elected = read(f.t, f.h.ctx, f.guard)
	}
	return elected.Epoch
}

func (f *failover) evict(epoch uint64) error { return f.guard.RemoveInSync(f.h.ctx, epoch, f.a.me) }

func (f *failover) backup() (restore func()) {
	if f.h.Backup == nil {
		f.t.Skip("the store has no backups")
	}
	return f.h.Backup(f.t, group)
}

func (f *failover) wantStale(call string, err error) {
	f.t.Helper()
	if !storeguard.IsStale(err) {
		f.t.Errorf("%s = %v, want a StaleError", call, err)
	}
}

func electionAfterJoin(t *testing.T, h *harness) {
	f := newFailover(t, h)
	d := h.node(t, "d", 1)
	f.a.add(f.first, d.me)

	// A result without d would let b acknowledge writes that d lacks, although d can be elected.
	if elected, err := f.elect(); err != nil || elected.Epoch != 0 {
		t.Errorf("ElectWithResult = %+v, %v; want no result and no error", elected, err)
	}
	wantInSync(t, f.b.read(), f.a.me, f.b.me, f.c.me, d.me)
}

func electionAfterEviction(t *testing.T, h *harness) {
	f := newFailover(t, h)
	f.a.remove(f.first, f.b.me)
	_, err := f.elect()
	wantErr(t, "ElectWithResult", err, election.ErrNotInSync)
}

func electionAfterDeregistration(t *testing.T, h *harness) {
	f := newFailover(t, h)
	if err := f.b.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	_, err := f.elect()
	wantErr(t, "ElectWithResult", err, election.ErrNotRegistered)
}

func electionAfterElection(t *testing.T, h *harness) {
	f := newFailover(t, h)
	f.c.elect(f.first)
	_, err := f.elect()
	wantErr(t, "ElectWithResult", err, election.ErrElectionLost)
}

func evictionAfterOtherWrite(t *testing.T, h *harness) {
	f := newFailover(t, h)
	epoch := f.win()
	mark := election.Watermark{Member: f.c.me, OrderNum: 7}
	if err := f.c.SetWatermark(h.ctx, mark); err != nil {
		t.Fatal(err)
	}

	if err := f.evict(epoch); err != nil {
		t.Fatalf("RemoveInSync = %v", err)
	}
	s := f.b.read()
	wantInSync(t, s, f.b.me, f.c.me)
	if s.Watermark != mark {
		t.Errorf("Watermark = %v, want %v", s.Watermark, mark)
	}
}

func evictionAfterDeposition(t *testing.T, h *harness) {
	f := newFailover(t, h)
	epoch := f.win()
	f.a.elect(epoch)
	wantErr(t, "RemoveInSync", f.evict(epoch), election.ErrDeposed)
}

func failoverWithUnknownOutcomes(t *testing.T, h *harness) {
	f := newFailover(t, h)
	resume := f.b.HoldNext()
	elected, err := f.elect()
	wantUnknown(t, "ElectWithResult", err)
	if elected.Epoch != 0 {
		t.Errorf("ElectWithResult = %+v, want no result", elected)
	}

	// The retry wins, and invalidates the delayed election.
	read(t, h.ctx, f.guard)
	epoch := f.win()
	resume()

	resume = f.b.HoldNext()
	wantUnknown(t, "RemoveInSync", f.evict(epoch))
	f.b.add(epoch, f.a.me) // cancels the delayed eviction
	resume()

	s := read(t, h.ctx, f.guard)
	wantPrimary(t, s, f.b.me, epoch)
	wantInSync(t, s, f.a.me, f.b.me, f.c.me)
}

func rollbackBeforeElection(t *testing.T, h *harness) {
	f := newFailover(t, h)
	restore := f.backup()
	f.a.remove(f.first, f.c.me)
	read(t, h.ctx, f.guard)
	restore()

	if elected, err := f.elect(); elected.Epoch != 0 {
		t.Errorf("ElectWithResult = %+v, %v; want no result", elected, err)
	}
	_, err := f.guard.Read(h.ctx)
	f.wantStale("Read", err)
}

// rollbackKeepsTheEpoch loses only a change within the new epoch, which RemoveInSync alone accepts.
func rollbackKeepsTheEpoch(t *testing.T, h *harness) {
	f := newFailover(t, h)
	epoch := f.win()
	restore := f.backup()
	f.b.remove(epoch, f.c.me)
	f.guard.Learn(storeguard.Version{Group: testGroup.ID, Epoch: epoch, InSyncRevision: f.b.read().InSyncRevision})
	restore()

	f.wantStale("RemoveInSync", f.evict(epoch))
	wantInSync(t, f.b.read(), f.a.me, f.b.me, f.c.me)
}

func rollbackBeforeEviction(t *testing.T, h *harness) {
	f := newFailover(t, h)
	restore := f.backup()
	epoch := f.win()
	restore()

	// ErrDeposed would make the new primary discard its state.
	err := f.evict(epoch)
	f.wantStale("RemoveInSync", err)
	if election.IsUnknown(err) {
		t.Errorf("RemoveInSync = %v, want a known outcome", err)
	}
	wantInSync(t, f.b.read(), f.a.me, f.b.me, f.c.me)
}

func rollbackAfterEviction(t *testing.T, h *harness) {
	f := newFailover(t, h)
	epoch := f.win()
	restore := f.backup()
	if err := f.evict(epoch); err != nil {
		t.Fatalf("RemoveInSync = %v", err)
	}
	restore()

	_, err := f.guard.Read(h.ctx)
	f.wantStale("Read", err)
}

// cursorOfAnotherHandle checks that a handle does not commit on contents that it has not read.
func cursorOfAnotherHandle(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	ctx := election.WithCursor(h.ctx, new(election.Cursor))
	read(t, ctx, nodes[1])
	wantErr(t, "RemoveInSync", nodes[0].RemoveInSync(ctx, epoch, nodes[1].me), election.ErrStaleView)
}
