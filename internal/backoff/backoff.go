// Package backoff computes the delays between retries. They have a jitter of ±20%, which keeps
// clients that have failed together from retrying together.
package backoff

import (
	"math/rand/v2"
	"time"
)

// Exponential is a sequence of delays that double from Base up to Max, before their jitter. It is
// not safe for concurrent use.
type Exponential struct {
	Base, Max time.Duration
	// Seed determines the jitter, so that a simulation can reproduce it. 0 selects a random seed.
	// Next advances it.
	Seed uint64

	last time.Duration // without jitter
}

// Reset restarts the sequence at Base.
func (b *Exponential) Reset() { b.last = 0 }

// Next returns the next delay: twice the previous one, from Base up to Max, with a jitter of 20%.
func (b *Exponential) Next() time.Duration {
	b.last = min(max(2*b.last, b.Base), b.Max)
	if b.Seed == 0 {
		b.Seed = rand.Uint64()
	}
	b.Seed = b.Seed*6364136223846793005 + 1442695040888963407 // Knuth's MMIX generator; use the high bits
	return spread(b.last, float64(b.Seed>>32)/(1<<32))
}

// Jitter returns a random duration within 20% of d.
func Jitter(d time.Duration) time.Duration { return spread(d, rand.Float64()) }

// spread maps a fraction from 0 to 1 to a duration from 80% to 120% of d.
func spread(d time.Duration, fraction float64) time.Duration {
	return time.Duration(float64(d) * (0.8 + 0.4*fraction))
}
