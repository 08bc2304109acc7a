package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	copiesCounted     = "the copies of a write were counted"
	readCopiesCounted = "the copies of a write that a read returned were counted"
)

// stallBackups adds, to some plans, a stall of all backups for longer than the heartbeat timeout,
// at the end of which the primary loses its disk, or its memory if it has no disk.
func (p *Plan) stallBackups() {
	const longest = 1300 * time.Millisecond
	d := newRNG(p.Seed, 24)
	if p.Scope == Backup || p.Hostile || p.Second != nil || p.HealAt < longest+200*time.Millisecond || !d.percent(30) {
		return
	}
	if slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == isolate }) {
		return // plans with an isolate fault need a healthy primary
	}
	p.Level, p.MinInSync = understudy.Stable, min(oneOf(d, 2, 2, 2, 3), p.Replicas)
	at := d.between(50*time.Millisecond, p.HealAt-longest)
	stall := d.between(700*time.Millisecond, longest)
	for i := range p.Replicas - 1 {
		p.Faults = append(p.Faults, Fault{At: at, For: stall + d.between(time.Millisecond, 700*time.Millisecond),
			Kind: "pause", Hosts: []string{fmt.Sprintf("backup%d", i)}})
	}
	loss := Fault{At: at + stall, For: d.between(20*time.Millisecond, 2*time.Second), Kind: "disk lost",
		Hosts: []string{"primary"}}
	if p.Disks == journal.InMemory {
		loss.Kind = "crash"
	}
	p.Faults = append(p.Faults, loss)
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
}

// copyCounter counts the replicas that have an entry. It is safe for concurrent use.
type copyCounter struct {
	mu        sync.Mutex
	processes map[int]startedProcess // the latest process of each replica
}

type startedProcess struct {
	*replica.Replica
	at time.Time
}

func (c *copyCounter) track(i int, r *replica.Replica) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.processes == nil {
		c.processes = map[int]startedProcess{}
	}
	c.processes[i] = startedProcess{r, time.Now()}
}

// count returns how many replicas have received an entry that was ordered after since. A replica
// that has restarted since then, or is rejoining, counts too: it may have acknowledged the entry
// and lost it while the reply was in transit.
func (c *copyCounter) count(orderNum uint64, since time.Time) (n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.processes {
		s := p.Status()
		if s.Ordered >= orderNum || p.at.After(since) || s.Ordered == 0 ||
			strings.Contains(s.NotReadyReason, "in-sync yet") {
			n++
		}
	}
	return n
}

// probationLogged is the primary's log message when it keeps a replica out of the in-sync set.
const probationLogged = "replica was evicted repeatedly; delaying its readmission"

// awaitFloor waits until every group has MinInSync members, below which it refuses calls, or until
// the given time. It does not wait for further replicas, because a probation can keep one out of
// the in-sync set until the final calls have no time left. A group without a primary prolongs the
// wait, and fails the run after a minute.
func (r *run) awaitFloor(until time.Duration) {
	isBelowFloor := func(g *run) bool { return g.countMembers() < r.plan.MinInSync }
	for r.elapsed() < until && slices.ContainsFunc(r.groups, isBelowFloor) {
		time.Sleep(time.Millisecond)
	}
}

// countMembers returns the number of replicas that are in-sync and have finished joining. After a
// quick restart the store still lists the previous process, which does not count.
func (r *run) countMembers() (n int) {
	primary := r.cluster.Primary() // waits for an election, which would outdate an earlier view
	view := r.cluster.View()
	retained := r.cluster.Replica(primary).Status().Retained
	for i := range r.plan.Replicas {
		s := r.cluster.Replica(i).Status()
		registration, isRegistered := view.Replica(s.Name)
		isListed := isRegistered && view.Eligible(registration) && !slices.Contains(retained, s.Name)
		hasJoined := s.Role != replica.RoleJoining && s.Role != replica.RoleStopped
		n += boolToInt(isListed && hasJoined)
	}
	return n
}

// needsCopies reports whether c is a write that was acknowledged at Stable with MinInSync above 1.
func (p Plan) needsCopies(c Call) bool {
	return p.MinInSync > 1 && p.Shards == nil && c.Stable && c.Outcome == Accepted && c.Reply != nil &&
		!c.Request.Read
}

// needsReadCopies reports whether c is a read at Stable, which may return only writes that every
// in-sync replica has. The store's in-sync set is reliable only if it is never rolled back.
func (p Plan) needsReadCopies(c Call) bool {
	return c.Request.Read && c.Stable && c.Outcome == Accepted && c.Reply != nil && !c.Buffered &&
		p.Shards == nil && p.Disaster == nil &&
		!slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == "store rollback" })
}

// checkCopies checks that each write had enough copies when it was acknowledged or read at Stable.
func (v *verifier) checkCopies() {
	for _, c := range v.rec.Calls {
		if c.Copies == 0 { // not counted, like the nested calls that are reconstructed from a ledger
			continue
		}
		v.rec.Coverage.add(copiesCounted, boolToInt(!c.Request.Read))
		v.rec.Coverage.add(readCopiesCounted, boolToInt(c.Request.Read))
		if c.Copies < c.MinCopies {
			v.failf("too few copies: %v returned with %d copies, want %d", c, c.Copies, c.MinCopies)
		}
	}
}
