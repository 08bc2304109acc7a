package client

import (
	"context"
	"slices"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// NewGroupClient returns a Client with which a group's primary calls another group. epoch is the
// calling group's epoch. The parameter at is the session to resume, or zero to open one. Once that
// session ends, calls fail with SessionExpired instead of moving to a new session.
func NewGroupClient(
	ctx context.Context, log *logs.Logger, elapsed clock.Clock, prefix Prefix, epoch uint64, at Session,
) *Client {
	cl := New(ctx, log, elapsed, prefix)
	cl.callerEpoch = epoch
	if at.Number != 0 {
		s := cl.session
		s.nonce = at.Nonce
		s.number = at.Number
		s.token = at.Token
		cl.group.id = at.Group
		cl.group.hadSession = true
	}
	return cl
}

// Open blocks until a session is open and returns it.
func (cl *Client) Open(ctx context.Context) (at Session, err error) {
	for {
		cl.mu.Lock()
		s := cl.session
		until, err := cl.admit(0, false)
		at = (Session{cl.group.id, s.number, s.token, s.nonce})
		if err != nil || s.isOpen() {
			cl.mu.Unlock()
			return at, err
		}
		cl.mu.Unlock()
		if err := cl.awaitAdmission(ctx, until, false); err != nil {
			return at, err
		}
	}
}

// maySendToPrimary reports whether a primary is known and attempts may go to it. A calling group's
// client must first have received that replica's Welcome. Until then, the replica may reject the
// calls that the group's former primary has settled (the settlement rule).
func (cl *Client) maySendToPrimary() bool {
	if cl.primary.IsZero() || slices.ContainsFunc(cl.links, (*Link).awaitsNewStream) {
		return false
	}
	return cl.callerEpoch == 0 || slices.ContainsFunc(cl.links, (*Link).isPrimary)
}

// HasSession reports whether at is still the client's current session.
func (cl *Client) HasSession(at Session) bool {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.session.nonce == at.Nonce && cl.group.replacedErr == nil
}

// IsReplaced reports whether the client rejects calls because an operator replaced the group.
func (cl *Client) IsReplaced() bool {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.group.replacedErr != nil
}

// resolveInherited returns the result of a one-way call that a former primary may have sent, and
// that has failed to begin with err. If its session expired, the callee reports whether it was
// executed.
func (cl *Client) resolveInherited(r *Request, err error) error {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if s := cl.lastExpired; s != nil && s.nonce == r.Session.Nonce {
		switch s.awaitOutcome(r.SeqNum) {
		case verdictAccept:
			return nil
		case verdictNewSession:
			return errGroupSessionExpired
		}
	}
	return err
}

// SendDeadlockProbe queues p for the primary. It may drop p, because probes are repeated.
func (cl *Client) SendDeadlockProbe(p *pb.DeadlockProbe) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if l := cl.primaryLink(); l != nil && len(l.sender.probes) < wire.MaxDeadlockProbes {
		l.sender.probes = append(l.sender.probes, p)
		l.sender.flush()
	}
}
