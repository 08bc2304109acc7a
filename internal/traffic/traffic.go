// Package traffic tells a slow connection from a dead one.
//
// On a slow link, a heartbeat or an acknowledgement can wait for many seconds behind the other data
// of its connection. Failure detectors therefore count bulk data as a sign of life: at least 4 KiB
// within 250 ms, which is 131 kbit/s. Less does not count, because gRPC still sends a few bytes for
// a replica that hangs, and so does a connection that has failed in the other direction.
//
// A silent connection may still lead to a peer that is only overloaded. The kernel knows whether
// the peer's host answers; see [Meter.HostAnswers].
package traffic

import (
	"math"
	"net"
	"sync"
	"time"
)

const (
	minBulkBytes = 4 << 10
	bulkInterval = 250 * time.Millisecond
)

// A Meter holds a connection's signs of life: when it last carried bulk data, and whether its host
// answers. It is safe for concurrent use. The zero value has seen none.
type Meter struct {
	mu     sync.Mutex // guards the fields below
	bytes  int        // received since began
	began  time.Time
	bulkAt time.Time

	socket net.Conn // see SetSocket
}

// Add records that n bytes have just arrived.
func (m *Meter) Add(n int) {
	now := time.Now()
	m.mu.Lock()
	defer m.mu.Unlock()

	if now.Sub(m.began) > bulkInterval {
		m.began = now
		m.bytes = 0
	}
	m.bytes += n
	if m.bytes >= minBulkBytes {
		m.bulkAt = now
		m.began = now
		m.bytes = 0
	}
}

// MarkBulk records the peer's report that bulk data is arriving at its end. m may be nil.
func (m *Meter) MarkBulk() {
	if m != nil {
		m.Add(minBulkBytes)
	}
}

// SinceBulk returns the time since the last bulk data, or the maximum duration if there was none or
// m is nil.
func (m *Meter) SinceBulk() time.Duration {
	if m == nil {
		return math.MaxInt64
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return time.Since(m.bulkAt) // saturates for the zero time
}

// A Timer is like the result of time.AfterFunc, but bulk data restarts it. It is safe for
// concurrent use.
type Timer struct {
	mu      sync.Mutex // guards the fields below
	timer   *time.Timer
	timeout time.Duration // 0 while the timer is stopped
}

// AfterSilence calls f in its own goroutine once timeout has passed without bulk data. timeout must
// be positive. m may be nil.
func (m *Meter) AfterSilence(timeout time.Duration, f func()) *Timer {
	t := &Timer{timeout: timeout}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timer = time.AfterFunc(timeout, func() {
		if t.expire(m.SinceBulk()) {
			f()
		}
	})
	return t
}

// expire reports whether the timer is due, and otherwise sets it to the remaining time.
func (t *Timer) expire(silence time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if silence < t.timeout {
		t.timer.Reset(t.timeout - silence)
		return false
	}
	return t.timeout > 0
}

// Reset restarts the timer with a positive timeout.
func (t *Timer) Reset(timeout time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timeout = timeout
	t.timer.Reset(timeout)
}

// Stop stops the timer. It does not wait for a function that is already due.
func (t *Timer) Stop() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timeout = 0
	t.timer.Stop()
}

// Wrap returns a connection whose reads are added to m.
func (m *Meter) Wrap(conn net.Conn) net.Conn { return meteredConn{conn, m} }

type meteredConn struct {
	net.Conn
	meter *Meter
}

// Read implements net.Conn.
func (c meteredConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.meter.Add(n)
	return n, err
}
