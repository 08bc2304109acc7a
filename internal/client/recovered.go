package client

import (
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// errRecovered ends the sessions at a group that an operator has recovered from a journal.
var errRecovered = errorf(DataLoss, "understudy: the group was recovered from one replica's journal, and writes "+
	"missing from that journal are lost; later calls go to the recovered group")

// resume switches to the group that was recovered from the current one. Its epochs and its secret
// are unrelated to the old ones, but it has the old sessions and their replies.
//
// A calling group keeps its session, so that its call in flight is deduplicated. An ordinary client
// gets errRecovered once and opens a new session.
func (cl *Client) resume(id uint64) {
	cl.log.Warn("switching to the recovered group", "old", fmt.Sprintf("%x", cl.group.id),
		"group", fmt.Sprintf("%x", id))
	old := cl.session
	cl.switchGroup(id, errRecovered)
	s := cl.session
	if cl.callerEpoch != 0 {
		// the next Welcome carries the new token
		s.nonce = old.nonce
		s.number = old.number
		return
	}
	cl.Counts.Lost.Add(1)
	cl.loss = errRecovered
}

// switchGroup ends the session with cause, and opens the next one at the group with the given ID.
func (cl *Client) switchGroup(id uint64, cause error) {
	cl.session.end(cause)
	cl.group.id = id
	cl.group.version = nil
	cl.group.minEpoch = 0
	cl.primary = election.Member{}
	cl.level = pb.Level_LEVEL_UNSPECIFIED
	cl.session.order = orderstate.NewSource()
}

// survivesRecovery reports whether a call that ended with err is retried at the recovered group.
func (r *Request) survivesRecovery(err error) bool {
	hasTicket := r.SeqNum != 0
	isNestedRead := r.Nested && r.ReadOnly
	if !hasTicket && !isNestedRead {
		return false
	}
	return errors.Is(err, errRecovered)
}

// admitNested is like admit, for a call made by a replicated handler. It leaves a pending
// errRecovered for the application's next call instead of returning it.
func (cl *Client) admitNested(size int) (admissionWait, error) {
	if errors.Is(cl.loss, errRecovered) {
		cl.loss = nil
		defer func() { cl.loss = errRecovered }()
	}
	return cl.admit(size, false)
}
