package member

import (
	"github.com/understudy-rpc/understudy/orderstate"
)

// A calling group's primary may fail together with this group's, and its successor may need this
// group for its own takeover. A takeover therefore does not wait for a calling group (the calling
// group rule). That is safe because none of the group's replies relies on the primary lease:
//
//   - Its writes use a group session, which accepts only replies that no takeover can undo.
//   - Its reads use the session of one replica's process. That session never attaches at a backup,
//     so each read waits for a read round.
//
// The rule has these limits:
//
//   - Any other call on a callee's connection waits for the backups too, and a nested read fails
//     below the floor.
//   - A takeover still waits for a session that was attached before its connection became a callee.
//     So does the first takeover of a recovering replica, for every calling group.
//   - A handover does not check that a group which only reads can reach the successor.

// isCallingGroup reports whether the client is a replica of a calling group.
func (cs *SessionStream) isCallingGroup() bool { return cs.callerEpoch != 0 || cs.staysDetached }

// isCallingGroup is like SessionStream.isCallingGroup for the latest stream of a session. It
// returns false if the session has never had a stream to this replica.
func (cl *clients) isCallingGroup(s orderstate.Session) bool {
	info := cl.known[s]
	if info == nil {
		return false
	}
	return info.callerEpoch != 0 || info.staysDetached
}

// staysDetached reports whether a session's client has asked the backups not to attach it.
func (cl *clients) staysDetached(s orderstate.Session) bool {
	info := cl.known[s]
	return info != nil && info.staysDetached
}

// neverAttaches reports whether a session is detached by design, rather than because of a fault.
func (cl *clients) neverAttaches(s orderstate.Session) bool {
	return cl.m.role.history().IsForwarding(s) || cl.staysDetached(s)
}

// skipGroupSessions stops the takeover from waiting for clients that are themselves replicated
// groups. Such a client may have lost its own primary in the same failure. It accepts only replies
// to stable entries, so it cannot hold the only copy of an acknowledged write.
//
// If needsRequests is set, the takeover still waits for one whose ordered request is missing,
// because another client may have accepted a reply that depends on that request.
func (t *Takeover) skipGroupSessions(needsRequests bool) {
	for s, info := range t.m.clients.known {
		// callerEpoch is 0 unless the client is itself a replicated group.
		switch {
		case info.callerEpoch == 0:
		case needsRequests:
			t.state.AwaitOnlyMessages(s)
		default:
			t.state.FinishSession(s)
		}
	}
}
