package client

import (
	"encoding/binary"
	"math/rand/v2"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Backoff computes retry delays that double from Base up to Max, with ±20% jitter.
type Backoff struct {
	Base, Max, last time.Duration
	seed            uint64 // jitter state; 0 selects a random seed
}

// The longest delays between the attempts of a call.
const (
	maxRetryDelay = 100 * time.Millisecond
	// maxCutOffRetryDelay applies while the client cannot connect to any replica. A new connection
	// ends the delay.
	maxCutOffRetryDelay = time.Second
)

// maxRetryDelay returns the longest delay before the next attempt of a call. No attempt can succeed
// while the client is cut off, and the first new connection ends the delay.
func (cl *Client) maxRetryDelay() time.Duration {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if cl.isCutOff() {
		return maxCutOffRetryDelay
	}
	return maxRetryDelay
}

// jitterSeed returns a seed that differs between clients and calls, but is reproducible in a
// simulation with fixed nonces.
func jitterSeed(nonce orderstate.Nonce, seqNum uint64) uint64 {
	return binary.LittleEndian.Uint64(nonce[:]) ^ seqNum<<32
}

// Reset restarts the sequence at Base.
func (b *Backoff) Reset() { b.last = 0 }

// Next returns the next delay.
func (b *Backoff) Next() time.Duration {
	b.last = min(max(2*b.last, b.Base), b.Max)
	if b.seed == 0 {
		b.seed = rand.Uint64()
	}
	b.seed = b.seed*6364136223846793005 + 1442695040888963407 // Knuth's MMIX generator; use the high bits
	return time.Duration(float64(b.last) * (0.8 + 0.4*float64(b.seed>>32)/(1<<32)))
}
