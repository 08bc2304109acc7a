package executor

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// groupSessions holds this group's client sessions with other groups. It is guarded by App.turns.
type groupSessions struct {
	sessions   map[string]turn.Session
	announcers map[string]func(turn.EffectInfo) // by session used here: notifies the called group of a new primary
	busy       map[string]bool                  // sessions with a call in progress
}

const (
	maxConcurrentCalls = 16 // to one group in one turn
	maxSessionAttempts = 3  // per call, in case the called group keeps expiring sessions
)

// AnnouncePrimary notifies the groups that this one has called of the new primary, so that their
// own takeovers do not wait for the old one. ctx spans the epoch.
func (m *Machine) AnnouncePrimary(ctx context.Context, epoch orderstate.Epoch) {
	if m.app.turns.acquire(ctx) != nil {
		return
	}
	defer m.app.turns.release()
	d := turn.EffectInfo{EpochCtx: ctx, Epoch: uint64(epoch)}
	for d.SessionName, d.Session = range m.nested.sessions {
		if announce := m.nested.announcers[d.SessionName]; announce != nil && ctx.Err() == nil {
			announce(d)
		}
	}
}

func openSession(ctx context.Context, e *turn.Effect, info turn.EffectInfo) *pb.EffectResult {
	session, err := e.Open(ctx, info)
	if err != nil {
		return failedResult(err)
	}
	return &pb.EffectResult{Session: sessionToProto("", session)}
}

// performEffect runs an effect. Opening a session with another group is a separate logged
// effect, so that any later primary knows the session before a call uses it (the group session
// rule). A session carries one call at a time.
func (t *Turn) performEffect(ctx context.Context, env *turn.Turn, a *turn.Effect) (res turn.EffectResult, err error) {
	var logged loggedResult
	if a.Target == "" {
		logged, err = t.perform(ctx, env, a, turn.EffectInfo{})
		return logged.value(), err
	}
	if !t.locksState() {
		return res, status.Error(codes.Unimplemented, "understudy: a service with tables cannot call other groups")
	}
	er := &t.m.nested
	name := a.Target
	if t.m.app.sessionsPerEpoch {
		name = er.epochSessionName(a.Target, env.Epoch())
	}
	key := name
	for n := 1; er.busy[key]; n++ {
		if key = fmt.Sprintf("%s#%d", name, n); n == maxConcurrentCalls {
			return res, status.Errorf(codes.ResourceExhausted,
				"understudy: %s: too many concurrent calls to %s (limit %d)", env.Method(), a.Target, n)
		}
	}
	er.busy[key], er.announcers[key] = true, a.Announce
	defer delete(er.busy, key)
	for range maxSessionAttempts {
		session, ok := er.sessions[key]
		if !ok {
			open := *a
			open.Do = nil
			logged, err = t.perform(ctx, env, &open, turn.EffectInfo{SessionName: key})
			if res, session = logged.value(), sessionFromProto(logged.GetSession()); err != nil || res.Err != nil {
				return res, err
			}
		}
		session.Calls++
		er.sessions[key] = session
		logged, err = t.perform(ctx, env, a, turn.EffectInfo{SessionName: key, Session: session})
		if res = logged.value(); res.SessionEnded {
			delete(er.sessions, key)
		}
		if err != nil || !res.NotExecuted {
			break
		}
	}
	return res, err
}

// UseSessionsPerEpoch makes each epoch open new sessions with other groups. It is required if a
// power failure can lose stable entries on all replicas. A new call could otherwise reuse the
// sequence number of a lost call, and receive that call's reply.
func (a *App) UseSessionsPerEpoch() { a.sessionsPerEpoch = true }

// epochSessionName returns the name of the epoch's session with group, and drops older sessions.
func (er *groupSessions) epochSessionName(group string, epoch orderstate.Epoch) string {
	name := fmt.Sprintf("%s%%%d", group, epoch) // group names cannot contain %
	for key := range er.sessions {
		if strings.HasPrefix(key, group+"%") && !strings.HasPrefix(key, name) {
			delete(er.sessions, key)
			delete(er.announcers, key)
		}
	}
	return name
}

func sessionToProto(name string, s turn.Session) *pb.GroupSession {
	return &pb.GroupSession{Name: name, Group: s.Group, Session: s.Number, Token: s.Token, Nonce: s.Nonce[:],
		Calls: s.Calls}
}

func sessionFromProto(p *pb.GroupSession) turn.Session {
	s := turn.Session{Group: p.GetGroup(), Number: p.GetSession(), Token: p.GetToken(), Calls: p.GetCalls()}
	copy(s.Nonce[:], p.GetNonce())
	return s
}
