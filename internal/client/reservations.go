package client

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// reservation holds a nested call's position in line. Concurrent handlers get their seqNums from
// the calling group's log, but a session must send its frames in seqNum order.
type reservation struct {
	nonce   orderstate.Nonce
	seqNum  uint64
	entered *session      // nil until the call begins; it begins again after a recovery
	wake    chan struct{} // capacity 1
}

// reservations is in the order of the calls to Reserve.
type reservations []*reservation

// Reserve makes the calls of later reservations wait until the call with this seqNum has begun, or
// Unreserve is called. nonce identifies the session.
func (cl *Client) Reserve(nonce orderstate.Nonce, seqNum uint64) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	cl.reserved = append(cl.reserved, &reservation{nonce: nonce, seqNum: seqNum, wake: make(chan struct{}, 1)})
}

// Unreserve removes a reservation, if it exists. Call it when the call has ended or will not be
// made.
func (cl *Client) Unreserve(nonce orderstate.Nonce, seqNum uint64) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if i := cl.reserved.index(nonce, seqNum); i >= 0 {
		cl.reserved = slices.Delete(cl.reserved, i, i+1)
		cl.reserved.notify(i)
	}
}

func (rs reservations) index(nonce orderstate.Nonce, seqNum uint64) int {
	return slices.IndexFunc(rs, func(r *reservation) bool { return r.seqNum == seqNum && r.nonce == nonce })
}

func (rs reservations) notify(i int) {
	if i < len(rs) {
		notify(rs[i].wake)
	}
}

// blocked returns nil if the call may begin in s, or else a channel that signals when to ask again.
func (rs reservations) blocked(s *session, seqNum uint64) <-chan struct{} {
	if i := rs.index(s.nonce, seqNum); i > 0 && rs[i-1].nonce == s.nonce && rs[i-1].entered != s {
		return rs[i].wake
	}
	return nil
}

// enter records that the call has begun in s, and wakes the next one.
func (rs reservations) enter(s *session, seqNum uint64) {
	if i := rs.index(s.nonce, seqNum); i >= 0 {
		rs[i].entered = s
		rs.notify(i + 1)
	}
}
