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
func (cs *ClientStream) accountPartial(frames *wire.Assembler) {
	m := cs.m
	held := frames.Buffered()
	if held == cs.partial {
		return
	}
	m.clients.partial -= cs.partial
	cs.partial = 0
	defer m.clients.updateBudget()
	if held == 0 {
		return
	}
	m.clients.updateBudget()
	t := m.takeover() // what it has asked for again may be as much, of all, as a log
	asked := t != nil && t.resending[cs.session] && m.clients.partial+held <= m.Memory.LogLimit()
	if !asked && !m.Memory.FitsRequest(m.role.history().Usage(cs.session).WaitingBytes, held) {
		cs.recordDrop(held)
		frames.Drop()
		return
	}
	cs.partial = held
	m.clients.partial += held
}

// logFrame logs a message for its order to come. The primary has its messages from the RPCs. Frames
// beyond the session's share of the log are dropped: what is ordered of them is fetched. But one
// that was announced is always kept: the order waits for it. It says false of one that was dropped.
func (cs *ClientStream) logFrame(msg orderstate.Message) bool {
	m := cs.m
	bk := m.role.asBackup()
	if bk == nil {
		return true
	}
	h := bk.state.History()
	old, again := h.Lookup(msg.MessageID)
	usage, more := h.Usage(msg.Session), msg.Size-old.Size
	withinQuota := again || usage.Waiting < maxOutstanding
	if more > 0 {
		withinQuota = withinQuota && m.Memory.FitsRequest(usage.WaitingBytes+cs.partial-old.Size, more)
	}
	if !withinQuota && !bk.state.IsAnnounced(msg) {
		cs.recordDrop(msg.Size)
		return false
	}
	_, logged := bk.state.AddMessage(msg)
	m.notify(changes{Changes: logged})
	return true
}

// drops notes that a frame was dropped, and says so once for each stream.
func (cs *ClientStream) recordDrop(size int) {
	m := cs.m
	m.Stats.Dropped.Add(1)
	if cs.dropped {
		return
	}
	cs.dropped = true
	usage := m.role.history().Usage(cs.session)
	m.logThrottled(slog.LevelWarn,
		"dropped a request that nobody has ordered, beyond its session's share of the log: what is ordered is fetched",
		"session", uint64(cs.session), "bytes", size, "waiting", usage.Waiting, "waitingBytes", usage.WaitingBytes,
		"taken", m.Memory.Used(), "memory", m.Memory.Limit())
}
