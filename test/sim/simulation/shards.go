package simulation

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Shards configures a service whose cells move between groups. The groups have the same size and
// options, and share the network, the store and the clients.
type Shards struct {
	Groups   int // including the first, which starts unsharded
	Movers   int // running concurrently
	CrashPct int // percentage of moves during which the mover crashes
}

const (
	slotMoved      = "a slot was moved"
	moverCrashed   = "a mover crashed"
	slotsAdopted   = "a recovered shard adopted its slots"
	streamOutmoved = "a move aborted a stream"

	moverHost = "mover"
)

// shardEvents lists the events that a long run of sharded plans must cover.
var shardEvents = slices.Concat([]string{slotMoved, moverCrashed, slotsAdopted, streamOutmoved, calledInMigration},
	progressEvents, subscriberEvents)

// DrawSharded is like Draw, but the service or the one that it calls is always sharded.
func DrawSharded(seed uint64, live bool) Plan {
	p := drawLedgerPlan(seed, live)
	if !p.isSharded() {
		p.drawShards(newRNG(seed, 3201))
	}
	p.drawProgress()
	p.drawSubscribers()
	p.drawLoads()
	p.drawArchive()
	p.drawMutual()
	return p
}

func (p Plan) isSharded() bool { return p.Shards != nil || p.Second != nil && p.Second.Shards != nil }

// drawShards divides the service, or the one that it calls, among several groups. Each further
// group gets the first one's faults, at the same time or shifted.
func (p *Plan) drawShards(d rng) {
	if p.Second != nil && d.percent(50) {
		p.Second.drawShards(d)
		return
	}
	p.Shards = &Shards{Groups: oneOf(d, 2, 2, 3), Movers: oneOf(d, 1, 1, 2), CrashPct: oneOf(d, 0, 30)}
	// their checks assume one group
	p.Hostile = false
	p.OutageOnly = false
	p.Upgrade = nil
	p.Disaster = nil
	// shards need tables
	p.LogReplay = false
	p.RecordedPct = 0
	if p.Scope == Backup {
		p.Scope = Replicas
	}
	if p.Keys == nil {
		p.useKeys(d)
	}
	p.Keys.KeylessPct, p.Stock = 0, p.Stock || d.percent(30)
	if p.Keys.KeylessStream == "Chat" { // the final chat must succeed, wherever its cell has moved
		p.Keys.KeylessStream = "Follow"
	}
	for i, f := range p.Faults {
		if f.Kind == "keys deleted" { // restoring the store afterwards would roll back the other groups
			p.Faults[i].Kind = "store emptied"
		}
	}
	own := slices.DeleteFunc(slices.Clone(p.Faults), func(f Fault) bool {
		return slices.Contains(
			[]string{"store down", "store emptied", "store rollback", "client crash", "client close"}, f.Kind)
	})
	for shard := 1; shard < p.Shards.Groups; shard++ {
		shift := oneOf(d, 0, d.between(0, 5*time.Millisecond), d.between(0, p.HealAt/2))
		for _, f := range own {
			f.Shard = shard
			f.At += shift
			p.Faults = append(p.Faults, f)
		}
	}
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
}

// route gives a request one key, if its service is sharded, and likewise its nested call.
func (p Plan) route(r Request) Request {
	if r.Op == "move" && p.Second.Shards != nil {
		r.Nested = keyedDo
	}
	if p.Shards == nil {
		return r
	}
	if r.Op == "transfer" || r.Op == "audit" {
		r.Op = "read"
	}
	r.Method = keyedDo
	return r
}

// addShards creates the runs of the further groups. They have no workload of their own.
func (r *run) addShards() {
	r.groups = []*run{r}
	for i := 1; r.plan.Shards != nil && i < r.plan.Shards.Groups; i++ {
		r.groups = append(r.groups, &run{plan: r.plan, root: r, prefix: string(rune('a'+i)) + "-", env: r.env,
			coverage: r.coverage, first: r.first})
	}
}

// startShards starts the further groups, and gives each of them a cell.
func (r *run) startShards() {
	for _, g := range r.groups[1:] {
		r.startGroup(g, func(n int) *understudytest.Cluster {
			return r.cluster.AddShard(strings.TrimSuffix(g.prefix, "-"), n)
		})
	}
	r.cluster.InitShards()
	for cell, g := range r.groups[1:] {
		g.cluster.TakeKeys(understudy.Path(keyOf(cell + 1)))
		r.lastOwners.Store(int(slot.Of(keyOf(cell+1))), g.cluster.Group())
	}
}

