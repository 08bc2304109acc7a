package orderstate

import (
	"cmp"
	"encoding/binary"
	"maps"
	"slices"
)

// The model checker hashes and compares states by their canonical encodings. Two states are equal
// exactly if their encodings are, with digests standing in for message bodies. Variable-length data
// is length-prefixed. The format has no decoder and may change in any release.

// AppendTo appends the canonical encoding of the state.
func (s *Source) AppendTo(b []byte) []byte {
	b = appendUints(append(b, 'S'), uint64(s.epoch), uint64(s.first), uint64(s.stable), uint64(s.stableIn),
		uint64(s.deferredStable), uint64(s.held), s.arrivals, s.number, uint64(s.quorum))
	b = appendBools(b, s.started, s.verified)
	b = s.epochs.appendTo(b)
	b = appendUints(b, uint64(s.pendingRemoteOrder.len()))
	for _, r := range s.pendingRemoteOrder.all() {
		b = appendUints(b, uint64(r.Epoch), uint64(r.EpochFirst), uint64(r.First), uint64(r.Count), r.arrival)
		b = appendString(b, string(r.Sealed))
	}
	b = appendMap(b, s.accepted, appendUint, appendUint)
	b = appendMap(b, s.acked, appendString, appendUint)
	b = appendUints(b, uint64(len(s.required)))
	for _, m := range s.required {
		b = appendString(b, m)
	}
	return b
}

// AppendTo appends the canonical encoding of the state.
func (p *Primary) AppendTo(b []byte) []byte {
	b = p.h.appendTo(append(b, 'P'))
	b = appendUints(b, uint64(p.epoch), uint64(p.first), p.number, uint64(p.stable), uint64(p.pushed), uint64(p.max))
	b = appendMap(b, p.members, appendString, func(b []byte, a acknowledgement) []byte {
		return appendBools(appendUints(b, uint64(a.upTo), uint64(a.round)), a.started, a.joined)
	})
	b = appendMap(b, p.reflected, appendUint, appendUint)
	b = appendMap(b, p.held, appendUint, appendUint)
	b = appendMap(b, p.declared, appendUint, appendUint)
	b = appendBool(b, p.isLevelStable)
	b = appendUints(b, uint64(p.quota), uint64(p.round), uint64(len(p.effects)))
	for _, k := range p.effects {
		b = appendUint(b, k)
	}
	return appendMap(b, p.attached, appendString, func(b []byte, sessions map[Session]bool) []byte {
		return appendMap(b, sessions, appendUint, appendBool)
	})
}

// AppendTo appends the canonical encoding of the state.
func (b *Backup) AppendTo(buf []byte) []byte { return b.appendTo(append(buf, 'B')) }

func (b *Backup) appendTo(buf []byte) []byte {
	buf = b.h.appendTo(buf)
	buf = appendUints(buf, uint64(b.acknowledged), uint64(b.stable), uint64(b.stableIn), uint64(b.validIn),
		uint64(b.executed), uint64(b.diverged))
	buf = appendBools(buf, b.started)
	buf = appendMap(buf, b.pendingDestOrder, appendUint, appendOrdered)
	buf = appendUints(buf, uint64(b.base), b.detachRequests)
	buf = appendMap(buf, b.attached, appendUint, func(buf []byte, a attachment) []byte {
		return appendBool(appendUints(buf, a.number, uint64(a.upTo)), a.confirmed)
	})
	return appendMap(buf, b.early, appendUint, func(buf []byte, early []SeqNum) []byte {
		buf = appendUint(buf, len(early))
		for _, q := range slices.Sorted(slices.Values(early)) {
			buf = appendUint(buf, q)
		}
		return buf
	})
}

// AppendTo appends the canonical encoding of the state.
func (t *Takeover) AppendTo(b []byte) []byte {
	b = t.b.appendTo(append(b, 'T'))
	b = appendUint(b, t.epoch)
	b = appendMap(b, t.peers, appendString, appendBool)
	b = appendMap(b, t.inSync, appendString, appendBool)
	return appendMap(b, t.sessions, appendUint, appendBool)
}

func (h *History) appendTo(b []byte) []byte {
	b = h.epochs.appendTo(b)
	b = h.messages.appendTo(b)
	b = appendUints(b, uint64(h.compacted), uint64(h.compactedTime), uint64(h.lastTime), uint64(h.order.len()))
	b = appendUints(appendBool(b, h.durable.enabled), uint64(h.durable.epoch), uint64(h.durable.upTo))
	for _, o := range h.order.all() {
		b = appendOrdered(b, o)
	}
	return h.sessions.appendTo(b)
}

func (l *messageLog) appendTo(b []byte) []byte {
	b = appendUints(b, uint64(len(l.held)))
	for _, id := range slices.SortedFunc(maps.Keys(l.held), compareIDs) {
		m := l.held[id]
		b = appendUints(b, uint64(id.Session), uint64(id.SeqNum), uint64(m.AnsweredUpTo), m.Digest, uint64(m.Size))
		b = append(b, m.Nonce[:]...)
	}
	return b
}

func (t *sessionTable) appendTo(b []byte) []byte {
	b = appendMap(b, t.known, appendUint, func(b []byte, s *session) []byte {
		b = append(b, s.nonce[:]...)
		b = appendUints(b, uint64(s.answered), uint64(s.compactedMark), uint64(s.expired))
		return appendMap(b, s.calls, appendUint, appendUint)
	})
	byNonce := make(map[string]Session, len(t.byNonce))
	for nonce, n := range t.byNonce {
		byNonce[string(nonce[:])] = n
	}
	return appendMap(b, byNonce, appendString, appendUint)
}

func (t *epochTable) appendTo(b []byte) []byte {
	b = appendUint(b, len(t.starts))
	for _, s := range t.starts {
		b = appendUints(b, uint64(s.Epoch), uint64(s.First))
	}
	return b
}

func appendOrdered(b []byte, o Ordered) []byte {
	kind := uint64(o.Kind) << 1
	if o.HasOutcome {
		kind |= 1
	}
	return appendUints(b, uint64(o.OrderNum), uint64(o.SeqNum), uint64(o.Session), kind, uint64(o.First),
		uint64(o.Time), uint64(o.Quota), uint64(o.TimeoutMs), o.Digest, uint64(o.Epoch))
}

func appendUints(b []byte, vs ...uint64) []byte {
	for _, v := range vs {
		b = binary.AppendUvarint(b, v)
	}
	return b
}

func appendUint[T ~uint64 | ~int](b []byte, v T) []byte { return binary.AppendUvarint(b, uint64(v)) }

func appendString[T ~string](b []byte, s T) []byte { return append(appendUint(b, len(s)), s...) }

func appendBool(b []byte, v bool) []byte {
	if v {
		return append(b, 1)
	}
	return append(b, 0)
}

func appendBools(b []byte, vs ...bool) []byte {
	for _, v := range vs {
		b = appendBool(b, v)
	}
	return b
}

// appendMap appends m in key order.
func appendMap[K cmp.Ordered, V any](
	b []byte, m map[K]V, key func([]byte, K) []byte, value func([]byte, V) []byte,
) []byte {
	b = appendUint(b, len(m))
	for _, k := range sorted(maps.Keys(m)) {
		b = value(key(b, k), m[k])
	}
	return b
}

func compareIDs(a, b MessageID) int {
	return cmp.Or(cmp.Compare(a.Session, b.Session), cmp.Compare(a.SeqNum, b.SeqNum))
}
