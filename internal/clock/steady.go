package clock

import (
	"context"
	"time"
)

// Steady is a wall clock that never decreases. While the underlying clock is behind the last
// result, Steady advances at half speed, so it absorbs a one-hour step back within two hours. It is
// not safe for concurrent use.
type Steady struct {
	wall    func() time.Time
	elapsed Clock
	last    int64 // the last result, in Unix microseconds

	behind bool          // the wall clock is behind last
	from   int64         // the value of last when the wall clock fell behind
	since  time.Duration // the value of elapsed when the wall clock fell behind
}

// NewSteady returns a Steady that follows wall.
func NewSteady(wall func() time.Time, elapsed Clock) *Steady {
	return &Steady{wall: wall, elapsed: elapsed}
}

// Next returns the time in Unix microseconds. It is at least floor and at least the last result.
//
// While the wall clock is behind those, as after a step back, the result advances at half speed. If
// it stood still, no timer would become due. At full speed, the wall clock would never catch up.
func (s *Steady) Next(floor int64) int64 {
	s.last = max(s.last, floor)
	wall := s.wall().UnixMicro()
	if wall >= s.last {
		s.last = wall
		s.behind = false
		return wall
	}

	// Remember when the wall clock fell behind, and add half of the time since then.
	now := s.elapsed()
	if !s.behind {
		s.behind = true
		s.from = s.last
		s.since = now
	}
	s.last = max(s.last, s.from+(now-s.since).Microseconds()/2)
	return s.last
}

// Peek returns what Next would return, but does not raise later results.
func (s *Steady) Peek(floor int64) int64 {
	copied := *s
	return copied.Next(floor)
}

type wallKey struct{}

// WithWall returns a context that makes replica.New use wall instead of time.Now, so that tests can
// simulate clock jumps.
func WithWall(ctx context.Context, wall func() time.Time) context.Context {
	return context.WithValue(ctx, wallKey{}, wall)
}

// Wall returns the wall clock set by WithWall, or time.Now.
func Wall(ctx context.Context) func() time.Time {
	if wall, ok := ctx.Value(wallKey{}).(func() time.Time); ok {
		return wall
	}
	return time.Now
}
