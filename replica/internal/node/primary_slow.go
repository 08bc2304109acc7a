package node

import (
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

var errRoleCircles = errors.New("replica: its last handover did not help, because the role came back from " +
	"another slow primary; reduce the load, or add CPU")

// slowPrimaryLoop hands over if the backups find this primary slow, and quorum commit lets calls
// skip it as a backup (the slow primary rule). slowPredecessor names the former primary if that has
// handed over for the same reason.
func (p *primaryLoop) slowPrimaryLoop(slowPredecessor string) {
	cooldown := p.in.n.slowHandover.load().Inherit(slowPredecessor != "")
	for {
		select {
		case <-p.primary.Blamed():
		case <-p.primary.Ctx.Done():
			return
		}
		if !p.primary.ShouldResignAsSlow() {
			continue
		}

		if mustStay := cooldown.Extend(p.in.n.clock()); mustStay {
			p.keepRole(errRoleCircles, membership.CooldownInterval)
			continue
		}

		err := p.resignAsSlow(slowPredecessor)
		if err == nil || p.primary.Ctx.Err() != nil {
			return
		}

		// A handover that fails may have blocked calls, so do not repeat it soon.
		p.keepRole(err, p.in.m.Timeouts().SlowHandoverRetry())
	}
}

// keepRole logs why this slow primary does not hand over, and waits for d or the end of its epoch.
func (p *primaryLoop) keepRole(reason error, d time.Duration) {
	p.in.log.RateLimited(p.in.n.clock(), slog.LevelWarn, "the primary is slow, but keeps its role", "err", reason)
	closedWithin(d, p.primary.Ctx.Done())
}

// resignAsSlow hands over to the best backup. A passive one first replays its log, while this
// primary still serves.
func (p *primaryLoop) resignAsSlow(slowPredecessor string) error {
	p.primary.BeginSlowHandover(slowPredecessor)
	defer p.primary.EndSlowHandover()

	if err := p.handOver(p.primary.Ctx, "", election.Group{}); err != nil {
		return err
	}

	p.in.n.slowHandover.start(p.in.n.clock())
	p.in.log.Warn("handed over because this replica is slow; check its network and CPU")
	return nil
}

// sharedCooldown keeps a membership.Cooldown across the epochs and incarnations of a process.
type sharedCooldown struct {
	mu       sync.Mutex // guards cooldown
	cooldown membership.Cooldown
}

func (s *sharedCooldown) load() membership.Cooldown {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cooldown
}

func (s *sharedCooldown) start(now time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cooldown.Start(now)
}