// lastOwner returns the group to which a cell was last reported to have moved. A keyless stream
// must name a group, and fails if that does not own the cell.
func (r *run) lastOwner(cell int) string {
	if name, ok := r.lastOwners.Load(int(slot.Of(keyOf(cell)))); ok {
		return name.(string)
	}
	return r.cluster.Group()
}

// isInAnotherShard reports whether a keyless stream has used a row that its group does not own.
func isInAnotherShard(err error) bool {
	return status.Code(err) == codes.FailedPrecondition && strings.Contains(err.Error(), "belongs to another shard")
}

// groupOf returns the run of the group to which a replica's host belongs.
func (r *run) groupOf(host string) *run {
	return r.groups[slices.IndexFunc(r.groups, func(g *run) bool { return g.replicaHost(hostIndex(host)) == host })]
}

func (r *run) replicaHost(i int) string { return fmt.Sprint(r.prefix, "replica", i) }

func isReplica(host string) bool { return strings.Contains(host, "replica") }

func (r *run) newMover() *mover.Mover {
	return mover.New(mover.Config{Service: group, Store: r.cluster.Store(), UnsentCalls: mover.SendCalls,
		Dial: func(to election.Replica) (*grpc.ClientConn, error) {
			return grpc.NewClient("passthrough:///"+to.PeerAddr, r.dialOptions()[0],
				grpc.WithContextDialer(r.cluster.Network().Dialer(moverHost)),
				grpc.WithUnaryInterceptor(r.recordSlotMoves),
				grpc.WithTransportCredentials(insecure.NewCredentials()))
		},
		OnMoved: func(m mover.Move, _ int) {
			r.coverage.add(slotMoved, 1)
			for _, id := range m.Slots {
				r.lastOwners.Store(id, m.To)
			}
			r.trace("moved  %v", m)
		}})
}

// startMovers moves cells until the returned function is called, which crashes the movers.
func (r *run) startMovers() (crash func()) {
	ctx, cancel := context.WithCancel(r.ctx)
	var movers sync.WaitGroup
	for i := 0; r.plan.Shards != nil && i < r.plan.Shards.Movers; i++ {
		movers.Go(func() { r.runMover(ctx, newRNG(r.plan.Seed, uint64(3210+i))) })
	}
	return func() {
		cancel()
		movers.Wait()
	}
}

func (r *run) runMover(ctx context.Context, d rng) {
	for {
		select {
		case <-time.After(r.plan.pauseBeforeMove(d, r.elapsed())):
		case <-ctx.Done():
			return
		}
		to := oneOf(d, r.groups...).cluster.Group()
		slots := []int(nil)
		for _, cell := range d.Perm(len(Cells{}))[:1+d.IntN(3)] {
			slots = append(slots, int(slot.Of(keyOf(cell))))
		}
		lifetime := 2 * time.Second
		if d.percent(r.plan.Shards.CrashPct) {
			lifetime = d.between(0, 2*moveDuration)
		}
		running, crash := context.WithTimeout(ctx, lifetime)
		m := r.newMover()
		r.trace("mover  starts to move slots %v to %s", slots, to)
		if err := m.Run(running, mover.To(to, slots), to); err != nil {
			r.coverage.add(moverCrashed, boolToInt(running.Err() != nil))
			r.trace("mover  failed: %v", err)
		}
		crash()
		m.Close()
	}
}

// moveDuration is roughly how long a mover needs without faults.
const moveDuration = 6 * time.Millisecond

// pauseBeforeMove makes most moves overlap with the start of a fault.
func (p Plan) pauseBeforeMove(d rng, now time.Duration) time.Duration {
	pause := d.between(p.Load/20, p.Load/5)
	for _, f := range p.Faults {
		if early := f.At - now - moveDuration; early > 0 && early < pause {
			return early + d.between(0, moveDuration)
		}
	}
	return pause
}

