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
	Logged orderstate.Message
}

// recordedTurn is a replay.Turn: an entry and the secret that seeds Rand.
type recordedTurn struct {
	entry  Entry
	secret []byte
}
