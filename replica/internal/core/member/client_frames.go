package member

import (
	"log/slog"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// fitsFrame reports whether a backup has room for size more bytes of this session's frames whose
// order has not arrived. The session already holds own bytes of them.
//
// If they fit, it may charge them to the session's user.
func (cs *SessionStream) fitsFrame(own, size int) bool {
	m := cs.m

	// First limit the session by itself, so that one client cannot fill a backup's memory.
	u := admission.Usage{Capacity: m.Memory.CallerLimit(), Own: own, Others: m.Memory.CallerBytes() - own,
		Users: m.role.history().OpenSessions()}
	if !u.FitsBacklog(size) {
		return false
	}

	// While the frames of all sessions together need little memory, skip the accounting by user.
	waiting := m.Memory.Waiting.Bytes()
	if waiting+size <= m.Memory.UnattributedLimit() {
		return true
	}

	// The session may have no account to charge. That of an entry replica (forwarding) needs none,
	// because that replica has charged its stock clients.
	info := m.clients.known[cs.session]
	if info == nil || info.host == nil || info.forwarding { // an entry replica has charged the callers
		return true
	}

	// Then limit the user, who could otherwise gain memory by opening more sessions. a.Usage counts
	// all frames under Others, so move this user's frames to Own.
	a := m.clients.chargeFrames(cs.session, info, own)
	u = a.Usage()
	frames := min(a.Frames.Bytes(), waiting) // some may have been ordered since they were charged
	u.Own += frames
	u.Others -= frames
	if !u.Fits(size) {
		return false
	}
	info.frames.Set(&a.Frames, own+size)
	return true
}

// chargeFrames sets the charge for a session's unordered frames, and returns its account. Only the
// primary verifies principals, so the host pays until a call with a principal has been executed.
func (cl *clients) chargeFrames(s orderstate.Session, info *sessionInfo, bytes int) *admission.Account {
	a := cl.m.Executor.LastAccount(s)
	if a == nil || a.Principal() == "" {
		a = info.host
	}
	info.frames.Set(&a.Frames, bytes)
	cl.hasFrameCharges = true
	return a
}

// accountPartial is called after each message of a client. A large frame arrives in chunks, which
// frames buffers until the last one. accountPartial charges those bytes to the session, or drops
// the frame if they exceed its quota; a backup can fetch the request later. cs.partial is the
// number of bytes charged so far.
func (cs *SessionStream) accountPartial(frames *wire.Assembler) {
	m := cs.m
	held := frames.Buffered()
	if held == cs.partial {
		return
	}

	// Remove the previous charge, so that the check below does not count those bytes twice.
	m.clients.partial -= cs.partial
	cs.partial = 0
	defer m.clients.updateBudget()
	if held == 0 {
		return
	}
	m.clients.updateBudget()

	// During a takeover, this replica asks a client to resend an ordered request that it has
	// dropped and no peer has. That frame may use the log's whole budget, because dropping it again
	// could lose an acknowledged write.
	t := m.takeover()
	asked := t != nil && t.resending[cs.session] && m.clients.partial+held <= m.Memory.LogLimit()
	if !asked && !cs.fitsFrame(m.role.history().Usage(cs.session).WaitingBytes, held) {
		cs.recordDrop(held)
		cs.frames = max(cs.frames, frames.PendingSeqNum()) // acknowledge it, and stop waiting for it
		frames.Drop()
		return
	}

	cs.partial = held
	m.clients.partial += held
}

// logFrame stores a request at a backup until its order arrives. It returns false if it dropped the
// request because of the session's quota; the backup fetches it later if needed. A request that is
// already ordered is never dropped, because execution is waiting for it.
func (cs *SessionStream) logFrame(msg orderstate.Message) bool {
	m := cs.m
	bk := m.role.asBackup()
	if bk == nil { // the primary receives its requests as calls
		pr := m.primary()
		if pr != nil && pr.Handover.offered {
			cs.hasUnloggedFrame = true
		}
		return true
	}

	// The quota limits both the number and the bytes of the session's requests that wait for their
	// order. A resent request replaces its earlier copy, so only its additional bytes count.
	h := bk.state.History()
	old, isResent := h.Lookup(msg.MessageID)
	usage := h.Usage(msg.Session)
	more := msg.Size - old.Size
	withinQuota := isResent || usage.Waiting < maxOutstanding
	if more > 0 {
		withinQuota = withinQuota && cs.fitsFrame(usage.WaitingBytes+cs.partial-old.Size, more)
	}
	if !withinQuota && !bk.state.IsAnnounced(msg) { // announced: its order entry has arrived
		cs.recordDrop(msg.Size)
		return false
	}

	_, logged := bk.state.AddMessage(msg)
	m.notify(changes{Changes: logged})
	return true
}

// recordDrop counts a dropped frame, and logs the first one of each stream.
func (cs *SessionStream) recordDrop(size int) {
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