// settleShards does what an operator would after the faults: it completes interrupted moves, raises
// the quota if one of them needs that, and lets recovered groups adopt their slots.
func (r *run) settleShards() {
	if r.plan.Shards == nil {
		return
	}
	ctx, cancel := context.WithTimeout(r.ctx, recoveryTimeout)
	defer cancel()
	m := r.newMover()
	defer m.Close()
	for err := r.settleOnce(ctx, m); err != nil; err = r.settleOnce(ctx, m) {
		r.trace("mover  failed: %v", err)
		if ctx.Err() != nil {
			r.t.Fatalf("liveness: the moves did not complete: %v", err)
		}
		// A target can fill up during a move, for example with one-way calls to the ceded slots.
		if strings.Contains(err.Error(), "has no space for the slots") {
			r.liftQuotas()
		}
		time.Sleep(500 * time.Millisecond)
	}
}

func (r *run) settleOnce(ctx context.Context, m *mover.Mover) error {
	layout, err := m.Survey(ctx, false)
	if err != nil {
		return err
	}
	for _, g := range layout.Groups {
		if len(g.In(pb.SlotState_SLOT_STATE_SUSPENDED)) == 0 {
			continue
		}
		_, err := m.Adopt(ctx, g.Name)
		r.recordAdoption(g.Name)
		if err != nil {
			return err
		}
		r.coverage.add(slotsAdopted, 1)
	}
	if err := m.Run(ctx, nil); err != nil {
		return err
	}
	if r.layout, err = m.Survey(ctx, true); err != nil {
		return err
	}
	if err := r.layout.CheckComplete(); err != nil {
		return err
	}
	for id := range slot.Count {
		if r.layout.Owner(id) == nil {
			return fmt.Errorf("slot %d has no owner", id)
		}
	}
	return nil
}

// checkLayout reports slots that are in more than one group after all moves have completed.
func (r *run) checkLayout() {
	for _, g := range r.layout.Groups {
		for id, s := range g.Slots {
			hasData := s.GetState() != pb.SlotState_SLOT_STATE_UNSPECIFIED || g.Size(id) > 0
			if owner := r.layout.Owner(id); hasData && owner != g {
				r.t.Fatalf("ownership: %s owns slot %d, but %s has %v and %d bytes",
					owner.Name, id, g.Name, s, g.Size(id))
			}
		}
	}
}

// collectDataLoss calls each group, because a client learns of a loss only from the group that had
// it, and that group may no longer own any cell. The calls have no effect.
func (r *run) collectDataLoss(conn *grpc.ClientConn, host string) {
	for _, g := range r.groups {
		c := Call{Host: host, Request: Request{ID: "probe", Op: "read", Variant: Variant{Rollback: true}},
			Began: r.elapsed(), Outcome: Unknown}
		ctx, cancel := context.WithTimeout(r.ctx, recoveryTimeout)
		_, c.Err = Invoke(ctx, conn, c.Request, transport.CallGroup(g.cluster.Group()))
		cancel()
		c.Ended = r.elapsed()
		c.Code = status.Code(c.Err)
		if c.Code == codes.DataLoss {
			r.recordCall(c)
		}
	}
}

// ownerOf returns the run of the group that has a cell after settleShards.
func (r *run) ownerOf(cell int) *run {
	if r.plan.Shards == nil {
		return r
	}
	owner := r.layout.Owner(int(slot.Of(keyOf(cell)))).Name
	return r.groups[slices.IndexFunc(r.groups, func(g *run) bool { return g.cluster.Group() == owner })]
}

// dumpShards returns each cell as replica i of its owner has it. Cells are independent, so the
// concatenation of their ledgers is a serial order.
func (r *run) dumpShards(i int) (state snapshot) {
	for cell := range state.byCell {
		c := r.ownerOf(cell).cluster
		rows := c.Replica(i).ReadContext(context.Background())
		s := c.State(i).(*Service)
		state.Cells[cell] = s.readRows(rows, []int{cell})[cell]
		state.leftovers += countLeftovers(rows, cell)
		s.describeAudits(rows, cell, &state)
		for k := range s.length(rows, cell) {
			state.byCell[cell] = append(state.byCell[cell], s.entry(rows, cell, k))
		}
		state.Ledger = append(state.Ledger, state.byCell[cell]...)
	}
	return state
}

// groupCount returns the number of groups of the service.
func (p Plan) groupCount() int {
	if p.Shards == nil {
		return 1
	}
	return p.Shards.Groups
}
