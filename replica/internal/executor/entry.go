package executor

import "github.com/understudy-rpc/understudy/orderstate"

// Body is the content of a logged request or stream message.
type Body struct {
	Method  string // empty for stream messages after the first; their payload identifies the stream
	Payload []byte
}

// streamReply returns a placeholder for the reply log if b opens a stream, and nil otherwise.
func (b *Body) streamReply(k orderstate.OrderNum) *Reply {
	if b.Method == "" {
		return nil
	}
	return tombstone(k)
}

// Entry is an executable log entry (the patent's messageOrder) with its message, if any.
type Entry struct {
	orderstate.Ordered
	Logged   orderstate.Message
	reply    *Reply
	results  []Entry // the effect results that this entry's handler consumed
	consumed bool    // this entry is an effect result that a handler has consumed
}

// recordedTurn is a replay.Turn: an entry, its effect results, and the secret that seeds Rand.
type recordedTurn struct {
	entries []Entry
	secret  []byte
}
