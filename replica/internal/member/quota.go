package member

import (
	"log/slog"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// fitsFrame reports whether a session whose unordered frames have own bytes may add size more. The
// session is the user, because only the primary verifies principals.
func (m *Member) fitsFrame(own, size int) bool {
	return admission.Usage{Capacity: m.Memory.CallerLimit(), Own: own, Others: m.Memory.CallerBytes() - own,
		Users: m.role.history().OpenSessions()}.FitsBacklog(size)
}

// accountPartial charges an incomplete frame to the session's quota, or drops it if it is too
// large.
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
	t := m.takeover() // frames resent for a takeover may use the whole log budget
	asked := t != nil && t.resending[cs.session] && m.clients.partial+held <= m.Memory.LogLimit()
	if !asked && !m.fitsFrame(m.role.history().Usage(cs.session).WaitingBytes, held) {
		cs.recordDrop(held)
		frames.Drop()
		return
	}
	cs.partial = held
	m.clients.partial += held
}

// logFrame stores a request at a backup until its order arrives. It returns false if it dropped the
// request because of the session's quota; the backup fetches it later if needed. A request that is
// already ordered is never dropped, because execution is waiting for it.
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
		withinQuota = withinQuota && m.fitsFrame(usage.WaitingBytes+cs.partial-old.Size, more)
	}
	if !withinQuota && !bk.state.IsAnnounced(msg) {
		cs.recordDrop(msg.Size)
		return false
	}
	_, logged := bk.state.AddMessage(msg)
	m.notify(changes{Changes: logged})
	return true
}

// recordDrop counts a dropped frame, and logs the first one of each stream.
func (cs *ClientStream) recordDrop(size int) {
	m := cs.m
	m.Stats.Dropped.Add(1)
	if cs.dropped {
		return
	}
	cs.dropped = true
	usage := m.role.history().Usage(cs.session)
	m.logThrottled(slog.LevelWarn,
		"dropped unordered request over the session's quota; it will be fetched if it is ordered",
		"session", uint64(cs.session), "bytes", size, "waiting", usage.Waiting, "waiting_bytes", usage.WaitingBytes,
		"memory_used", m.Memory.Used(), "memory_limit", m.Memory.Limit())
}
