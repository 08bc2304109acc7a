//go:build !linux

package netfault

import "time"

// timer is the portable fallback for the timerfd implementation in timer_linux.go.
type timer struct{}

func newTimer() timer { return timer{} }

func (timer) wait(d time.Duration) { time.Sleep(d) }

func (timer) stop() {}
