package member

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// This file keeps the group's time (the group time rule). Heartbeats carry it to the backups, so
// that a successor continues it, and they carry the backups' wall clocks to the primary.

const (
	// maxClockDifference is the difference between wall clocks above which a replica warns.
	maxClockDifference = 250 * time.Millisecond
	// clockWarningInterval is the time after which it repeats that warning.
	clockWarningInterval = 10 * time.Minute
)

// groupTime is a member's estimate of the group's time.
type groupTime struct {
	*clock.Group
	isKnown  bool // a primary has sent or determined it
	isSkewed bool // the wall clock differed from it at the last reading

	nextWarningAt time.Duration // see warnIfAhead and warnIfTimestampsAreAhead

	peers map[*membership.Peer]clock.Reading // their wall clocks, as they last reported
}

func (g *groupTime) set(t time.Time) {
	g.Set(t)
	g.isKnown = true
}

// readTime returns the group's time, and warns when the wall clock starts to differ from it.
func (m *State) readTime() time.Time {
	now, skew := m.time.Now()

	// A difference means nothing until a primary has determined the group's time.
	isSkewed := skew != 0 && m.time.isKnown
	if isSkewed && !m.time.isSkewed {
		m.Log.Warn("wall clock differs from the group's time; ignoring it; check NTP",
			"ahead", skew.Round(time.Second))
	}
	m.time.isSkewed = isSkewed
	return now
}

// warnIfAhead warns if another replica's time is ahead of this one's. A time that is behind may
// only have been delayed, so the replica with the earlier clock reports each difference. Above
// clock.Tolerance, readTime warns instead.
func (m *State) warnIfAhead(peer string, ahead time.Duration) {
	if ahead <= maxClockDifference || ahead > clock.Tolerance || m.Clock() < m.time.nextWarningAt {
		return
	}
	m.time.nextWarningAt = m.Clock() + clockWarningInterval
	m.Log.Warn("wall clocks of the replicas differ; check NTP",
		"peer", peer, "peer_ahead", ahead.Round(time.Millisecond))
}

// ObserveTime returns the group's time for a report. Unlike GroupTime and Now, it does not raise
// the timestamps of later entries, so a primary may call it before it has determined the time.
func (m *State) ObserveTime() time.Time {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.readTime()
}

// GroupTime returns the time for a read-only handler.
func (m *State) GroupTime() time.Time {
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr := m.primary(); pr != nil {
		return time.UnixMicro(pr.now())
	}
	return m.readTime()
}

// now returns the timestamp for the next entry, in microseconds since 1970.
func (pr *Primary) now() int64 { return pr.steady.Next(pr.state.History().LastTime()) }

// sendTime adds the group's time to a heartbeat. It withholds a step that a failover could lose,
// because the successor would then step without an entry.
func (pr *Primary) sendTime(resp *pb.ReplicateResponse) {
	if pr.m.time.isKnown && pr.steppedAt <= pr.state.Stable() {
		resp.Time = pr.m.readTime().UnixMicro()
	}
}

