package client

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// NewGroupClient returns a Client with which a group's primary calls another group. epoch is the
// calling group's epoch. The parameter at is the session to resume, or zero to open one. Once that
// session ends, calls fail with SessionExpired instead of moving to a new session.
func NewGroupClient(
	ctx context.Context, log *logs.Logger, elapsed clock.Clock, prefix Prefix, epoch uint64, at Session,
) *Client {
	cl := New(ctx, log, elapsed, prefix)
	if cl.callerEpoch = epoch; at.Number != 0 {
		s := cl.session
		s.nonce, s.number, s.token = at.Nonce, at.Number, at.Token
		cl.group.id, cl.group.hadSession = at.Group, true
	}
	return cl
}

// Open blocks until a session is open and returns it.
func (cl *Client) Open(ctx context.Context) (at Session, err error) {
	for {
		cl.mu.Lock()
		s := cl.session
		until, err := cl.admit(0, false)
		if at = (Session{cl.group.id, s.number, s.token, s.nonce}); err != nil || s.isOpen() {
			cl.mu.Unlock()
			return at, err
		}
		cl.mu.Unlock()
		if err := cl.awaitAdmission(ctx, until, false); err != nil {
			return at, err
		}
	}
}

// HasSession reports whether at is still the client's current session.
func (cl *Client) HasSession(at Session) bool {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.session.nonce == at.Nonce && cl.group.replacedErr == nil
}
