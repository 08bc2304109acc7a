package client

import (
	"encoding/binary"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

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
// simulation with fixed nonces. nonce is the random ID of the client's session, and seqNum numbers
// the call within it.
func jitterSeed(nonce orderstate.Nonce, seqNum uint64) uint64 {
	return binary.LittleEndian.Uint64(nonce[:]) ^ seqNum<<32
}
