package executor

import "github.com/understudy-rpc/understudy/orderstate"

// Body is the body of a message that executes a method.
type Body struct {
	Method  string // empty: of what a streaming call's caller sends after the opening, which says whose it is
	Payload []byte
}

// said is what the reply log has of a message of a streaming call.
func (b *Body) streamReply(k orderstate.OrderNum) *Reply {
	if b.Method == "" {
		return nil
	}
	return tombstone(k)
}

// Entry is one of messageOrder, with its message if it has one.
type Entry struct {
	orderstate.Ordered
	Logged   orderstate.Message
	reply    *Reply
	results  []Entry // the outcomes that its turn has taken
	consumed bool    // it is one that a turn has taken
}

// rehearsed is a turn that was executed, for a test: an entry, and the outcomes that it has taken;
// with the group's secret, which seeds Rand.
type recordedTurn struct {
	entries []Entry
	secret  []byte
}
