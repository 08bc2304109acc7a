// Package work reduces the cost of goroutines for small jobs: it reuses them, and predicts which
// jobs need none of their own.
package work

import "sync"

// maxIdle limits the goroutines that a Pool keeps.
const maxIdle = 128

// Pool runs functions on reused goroutines, because growing a new stack costs more than a small
// handler. The zero value is ready to use. A Pool is safe for concurrent use.
type Pool struct {
	mu     sync.Mutex
	idle   []chan func() // most recently used last, since the runtime shrinks idle stacks
	closed bool
}

// Go is equivalent to a go statement, also after Close. f may call runtime.Goexit.
func (p *Pool) Go(f func()) {
	p.mu.Lock()
	last := len(p.idle) - 1
	if last < 0 {
		p.mu.Unlock()
		go p.run(f)
		return
	}
	next := p.idle[last]
	p.idle = p.idle[:last]
	p.mu.Unlock()
	next <- f
}

func (p *Pool) run(f func()) {
	for next := make(chan func(), 1); f != nil; f = <-next {
		f()
		if !p.keep(next) {
			return
		}
	}
}

// keep registers an idle goroutine, or returns false if it must exit.
func (p *Pool) keep(next chan func()) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed || len(p.idle) == maxIdle {
		return false
	}
	p.idle = append(p.idle, next)
	return true
}

// Close makes each goroutine exit once it is idle. It does not wait.
func (p *Pool) Close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, next := range p.idle {
		close(next)
	}
	p.idle = nil
	p.closed = true
}
