package nested

import (
	"cmp"
	"context"
	"maps"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A session takes no more calls while it is at one of its limits, which are below the callee's. The
// callee keeps every reply after the oldest open ticket, so one slow call can fill a session.
const (
	maxTickets    = 512     // open tickets
	maxWindow     = 4096    // seqNums above the low-water mark
	maxReplyBytes = 2 << 20 // replies above the low-water mark
	maxSessions   = 32      // with one group, in addition to the outbox's
)

// isFull reports whether the session is at one of its limits. The called group retains all replies
// from the oldest call without a logged result (s.open[0]) on, so one slow call can fill a session.
func (s *session) isFull() bool {
	if len(s.open) >= maxTickets || s.last-s.lowWater() >= maxWindow {
		return true
	}

	// The called group must keep every reply from the oldest open ticket on.
	return len(s.open) > 0 && s.replyBytes-s.open[0].replyBytes >= maxReplyBytes
}

// route selects the sessions that a call may use. Connections do not share sessions, because a
// callee accepts one stream per session and connections may have different credentials.
type route struct {
	callee turn.Callee
	oneWay bool
}

// link is a Sender's channel for one session.
type link struct {
	callee  turn.Callee
	channel turn.Channel
	close   context.CancelFunc
	used    bool // a call has used the channel, so no other connection may take the session
	opened  bool // this Sender opened the session
}

// grant holds the tickets of calls that may be sent once entry loggedBy is stable.
type grant struct {
	tickets  []turn.Ticket
	loggedBy orderstate.OrderNum
	callee   turn.Callee // owns the tickets' channel
}

// add hands t to its call. The caller must hold caller.mu. If t was not issued on the session's
// current channel (its link), an earlier primary or connection may have sent the call. disabled is
// true only in mutation tests.
func (g *grant) add(t *ticket) {
	if disabled(ruleFixedMark) {
		t.lowWater = t.session.lowWater()
	}
	l := t.session.link
	t.sent = true
	l.used = true
	g.callee = l.callee
	g.tickets = append(g.tickets, turn.Ticket{Channel: l.channel, Session: t.session.Session, SeqNum: t.seqNum,
		LowWater: t.lowWater, MaybeExecuted: t.issuedOn != l})
}

// inherit returns the tickets that the given calls already have. Reusing them lets the callee
// recognize a call that an earlier primary has sent.
func (s *Sender) inherit(callee turn.Callee, ids ...CallID) grant {
	s.caller.mu.Lock()
	defer s.caller.mu.Unlock()
	g := grant{loggedBy: s.cfg.Last}
	for _, id := range ids {
		if t := s.caller.tickets[id]; t != nil && s.ctx.Err() == nil {
			// The ticket determines the shard, wherever the call's slot is now. If another
			// connection has the session, the call shares its channel.
			s.claim(t.session, cmp.Or(callee.Shard(t.session.target), callee))
			g.add(t)
		}
	}
	return g
}

// opener waits until a channel has an open session.
type opener func(turn.Channel) (turn.Session, error)

// issue logs tickets for the given calls, in one session.
func (s *Sender) issue(r route, open opener, ids ...CallID) (g grant, err error) {
	err = s.withSession(r, open, func(sess *session) (err error) {
		g, err = s.issueIn(sess, ids)
		return err
	})
	return g, err
}

// connect waits until the called group has responded on a channel of r.
func (s *Sender) connect(r route, open opener) error {
	var ch turn.Channel
	var resumed turn.Session
	err := s.withSession(r, open, func(sess *session) error {
		ch = sess.link.channel
		resumed = sess.Session
		return nil
	})
	if err != nil {
		return err
	}

	// If the session has expired meanwhile, the channel has opened another. Retire the old one, so
	// that it gets no more tickets.
	if _, err = open(ch); !ch.HasSession(resumed) {
		return cmp.Or(s.retire(resumed), err)
	}
	return err
}

// withSession runs f as an update, with a session that can take a call on r. It opens one if
// needed.
func (s *Sender) withSession(r route, open opener, f func(*session) error) error {
	for {
		var spare *link
		err := s.update(func() (err error) {
			if sess := s.pickSession(r); sess != nil {
				return f(sess)
			}
			spare, err = s.spareLink(r)
			return err
		})
		if spare == nil { // f has run, or no session can be opened
			return err
		}

		// Wait for the callee outside an update, so that it cannot delay the calls to other groups.
		// Then start over, because concurrent calls may fill the new session.
		opened, err := open(spare.channel)
		if err != nil {
			return err
		}
		if err := s.update(func() error { return s.addSession(r, spare, opened) }); err != nil {
			return err
		}
		s.dropOrphans() // one of them may have filled the previous session
	}
}

// retire logs the end of a session.
func (s *Sender) retire(ended turn.Session) error {
	return s.update(func() error {
		u := new(pb.CallerUpdate)
		s.addRetirement(u, ended)
		_, err := s.append(u)
		return err
	})
}

// The remaining methods require caller.mu.

// addRetirement makes u end a session. The session's channel opens the next one, so that it keeps
// rejecting calls if the called group was replaced. A session that is gone or retired has passed
// its channel on already.
func (s *Sender) addRetirement(u *pb.CallerUpdate, ended turn.Session) {
	if sess := s.caller.findSession(ended.Nonce[:]); sess != nil && !sess.retired {
		spare := *sess.link
		r := route{spare.callee, sess.oneWay}
		s.spare[r] = append(s.spare[r], &spare)
	}
	u.Retired = [][]byte{ended.Nonce[:]}
}

// issueIn logs tickets with the next seqNums of sess. It must be called within update. It returns
// errOutdated if a one-way call was paused, changed or removed since its batch was chosen. Each
// ticket reserves its seqNum in the session's channel, so that a call with a later one cannot be
// sent first.
func (s *Sender) issueIn(sess *session, ids []CallID) (g grant, err error) {
	if !s.mayIssue(ids) {
		return g, errOutdated
	}

	u := new(pb.CallerUpdate)
	for i, id := range ids {
		u.Issued = append(u.Issued, &pb.Ticket{Call: id.toProto(), Session: sess.Nonce[:],
			SeqNum: sess.last + 1 + uint64(i), LowWater: sess.lowWater()})
	}
	if g.loggedBy, err = s.append(u); err != nil {
		return g, err
	}

	// append has applied the update, so the tickets exist now.
	for _, id := range ids {
		t := s.caller.tickets[id]
		t.issuedOn = sess.link
		t.reserve()
		g.add(t)
	}
	return g, nil
}

// reserve makes the calls enter the session in ticket order. Deliver does that for one-way calls.
func (t *ticket) reserve() {
	if s := t.session; !s.oneWay && !disabled(ruleOrder) {
		s.link.channel.Reserve(s.Session, t.seqNum)
	}
}

// pickSession returns the oldest session that can take a call on r, or nil. It skips a stale
// session, whose next seqNums may have been used by entries that a power failure has lost, and one
// that another connection is using.
func (s *Sender) pickSession(r route) *session {
	for _, sess := range s.caller.sessions {
		if r.matches(sess) && !s.isStale(sess) && !sess.isFull() && s.claim(sess, r.callee) {
			return sess
		}
	}
	return nil
}

func (r route) matches(s *session) bool {
	return s.target == r.callee.Name() && s.oneWay == r.oneWay && !s.retired
}

// isStale reports whether tickets of the session may have been lost.
func (s *Sender) isStale(sess *session) bool {
	return s.cfg.NewSessions && (sess.link == nil || !sess.link.opened)
}

// claim binds a session with another group to callee, one of this process's connections to that
// group. It returns false if another connection is using the session. sess.link is the current
// binding, or nil.
func (s *Sender) claim(sess *session, callee turn.Callee) bool {
	// The called group accepts one stream per session, so taking the session would interrupt the
	// other connection's calls. That is harmless only if that connection has made no call in the
	// session, or is closed.
	l := sess.link
	belongsToOther := l != nil && l.callee != callee
	if belongsToOther && l.used && !l.callee.IsClosed() {
		return false
	}

	// Open the session's stream on this connection, which replaces sess.link.
	if l == nil || belongsToOther {
		s.resume(sess, callee)
	}

	sess.link.used = true
	return sess.link.callee == callee
}

// resume attaches a session to a new channel. The new link keeps the flag opened, which means that
// this primary has opened the session.
func (s *Sender) resume(sess *session, callee turn.Callee) {
	l := s.newLink(callee, sess.Session)
	if old := sess.link; old != nil {
		old.close()
		l.opened = old.opened
	}
	sess.link = l

	// The new channel must keep the order of the tickets whose calls have yet to be sent.
	for _, t := range sess.open {
		if !t.sent {
			t.reserve()
		}
	}
}

func (s *Sender) newLink(callee turn.Callee, resumed turn.Session) *link {
	ctx, cancel := context.WithCancel(s.ctx)
	return &link{callee: callee, channel: callee.NewChannel(ctx, s.cfg.Epoch, resumed), close: cancel}
}

// spareLink returns the link that opens the next session on r. Concurrent calls share it. A link is
// spare until its session is in the log. Stale sessions do not count towards the limit, because
// addSession retires them.
func (s *Sender) spareLink(r route) (*link, error) {
	n := 0
	for _, sess := range s.caller.sessions {
		if r.matches(sess) && !s.isStale(sess) {
			n++
		}
	}
	if n >= maxSessions {
		return nil, status.Errorf(codes.ResourceExhausted,
			"understudy: all %d sessions with group %q are taken by slow calls or other connections; "+
				"check that it responds, and share one ClientConn among the handlers",
			n, r.callee.Name())
	}

	if len(s.spare[r]) == 0 {
		maps.DeleteFunc(s.spare, func(r route, _ []*link) bool { return r.callee.IsClosed() })
		s.spare[r] = []*link{s.newLink(r.callee, turn.Session{})}
	}
	return s.spare[r][0], nil
}

// addSession logs the session that a spare link has opened, unless a concurrent call has done so.
// That call has then removed the link from the front of s.spare[r].
func (s *Sender) addSession(r route, spare *link, opened turn.Session) error {
	if len(s.spare[r]) == 0 || s.spare[r][0] != spare {
		return nil
	}
	s.spare[r] = s.spare[r][1:]

	// The same entry retires the stale sessions, which would otherwise stay in the state unused.
	added := session{Session: opened, target: r.callee.Name(), oneWay: r.oneWay}
	u := &pb.CallerUpdate{Opened: []*pb.GroupSession{added.toProto()}}
	for _, sess := range s.caller.sessions {
		if r.matches(sess) && s.isStale(sess) {
			u.Retired = append(u.Retired, sess.Nonce[:])
		}
	}
	if _, err := s.append(u); err != nil {
		return err
	}

	spare.opened = true
	spare.used = true
	s.caller.findSession(opened.Nonce[:]).link = spare
	return nil
}
