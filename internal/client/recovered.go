package client

import (
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// errRecovered ends the sessions at a group that an operator has recovered from a journal.
var errRecovered = errorf(Lost, "understudy: the group was recovered from one replica's journal, and writes missing "+
	"from that journal are lost; later calls go to the recovered group")

// resume switches to the group that was recovered from the current one. Its epochs and its secret
// are unrelated to the old ones, but it has the old sessions and their replies.
//
// A calling group keeps its session, so that its call in flight is deduplicated. An ordinary client
// gets errRecovered once and opens a new session.
func (src *Source) resume(id uint64) {
	src.log.Warn("switching to the recovered group", "old", fmt.Sprintf("%x", src.group.id),
		"group", fmt.Sprintf("%x", id))
	old := src.session
	old.end(errRecovered)
	src.group.id, src.group.mark, src.group.minEpoch = id, nil, 0
	src.primary, src.level = election.Member{}, pb.Level_LEVEL_UNSPECIFIED
	s := src.session
	s.source = orderstate.NewSource()
	if src.speaksIn != 0 {
		s.nonce, s.number = old.nonce, old.number // the Welcome brings the new token
		return
	}
	src.Counts.Lost.Add(1)
	src.loss = errRecovered
}

// survivesRecovery reports whether a call that ended with err is retried at the recovered group.
func (r *Request) survivesRecovery(err error) bool {
	return (r.SeqNum != 0 || r.Nested && r.ReadOnly) && errors.Is(err, errRecovered)
}

// admitNested is admit for a handler's call. It leaves errRecovered for the connection's other
// users.
func (src *Source) admitNested(size int) (entrance, error) {
	if errors.Is(src.loss, errRecovered) {
		src.loss = nil
		defer func() { src.loss = errRecovered }()
	}
	return src.admit(size, false)
}
