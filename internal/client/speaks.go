package client

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// NewSpeaker returns a Source that calls another group on behalf of the group whose primary this
// process is in epoch. It resumes the session at, unless that is zero. It has only one session:
// when that ends, calls fail with an Error of the kind Over.
func NewSpeaker(
	ctx context.Context, log *logs.Logger, elapsed clock.Clock, prefix Prefix, epoch uint64, at Session,
) *Source {
	src := New(ctx, log, elapsed, prefix)
	if src.speaksIn = epoch; at.Number != 0 {
		s := src.session
		s.nonce, s.number, s.token = at.Nonce, at.Number, at.Token
		src.group.id, src.group.adopted = at.Group, true
	}
	return src
}

// Open waits until there is a session.
func (src *Source) Open(ctx context.Context) (at Session, err error) {
	for {
		src.mu.Lock()
		s := src.session
		until, err := src.admit(0, false)
		if at = (Session{src.group.id, s.number, s.token, s.nonce}); err != nil || s.isOpen() {
			src.mu.Unlock()
			return at, err
		}
		src.mu.Unlock()
		if err := src.awaitEntrance(ctx, until, false); err != nil {
			return at, err
		}
	}
}

// Has says whether a session isn't over.
func (src *Source) Has(at Session) bool {
	src.mu.Lock()
	defer src.mu.Unlock()
	return src.session.nonce == at.Nonce && src.group.over == nil
}
