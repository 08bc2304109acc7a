package executor

import (
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// streamReply returns a placeholder for the reply log if b opens a stream, and nil otherwise.
func streamReply(b *wire.Body, k orderstate.OrderNum) *replies.Reply {
	if b.Method == "" {
		return nil
	}
	return replies.Tombstone(k)
}

// Entry is an executable log entry (the patent's messageOrder) with its message, if any.
type Entry struct {
	orderstate.Ordered
	Logged orderstate.Message
}

// recordedTurn is a replay.Turn: an entry and the secret that seeds Rand.
type recordedTurn struct {
	entry    Entry
	secret   []byte
	protocol uint32 // of the group, which a recording test does not upgrade
}
