package work

import (
	"sync/atomic"
	"time"
)

// SlowJob is the run time above which a job is worth a goroutine of its own.
const SlowJob = 100 * time.Microsecond

// A slow job adds slowPenalty to the score and a fast one subtracts 1. One slow job does not
// reach slowScore, because any job can be preempted.
const (
	slowPenalty = 8
	slowScore   = 3 * slowPenalty
	maxScore    = 2 * slowScore
)

// Predictor predicts from earlier jobs whether the next one is slow. The zero value predicts that
// it is fast. It is safe for concurrent use, but may lose concurrent observations.
type Predictor struct{ score atomic.Int32 }

// Observe records the run time of a job.
func (p *Predictor) Observe(took time.Duration) {
	if score := p.score.Load(); took > SlowJob {
		p.score.Store(min(max(score, 0)+slowPenalty, maxScore))
	} else if score >= 0 {
		p.score.Store(score - 1)
	}
}

// SetSlow predicts slow jobs until many fast ones have been observed.
func (p *Predictor) SetSlow() { p.score.Store(maxScore) }

// IsSlow returns the prediction.
func (p *Predictor) IsSlow() bool { return p.score.Load() >= slowScore }

// IsFast reports whether there is evidence that the next job is fast. The zero value has none.
func (p *Predictor) IsFast() bool { return p.score.Load() < 0 }
