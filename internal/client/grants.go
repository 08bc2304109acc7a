package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/traffic"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// A busy primary answers a successful RPC with a grant: the permission to multiplex calls of that
// method for wire.GrantDuration (the multiplexing grant rule). These times count from when the
// client sent that RPC.
const (
	// grantTimeout leaves a call time to reach the primary before the grant expires there.
	grantTimeout = wire.GrantDuration * 4 / 5
	// After renewalDelay one call becomes an RPC, and another after each renewalInterval, until one
	// of them has renewed the grant.
	renewalDelay    = wire.GrantDuration / 2
	renewalInterval = wire.GrantDuration / 10
)

// grant holds the times, on the elapsed clock, at which a grant must be renewed and expires.
type grant struct{ renewAt, expiresAt time.Duration }

// recordGrant records a grant for an RPC that was sent at the given time. l may be nil.
func (l *Link) recordGrant(method string, sent time.Duration) {
	// Ignore a grant from before the current stream, and one that a later RPC has already renewed.
	if l != nil && sent >= l.began && sent+grantTimeout > l.grants[method].expiresAt {
		l.grants[method] = grant{sent + renewalDelay, sent + grantTimeout}
	}
}

// SetConn stores the driver's description of the current stream's connection, for UseGrant, and
// that connection's meter. conn must be comparable.
func (l *Link) SetConn(conn any, meter *traffic.Meter) {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	l.conn = conn
	l.meter = meter
	l.cursor.ackTimer = nil // End has stopped it, and it watches the previous meter

	// A link can be younger than its connection, and has then missed the handshake.
	if l.accepted == nil && l.dialErr == nil {
		l.accepted = meter
	}
}

// UseGrant reports whether r may be multiplexed, and on which connection. That needs a grant. After
// false the caller must send r as an RPC, because that may be the one that renews the grant.
func (cl *Client) UseGrant(r *Request) (conn any, ok bool) {
	cl.mu.Lock()
	defer cl.mu.Unlock()

	l := cl.primaryLink()
	if l != nil && l.isLocal { // a primary that forwards calls to itself needs no grant
		return nil, true
	}

	// Even with a grant, avoid the stream if the method is a read whose last reply was large. An
	// RPC carries such a reply with fewer copies.
	if l == nil || len(l.grants) == 0 || cl.session.reads.large[r.Method] {
		return nil, false
	}

	// The call will not be sent now, but moved to the one-way queue. It must not use up the renewal
	// below.
	if o, _ := cl.MethodOptions(r.Method); o.OneWay && r.MayEnqueue {
		return nil, false
	}

	switch g, now := l.grants[r.Method], cl.elapsed(); {
	case now >= g.expiresAt: // also if the method has no grant
		delete(l.grants, r.Method)
		return nil, false
	case now >= g.renewAt:
		// Only an RPC renews a grant. This call becomes one, while the others stay multiplexed.
		l.grants[r.Method] = grant{now + renewalInterval, g.expiresAt}
		return nil, false
	}
	return l.conn, len(r.Message) <= wire.MaxInMessage // a large request would delay the stream's other calls
}
