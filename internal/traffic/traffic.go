// Package traffic tells a slow connection from a dead one.
//
// On a slow link, a heartbeat or an acknowledgement can wait for many seconds behind the other data
// of its connection. Failure detectors therefore count bulk data as a sign of life: at least 4 KiB
// within 250 ms, which is 131 kbit/s. Less does not count, because gRPC still sends a few bytes for
// a replica that hangs, and so does a connection that has failed in the other direction.
//
// A silent connection may still lead to a peer that is only overloaded. The kernel knows whether
// the peer's host answers; see [Meter.HostAnswers].
//
// # Slow links
//
// Bulk data never renews a lease or acknowledges an entry. It prevents these reactions to silence:
//
//   - Between a client and a replica, it prevents a reconnection, a report that the primary is
//     unreachable, and a witness in a pre-vote.
//   - From a client, it keeps the primary from aborting its streams because a tick is overdue, and
//     a backup from closing its session stream as stalled.
//   - From the primary to a client, it keeps the stream of a full reply queue open for up to 30 s.
//   - Between replicas, it prevents the heartbeat timeout, and the timeouts of Fetch and Prepare.
//     It also prevents an eviction for a nearly full log, unless another backup has acknowledged
//     those entries.
//
// Only the receiver can observe the data, because a socket also accepts writes to a dead
// connection. It notifies the sender with the field receiving.
//
// # Limits
//
// Links are tested from 1 Mbit/s, with the flow-control windows of interceptor.ServerOptions.
//
//   - A connection that gets less than about 0.3 Mbit/s may count as dead during a transfer, which
//     then starts again.
//   - An entry replica forwards the streams and large requests of each principal on a separate
//     connection, up to 32, and each needs that rate. Ten requests of 256 KiB on 1 Mbit/s can cause
//     evictions, and their calls can fail with Unknown or Unavailable.
//   - The library's client sends a write to every replica. With three, an upload takes three times
//     as long as a stock client's.
//   - A client may have to resend a multiplexed request that spends more than 200 ms in transit,
//     once. If it reconnects during an upload, it may send the request twice more.
//   - A client reconnects if multiplexed replies fill the window of its session stream during a
//     slow upload, because the primary cannot report the progress. At an entry replica, that window
//     has 64 KiB. An upload may also start again if a proxy gives each RPC its own connection.
//   - If a client's requests reach a backup later than the primary, each message of its read-only
//     streams waits for a round trip to the backups, for 1 s at a time.
//   - A client does not notice a connection that becomes half-open between the header of a session
//     stream and its welcome. Its calls can time out until the primary hands over.
//   - The detection of a hung primary begins once the data in its sockets has arrived. Below
//     Stable, it can also wait until the upload of the only client has reached the backups.
//   - The primary evicts a backup whose link is slower than the writes when the log is nearly full.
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
