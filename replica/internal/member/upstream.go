package member

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// isHeard notes that the primary is.
func (u *Upstream) isHeard(now time.Duration) { u.heard, u.hearing = now, true }

// hears says whether the primary is heard. Without a stream it isn't.
func (u *Upstream) hears(now time.Duration) bool {
	return u != nil && u.hearing && now-u.heard < Silence
}

// isDue asks for an acknowledgement at once. Without a stream, the next one begins with it.
func (u *Upstream) isDue() {
	if u != nil {
		signal(u.due)
	}
}

// grows asks for an acknowledgement of a longer order if the primary waits for it, or else would
// hear of much at once.
func (u *Upstream) grows(b *orderstate.Backup) {
	_, held, _ := b.Acknowledgement()
	if u != nil && (u.owes() || held >= u.acked+lazyAck || b.History().Logged() > lazyAckBytes) {
		signal(u.due)
	}
}

// waitsFor: the primary waits for what is held up to k. It says whether it hasn't been told that.
func (u *Upstream) waitsFor(k orderstate.OrderNum) bool {
	if k > u.acked {
		u.asked = max(u.asked, k)
		signal(u.due)
	}
	return k > u.acked
}

// owes says whether the primary waits for more than it was told.
func (u *Upstream) owes() bool { return u != nil && u.acked < u.asked }

// attached tells the primary that a session is heard.
func (u *Upstream) attached(s orderstate.Session) {
	if u != nil {
		delete(u.detach, s)
		u.attach[s] = true
		signal(u.due)
	}
}

// detached tells the primary that a session isn't heard any more, with the number of that.
func (u *Upstream) detached(s orderstate.Session, number uint64) {
	if u != nil {
		delete(u.attach, s)
		u.detach[s] = number
		signal(u.due)
	}
}

// tell puts what there is to say of sessions into a message for the primary.
func (u *Upstream) tell(req *pb.FollowRequest) {
	for s := range u.attach {
		req.Attach = append(req.Attach, uint64(s))
	}
	for s, number := range u.detach {
		req.Detach = append(req.Detach, &pb.Detaching{Session: uint64(s), Number: number})
	}
	clear(u.attach)
	clear(u.detach)
}
