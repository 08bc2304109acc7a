package orderstate

// A forwarding session belongs to a replica that forwards the calls of stock clients. It may fail
// together with the primary, so no takeover waits for it, and no reply may depend on a request that
// only it could resend. Its nonce identifies it, which makes the distinction part of the log.

const forwardingPrefix = "\xf0fwd\x00\x9d"

// Forwarding returns n with the prefix that marks a forwarding session.
func (n Nonce) Forwarding() Nonce {
	copy(n[:], forwardingPrefix)
	return n
}

// IsForwarding reports whether n opens a forwarding session.
func (n Nonce) IsForwarding() bool { return string(n[:len(forwardingPrefix)]) == forwardingPrefix }

// IsForwarding reports whether n is a forwarding session. It may have expired, as long as the log
// holds its Expire entry.
func (h *History) IsForwarding(n Session) bool {
	s := h.sessions.known[n]
	return s != nil && s.nonce.IsForwarding()
}

// holdsReplies reports whether later replies must wait until o is stable, because a takeover could
// not obtain its message from a client.
func (h *History) holdsReplies(o OrderInfo) bool {
	// Only the primary has these messages. If it crashed, the new log would end before o, and a
	// client that had accepted a later reply would receive DataLoss.
	if o.Kind == Command || o.Kind == Open {
		return true
	}

	// A forwarding replica may be the primary or crash with it, and no takeover waits for it.
	return o.Kind == Request && h.IsForwarding(o.Session) && !without(r11Forwarded)
}
