package turn

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Place is a turn's place in the order, and what a handler learns by it.
type Position struct {
	secret []byte // the group's

	mu       sync.Mutex // guards what follows: handlers may have goroutines
	order    orderstate.OrderInfo
	rand     *rand.Rand
	effects  int  // were begun
	wallTime bool // it is no turn's: the time is the wall's
}

// Take makes it the place of another turn, in a group with that secret.
func (p *Position) Reset(order orderstate.OrderInfo, secret []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.order, p.secret, p.rand, p.effects = order, secret, nil, 0
}

// Follow makes it another's place, from which Rand goes on.
func (p *Position) CopyFrom(other *Position) {
	other.mu.Lock()
	order, secret, rand, acts := other.order, other.secret, other.rand, other.effects
	other.mu.Unlock()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.order, p.secret, p.rand, p.effects = order, secret, rand, acts
}

// OrderNum is the turn's place in the order.
func (p *Position) OrderNum() orderstate.OrderNum {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.order.OrderNum
}

// Epoch is the one in which the message was first ordered.
func (p *Position) Epoch() orderstate.Epoch {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.order.First
}

// Session is whose message has the turn.
func (p *Position) Session() orderstate.Session {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.order.Session
}

// Now is the time that the primary recorded when it first ordered the message.
func (p *Position) Now() time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.wallTime {
		return time.Now().UTC()
	}
	return time.UnixMicro(p.order.Time).UTC()
}

// Rand is seeded from the group's secret, and the epoch and orderNum in which the message was first
// ordered.
func (p *Position) Rand() *rand.Rand {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.rand == nil {
		h := hmac.New(sha256.New, p.secret)
		b := binary.AppendUvarint([]byte("rand"), uint64(p.order.First))
		h.Write(binary.AppendUvarint(b, uint64(p.order.OrderNum)))
		p.rand = rand.New(rand.NewChaCha8([32]byte(h.Sum(nil))))
	}
	return p.rand
}
