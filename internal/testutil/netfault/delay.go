package netfault

import (
	"errors"
	"net"
	"sync"
	"time"
)

// delayed adds a fixed latency to writes without reordering them or limiting bandwidth. Wrap both
// ends of a connection to delay both directions. Unlike netem, it is portable and does not need
// root.
type delayed struct {
	net.Conn
	delay time.Duration

	mu      sync.Mutex // guards the fields below
	changed sync.Cond  // signaled when queue or closing changes
	queue   []delayedWrite
	bytes   int // total size of queue
	closing bool
	err     error // error from the underlying connection, returned by the next Write

	closed chan struct{} // closed after the underlying connection is closed
}

type delayedWrite struct {
	due   time.Time
	bytes []byte
}

const (
	maxQueuedBytes = 64 << 20    // Write blocks above this limit
	flushGrace     = time.Second // time allowed for queued writes after Close
)

// Delay returns a connection that delivers each write to conn after d, or conn itself if d is 0.
func Delay(conn net.Conn, d time.Duration) net.Conn {
	if d == 0 {
		return conn
	}
	c := &delayed{Conn: conn, delay: d, closed: make(chan struct{})}
	c.changed.L = &c.mu
	go c.deliver()
	return c
}

// NetConn lets a client ask the kernel whether packets are lost.
func (c *delayed) NetConn() net.Conn { return c.Conn }

// Write queues a copy of b. It blocks only if the queue is full.
func (c *delayed) Write(b []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.err == nil && !c.closing && c.bytes > maxQueuedBytes {
		c.changed.Wait()
	}
	switch {
	case c.err != nil:
		return 0, c.err
	case c.closing:
		return 0, net.ErrClosed
	}
	c.queue = append(c.queue, delayedWrite{time.Now().Add(c.delay), append([]byte(nil), b...)})
	c.bytes += len(b)
	c.changed.Broadcast()
	return len(b), nil
}

// Close interrupts reads immediately, and closes the connection once queued writes are delivered.
func (c *delayed) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing {
		return net.ErrClosed
	}
	c.closing = true
	c.changed.Broadcast()
	now := time.Now()
	return errors.Join(c.Conn.SetReadDeadline(now), c.Conn.SetWriteDeadline(now.Add(c.delay+flushGrace)))
}

// Read reads without delay. After Close it returns net.ErrClosed.
func (c *delayed) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.closing {
			err = net.ErrClosed
		}
	}
	return n, err
}

// deliver performs each queued write when it is due. It returns after a write error, or when the
// queue has drained after Close.
func (c *delayed) deliver() {
	defer close(c.closed)
	defer c.Conn.Close()
	timer := newTimer()
	defer timer.stop()
	for {
		p, ok := c.next()
		if !ok {
			return
		}
		timer.wait(time.Until(p.due))
		_, err := c.Conn.Write(p.bytes)
		c.mu.Lock()
		c.bytes -= len(p.bytes)
		if err != nil {
			c.err = err
			c.queue = nil
		}
		c.changed.Broadcast()
		c.mu.Unlock()
		if err != nil {
			return
		}
	}
}

// next blocks until it can dequeue a write. It returns false if c is closed and drained.
func (c *delayed) next() (delayedWrite, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.queue) == 0 && !c.closing {
		c.changed.Wait()
	}
	if len(c.queue) == 0 {
		return delayedWrite{}, false
	}
	p := c.queue[0]
	c.queue[0] = delayedWrite{}
	c.queue = c.queue[1:]
	return p, true
}
