package work

import (
	"sync/atomic"
	"time"
)

// SlowTask is the run time above which a task is worth a goroutine of its own.
const SlowTask = 100 * time.Microsecond

// A slow task adds slowPenalty to the score and a fast one subtracts 1. One slow task does not
// reach slowScore, because any task can be preempted.
const (
	slowPenalty = 8
	slowScore   = 3 * slowPenalty
	maxScore    = 2 * slowScore
)

// Predictor predicts from earlier tasks whether the next one is slow. The zero value predicts that
// it is fast. It is safe for concurrent use, but may lose concurrent observations.
type Predictor struct{ score atomic.Int32 }

// Observe records the run time of a task.
func (p *Predictor) Observe(took time.Duration) {
	if score := p.score.Load(); took > SlowTask {
		p.score.Store(min(max(score, 0)+slowPenalty, maxScore))
	} else if score >= 0 {
		p.score.Store(score - 1)
	}
}

// SetSlow predicts slow tasks until many fast ones have been observed.
func (p *Predictor) SetSlow() { p.score.Store(maxScore) }

// IsSlow returns the prediction.
func (p *Predictor) IsSlow() bool { return p.score.Load() >= slowScore }

// IsFast reports whether there is evidence that the next task is fast. The zero value has none.
func (p *Predictor) IsFast() bool { return p.score.Load() < 0 }