// receiveTime adopts the group's time from the primary's heartbeat, if resp has one, so that this
// backup can continue that time after a takeover.
func (m *State) receiveTime(resp *pb.ReplicateResponse) {
	if resp.GetTime() == 0 {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.primary() != nil { // the message precedes this replica's takeover
		return
	}
	t := time.UnixMicro(resp.GetTime())
	if m.time.isKnown {
		m.time.Follow(t)
	} else {
		m.time.set(t)
	}
	m.warnIfAhead(m.knownPrimary.Name, t.Sub(m.readTime()))
}

// recordWall records the wall clock in a peer's message, if it has one.
func (m *State) recordWall(p *membership.Peer, wall int64) {
	if p != nil && wall != 0 {
		m.time.peers[p] = m.time.Reading(time.UnixMicro(wall))
	}
}

// CheckTime compares the group's time, with which the primary stamps entries, with the replicas'
// wall clocks. It warns of a peer's clock that is ahead, and corrects the group's time if most
// clocks have contradicted it for long enough.
//
// The primary calls it periodically. It may wait for a checkpoint, and must not be called
// concurrently.
func (pr *Primary) CheckTime() {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()

	// Skip the readings of peers that have left or disconnected, which may be outdated.
	for p, wall := range pr.m.time.peers {
		if pr.serving && pr.peers()[p.ID] == p && p.HasStream() {
			pr.m.warnIfAhead(p.Member.Name, pr.m.time.Offset(wall))
		}
	}

	if pr.serving {
		pr.warnIfTimestampsAreAhead()
	}

	// A correction may need an entry. None can be ordered once the primary has promised a successor
	// or a stopping backup that the log ends here (isHoldingResults).
	if pr.serving && !pr.isOver() && !pr.isHoldingResults() {
		_ = pr.adjustTime(pr.Ctx) // fails only if the epoch has ended
	}
}

// warnIfTimestampsAreAhead repeats a warning for as long as the timestamps, which never decrease,
// are ahead of the group's time. The warning of the step back alone would read as a repair.
func (pr *Primary) warnIfTimestampsAreAhead() {
	m := pr.m
	ahead := time.UnixMicro(pr.steady.Peek(pr.state.History().LastTime())).Sub(m.readTime())
	if ahead <= clock.Tolerance || m.Clock() < m.time.nextWarningAt {
		return
	}
	m.time.nextWarningAt = m.Clock() + clockWarningInterval
	m.Log.Warn("understudy.Now is ahead of the clocks, and runs at half speed until they catch up",
		"ahead", ahead.Round(time.Second))
}

// startTime determines the time of a group that has restarted. If its clock shows a gap, a primary
// that took over alone first waits briefly for the clocks of the replicas that are about to join.
func (pr *Primary) startTime(ctx context.Context) error {
	const enough = 2 // to outvote this replica
	m := pr.m
	waiting, cancel := context.WithTimeout(ctx, m.Timeouts().Failure())
	defer cancel()
	_ = m.await(waiting, func() bool {
		_, skew := m.time.Now()
		return pr.isOver() || skew == 0 || len(pr.walls()) >= min(enough, len(m.view.Replicas)-1)
	})
	if pr.isOver() {
		return ErrNotPrimary
	}
	return pr.adjustTime(ctx)
}

// walls returns the wall clocks of the peers that have reported theirs and have not failed.
func (pr *Primary) walls() (walls []clock.Reading) {
	for p, wall := range pr.m.time.peers {
		// Forget a peer that has left or was replaced.
		if pr.peers()[p.ID] != p {
			delete(pr.m.time.peers, p)
		} else if !p.IsRetained() {
			walls = append(walls, wall)
		}
	}
	return walls
}

// adjustTime corrects the group's time, with which the primary stamps entries, by the step that
// most replicas' wall clocks support. So that a brief clock error cannot fire timers early, a step
// is normally due only after the clocks have agreed on it for clock.StepDelay. It unlocks mu while
// it logs a step.
func (pr *Primary) adjustTime(ctx context.Context) error {
	m := pr.m
	now := m.readTime()
	isEmpty := pr.state.History().LastTime() == 0
	hasRestarted := !m.time.isKnown && !isEmpty // no primary has sent this replica the time
	step, isDue := m.time.Poll(pr.walls(), hasRestarted)

	// A step need not be due if there is no time to continue: the log has no timestamps yet, or the
	// group's time is unknown, as after a restart of all replicas.
	stepsAtOnce := isEmpty && step.Abs() > clock.Tolerance
	switch {
	case isDue:
		m.Log.Warn("stepping the group's time to follow most wall clocks", "step", step.Round(time.Second))
	case m.time.isKnown && !stepsAtOnce:
		return nil
	}

	target := now.Add(step)
	if isEmpty {
		m.time.set(target)
		return nil
	}

	// A small or backward step needs no entry. A large step forward is logged, so that every
	// replica can tell it from time that has really passed, and expires no idempotency keys early.
	step = target.Sub(time.UnixMicro(pr.now()))
	if step <= clock.Tolerance {
		m.time.set(target)

		// Timestamps never decrease. After a step back they advance at half speed until the group's
		// time has caught up with them. This reading starts that period.
		pr.now()
		return nil
	}

	m.mu.Unlock()
	err := m.Executor.OrderTimeStep(ctx, step)
	m.mu.Lock()
	if err == nil && pr.isOver() {
		return ErrNotPrimary
	}
	return err
}

// stepTime applies the step that entry k is about to record. No other entry may come between them.
func (pr *Primary) stepTime(k orderstate.OrderNum, step time.Duration) {
	pr.m.time.set(time.UnixMicro(pr.now()).Add(step))
	pr.steppedAt = k
}

// SkipTime makes the group's time follow a wall clock that a unit test has just advanced by d. The
// time counts as having passed, so unlike a step or an outage it extends no lease. The group must
// have only this replica.
func (m *State) SkipTime(d time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.time.Set(m.Wall())

	now := m.Clock()
	if report := m.outages.Report(now); report != nil {
		report.SampleUs += d.Microseconds()
		m.outages.Follow(report, now)
	}
}
