package member

import (
	"log/slog"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// This file has what one session may have of what all share: one that takes too much costs only
// itself.

// keeps counts what a stream keeps of a frame that isn't whole yet. It is of its session's share;
// beyond that such a frame is dropped, as one that is whole would be.
func (a *Attachment) keeps(frames *wire.Assembler) {
	m := a.m
	held := frames.Held()
	if held == a.partial {
		return
	}
	m.sources.partial -= a.partial
	a.partial = 0
	defer m.sources.counts()
	if held == 0 {
		return
	}
	m.sources.counts()
	t := m.takingOver() // what it has asked for again may be as much, of all, as a log
	asked := t != nil && t.again[a.session] && m.sources.partial+held <= m.Memory.ForLog()
	if !asked && !m.Memory.Fits(m.role.history().Of(a.session).WaitingBytes, held) {
		a.drops(held)
		frames.Drop()
		return
	}
	a.partial = held
	m.sources.partial += held
}

// logFrame logs a message for its order to come. The primary has its messages from the RPCs. Frames
// beyond the session's share of the log are dropped: what is ordered of them is fetched. But one
// that was announced is always kept: the order waits for it. It says false of one that was dropped.
func (a *Attachment) logFrame(msg orderstate.Message) bool {
	m := a.m
	f := m.role.logs()
	if f == nil {
		return true
	}
	h := f.backup.History()
	old, again := h.Has(msg.MessageID)
	of, more := h.Of(msg.Session), msg.Size-old.Size
	inShare := again || of.Waiting < maxOutstanding
	if more > 0 {
		inShare = inShare && m.Memory.Fits(of.WaitingBytes+a.partial-old.Size, more)
	}
	if !inShare && !f.backup.Announces(msg) {
		a.drops(msg.Size)
		return false
	}
	_, logged := f.backup.Message(msg)
	m.after(moved{Moved: logged})
	return true
}

// drops notes that a frame was dropped, and says so once for each stream.
func (a *Attachment) drops(size int) {
	m := a.m
	m.Stats.Dropped.Add(1)
	if a.dropped {
		return
	}
	a.dropped = true
	of := m.role.history().Of(a.session)
	m.rarely(slog.LevelWarn,
		"dropped a request that nobody has ordered, beyond its session's share of the log: what is ordered is fetched",
		"session", uint64(a.session), "bytes", size, "waiting", of.Waiting, "waitingBytes", of.WaitingBytes,
		"taken", m.Memory.Taken(), "memory", m.Memory.Bound())
}
