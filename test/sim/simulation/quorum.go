package simulation

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The faults of plans with quorum commit.
const (
	distant      = "distant"              // adds Fault.Extra to all links of a replica
	switchQuorum = "switch quorum commit" // turns the setting on or off, in a handover
)

const (
	quorumSwitched = "an operator turned quorum commit on or off"
	memberLagged   = "a write was acknowledged before an in-sync replica had it"
)

// Quorum describes how a group uses quorum commit.
type Quorum struct {
	StartsOn bool // otherwise a fault turns it on
}

// quorumSeedStride separates the seeds that DrawQuorum tries from those of other runs.
const quorumSeedStride = 1 << 32

// DrawQuorum is like Draw, but returns a plan with quorum commit. It takes the first that it finds
// in a sequence of seeds, so the other features keep their usual combinations.
func DrawQuorum(seed uint64, live bool) Plan {
	for ; ; seed += quorumSeedStride {
		if p := Draw(seed, live); p.Quorum != nil {
			return p
		}
	}
}

// drawQuorum gives quorum commit to half of the groups that can have it. One backup is then distant
// or stalls repeatedly, and the primary often fails while that backup lacks acknowledged writes.
func (p *Plan) drawQuorum() {
	d := newRNG(p.Seed, 9100)
	if p.Second != nil {
		p.Second.drawQuorum()
	}

	// The plans with stale directories have chosen their number for the floor.
	hasStale := slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == staleDirectory })
	allowsFloor := p.MinInSync > 1 || !hasStale
	if !p.isDurable() || p.Replicas < 3 || !allowsFloor || !d.percent(50) {
		return
	}
	p.MinInSync = max(p.MinInSync, 2)
	p.Quorum = &Quorum{StartsOn: true}

	// Further faults would disable the checks that need a healthy primary or an undisturbed outage.
	if p.OutageOnly || !slices.ContainsFunc(p.Faults, Fault.affectsPrimary) {
		return
	}
	from, until := p.periodOfFaults()
	if until-from < 100*time.Millisecond {
		return
	}

	if d.percent(40) {
		p.Quorum.StartsOn = d.percent(50)
		for range 1 + d.IntN(3) {
			p.Faults = append(p.Faults, Fault{At: d.between(from, until), Kind: switchQuorum})
		}
	}
	for range 1 + d.IntN(2) {
		p.drawStraggler(d, from, until)
	}
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
}

// periodOfFaults returns the period in which faults may be added. It excludes the time in which the
// group settles before its directories are replaced.
func (p Plan) periodOfFaults() (from, until time.Duration) {
	from = 50 * time.Millisecond
	until = p.HealAt
	for _, f := range p.Faults {
		if f.Kind == staleDirectory {
			until = min(until, f.At-settleTime)
		}
	}
	return from, until
}

// drawStraggler slows one backup down for a part of the given period.
func (p *Plan) drawStraggler(d rng, from, until time.Duration) {
	backups := d.Perm(p.Replicas - 1)
	slow := []string{fmt.Sprint("backup", backups[0])}
	fast := []string{fmt.Sprint("backup", backups[1])}
	begin := d.between(from, from+(until-from)/4)
	end := d.between(begin+time.Millisecond, min(until, begin+3*time.Second))

	if d.percent(50) {
		delay := d.between(time.Millisecond, oneOf(d, 10*time.Millisecond, 80*time.Millisecond))
		p.Faults = append(p.Faults, Fault{At: begin, For: end - begin, Kind: distant, Hosts: slow, Extra: delay})
	} else {
		stall := d.between(20*time.Millisecond, 450*time.Millisecond)
		for at := end - stall; at >= max(begin, end-8*stall); at -= 2 * stall {
			p.Faults = append(p.Faults, Fault{At: at, For: stall, Kind: "pause", Hosts: slow})
		}
	}
	if d.percent(30) {
		return
	}

	// A crash does not lose the messages in transit, so the last ones are dropped.
	lost := min(d.between(time.Millisecond, 200*time.Millisecond), end-begin)
	downtime := func() time.Duration { return d.between(20*time.Millisecond, 2*time.Second) }
	p.Faults = append(p.Faults,
		Fault{At: end - lost, For: lost + time.Millisecond, Kind: "drop", Hosts: []string{"primary", slow[0]},
			Mode: "out"},
		Fault{At: end, For: downtime(), Kind: oneOf(d, "crash", "power cut", "pause"), Hosts: []string{"primary"}})

	// The other copy becomes unavailable before or during the takeover.
	if d.percent(60) {
		at := end + oneOf(d, 0, d.between(0, 3*time.Millisecond))
		p.Faults = append(p.Faults, Fault{At: at, For: downtime(), Kind: oneOf(d, "crash", "pause"), Hosts: fast})
	}
}

// moveAway delays the messages between host and all other hosts.
func (n *nemesis) moveAway(host string, delay time.Duration) (undo func()) {
	others := slices.DeleteFunc(n.r.hosts(), func(other string) bool { return other == host })
	set := func(delay time.Duration) {
		for _, other := range others {
			n.r.cluster.Network().Slow(simnet.Link{From: host, To: other}, delay)
			n.r.cluster.Network().Slow(simnet.Link{From: other, To: host}, delay)
		}
	}

	set(delay)
	return func() { set(0) }
}

// switchQuorumCommit does what understudyctl set-quorum-commit does, in the background.
func (n *nemesis) switchQuorumCommit() (undo func()) {
	view := n.view()
	primary, ok := view.Locate(view.Primary)
	if !ok {
		return nil
	}

	req := &pb.HandoverRequest{Group: n.r.cluster.Group(), QuorumCommit: new(!view.Group.HasQuorumCommit())}
	handOver := func(ctx context.Context, c pb.AdminClient) error {
		_, err := c.Handover(ctx, req)
		return err
	}
	n.r.group.Go(func() {
		err := n.r.admin(context.Background(), primary, 3*time.Second, handOver)
		n.r.coverage.add(quorumSwitched, boolToInt(err == nil))
		n.r.trace("      setting quorum commit to %v returned %v", req.GetQuorumCommit(), err)
	})
	return func() {}
}

// restartForSecondLog calls restart as soon as the candidate's status asks for a second log, as an
// operator would. The returned function calls it otherwise, and waits for it.
func (r *run) restartForSecondLog(candidate int, restart func()) func() {
	if r.plan.Quorum == nil {
		return restart
	}

	promoted := make(chan struct{})
	var watcher sync.WaitGroup
	watcher.Go(func() {
		defer restart()

		for range recoveryTimeout / operatorInterval {
			select {
			case <-promoted:
				return
			case <-time.After(operatorInterval):
			}

			if len(r.cluster.Replica(candidate).Status().AwaitedLogs) > 0 {
				return
			}
		}
	})
	return func() {
		close(promoted)
		watcher.Wait()
	}
}

// minReadCopies returns how many replicas must have a write that a read at Stable has returned.
func minReadCopies(view election.State) int {
	if view.Group.HasQuorumCommit() && len(view.InSync) > view.Group.Floor() {
		return len(view.InSync) - 1
	}
	return len(view.InSync)
}
