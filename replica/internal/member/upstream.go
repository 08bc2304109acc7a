package member

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Upstream is a stream to the primary, for whoever reads it, writes it, and fetches what it names.
type Upstream struct {
	Primary election.Replica
	Hello   *pb.FollowHello
	m       *Member

	// The member's mu guards the fields up to detach.
	cut      context.CancelCauseFunc
	heard    time.Duration // when the primary was last heard, or the stream begun
	hearing  bool          // it was heard on this stream
	serving  bool          // the primary has sent digests, so it has started serving
	incoming parts
	turnTime time.Duration // how long the primary says that its turns have taken

	due    chan struct{}       // capacity 1: an acknowledgement is
	acked  orderstate.OrderNum // told to the primary
	asked  orderstate.OrderNum // the primary waits for what is held up to here: each step is acknowledged at once
	attach map[orderstate.Session]bool
	detach map[orderstate.Session]uint64 // as which number

	// of who reads
	as   *following // nil: a joiner that has no state yet
	kept keptBack

	// of who fetches
	since   map[orderstate.MessageID]time.Duration // when it was seen first that a message is lacked
	fetched map[orderstate.MessageID]bool          // the last time
}

func newUpstream(m *Member, cut context.CancelCauseFunc) *Upstream {
	return &Upstream{
		m: m, as: m.following(), kept: keptBack{memory: m.Memory}, cut: cut, heard: m.Clock(),
		due: make(chan struct{}, 1), attach: map[orderstate.Session]bool{}, detach: map[orderstate.Session]uint64{},
	}
}

// Upstream begins a stream to the primary that is known. cut ends the stream; Leave must follow.
func (m *Member) Upstream(cut context.CancelCauseFunc) (*Upstream, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r, ok := registered(m.view, m.leader)
	if m.leader == m.Self {
		return nil, ErrHandedOver
	}
	if !ok {
		return nil, errors.New("replica: the primary isn't registered")
	}
	f := m.following()
	m.upstream = newUpstream(m, cut)
	m.upstream.Primary = r
	m.upstream.Hello = &pb.FollowHello{
		Group: m.view.Group.ID, Replica: m.Self.Name, Incarnation: m.Self.Incarnation,
		Epoch: uint64(m.role.epoch()), Joining: f == nil || !f.inSync, Versions: m.Versions,
		Level: pb.Level(m.level() + 1), Mark: m.mark(), Differed: m.Quarantine.Pending(),
		ChecksumsFrom: m.checksumsFrom(), ProcessId: m.ProcessID,
	}
	return m.upstream, nil
}

// Opened begins anew with the primary: there no session is attached but those that are told from
// now on.
func (u *Upstream) Opened() {
	if u.as != nil {
		u.m.mu.Lock()
		defer u.m.mu.Unlock()
		u.as.tellAll()
	}
}

// Leave notes that the stream has ended.
func (u *Upstream) Leave() {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	if f := u.m.following(); f != nil {
		f.reportUnlocated()
		if f.resync != nil {
			f.resync.cancel(errResyncInterrupted)
		}
	}
	u.m.upstream = nil
	u.kept.drop()
}

// IsSilent says whether the primary isn't heard for too long. A joiner is patient while the store
// names no other primary: it can't be elected, and a transfer that begins again takes the longer,
// the busier everyone is.
func (u *Upstream) IsSilent() bool {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	limit := Silence
	if f := u.m.following(); (f == nil || !f.inSync) && u.m.view.Primary == u.m.leader {
		limit = joinSilence
	}
	return u.m.Clock()-u.heard > limit
}

// Take takes one message of the primary. A joiner keeps it until it has its state.
func (u *Upstream) Take(resp *pb.FollowResponse) error {
	if u.as != nil {
		return u.as.followed(u, resp)
	}
	u.m.mu.Lock()
	u.isHeard(u.m.Clock())
	u.m.mu.Unlock()
	return u.kept.add(resp)
}

// Join makes a joiner a backup of the group that has welcomed it, with the state that it has
// restored, or, if it is passive, has in a spool; and takes what the primary has sent since.
func (u *Upstream) Join(
	b *orderstate.Backup, state State, absent map[orderstate.Session]time.Duration, w *pb.FollowWelcome,
	start *pb.EpochStart,
) error {
	m := u.m
	u.as = newFollowing(m, b, start)
	m.mu.Lock()
	now := m.Clock()
	for s, since := range absent { // no stream is bound before there is a state
		m.sources.absent[s] = now - min(since, sessionTimeout)
	}
	m.group, m.secret, m.seal = w.GetGroup(), w.GetSecret(), wire.NewSeal(w.GetSecret())
	m.Learn(w.GetMark())
	m.role = u.as
	if b.Last() == b.History().CutAt() { // the state is a checkpoint, without entries from a journal
		m.resetChecksums(b.History(), b.Epoch())
	}
	m.replay.recovered.Store(uint64(b.Last()))
	m.keeper.begins(b)
	m.Quarantine.replaced(noLimit) // a replica with a pending mismatch joins from the primary's checkpoint
	m.saveQuarantine(true)
	m.standby.begins(b.History().CutAt(), state)
	m.after(moved{rare: true})
	m.mu.Unlock()
	for _, resp := range u.kept.responses {
		if err := u.as.followed(u, resp); err != nil {
			return err
		}
	}
	u.kept.drop()
	u.isDue()
	return nil
}

// Due tells when there is something to say before the next heartbeat.
func (u *Upstream) Due() <-chan struct{} { return u.due }

// Next is what a follower says now; nil when it is none any more.
func (u *Upstream) Next() *pb.FollowRequest {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	switch role := u.m.role.(type) {
	case joining:
		return &pb.FollowRequest{}
	case *following:
		return role.says(u)
	}
	return nil
}

// Listen ends the streams of sources on which nothing has come for too long, and hears those again
// whose time is over. It is done with each heartbeat.
func (u *Upstream) Listen() {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	if f := u.m.following(); f != nil {
		f.cutUnheard()
		f.forgive()
		f.resync.abortIfBacklogged()
	}
}

// AwaitLate waits until messages are lacked that are ordered, and returns those that are late from
// their source, and have to be fetched (¶47): none, if all may be on their way.
func (u *Upstream) AwaitLate(ctx context.Context) ([]orderstate.MessageID, error) {
	f, m := u.as, u.m
	select {
	case <-f.lacking:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if ctx.Err() != nil { // the backup may be the primary's tail by now
		return nil, ctx.Err()
	}
	lacked := f.backup.Lacks(FetchBatch)
	if len(lacked) > 0 {
		signal(f.lacking) // look again, until they have come
		if f.isFull() && m.Machine.Executed() < f.backup.Last() {
			return nil, nil // it has enough to do
		}
	}
	now, before := m.Clock(), u.since
	u.since = make(map[orderstate.MessageID]time.Duration, len(lacked))
	for _, id := range lacked {
		u.since[id] = now
		if at, ok := before[id]; ok {
			u.since[id] = at
		}
	}
	late := slices.DeleteFunc(lacked, func(id orderstate.MessageID) bool { return !f.late(id, u.since[id], now) })
	f.missed(late, u.fetched)
	u.fetched = make(map[orderstate.MessageID]bool, len(late))
	for _, id := range late {
		u.fetched[id] = true
	}
	return late, nil
}

// keptBack is what a joiner hears from the primary while it restores its snapshot. It has half of
// the memory, as has what the primary keeps for a joiner.
type keptBack struct {
	memory    *budget.Budget
	responses []*pb.FollowResponse
	bytes     int
	heartbeat bool // the last one is nothing else
}

func (k *keptBack) drop() {
	k.memory.Transfer.Add(-k.bytes)
	*k = keptBack{memory: k.memory}
}

func (k *keptBack) add(resp *pb.FollowResponse) error {
	heartbeat := resp.GetWelcome() == nil && resp.GetEpochStart() == nil && !resp.GetInSync() &&
		len(resp.GetSourceOrderInfo())+len(resp.GetMessages())+len(resp.GetDetached())+
			len(resp.GetStreams()) == 0 && resp.GetChecksums() == nil
	if heartbeat && k.heartbeat { // the newer one says all that this one did
		k.responses[len(k.responses)-1] = resp
		return nil
	}
	k.heartbeat = heartbeat
	k.responses = append(k.responses, resp)
	size := proto.Size(resp)
	k.bytes += size
	k.memory.Transfer.Add(size)
	if k.bytes > k.memory.Bound()/2 {
		return errKeepsAll
	}
	return nil
}

var errKeepsAll = errors.New("replica: more was ordered than a joiner may keep while it restores its snapshot")

// IsInSync takes from a view whether this backup is in-sync: its primary may have written that, and
// died before it said so (R13).
func (m *Member) IsInSync(view election.State) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	f := m.following()
	if f != nil {
		f.inSync = view.IsInSync(m.Self)
	}
	return f != nil && f.inSync
}

// Fetch is some messages on their way from another replica that was asked for them.
type Fetch struct {
	m     *Member
	parts parts
	bytes int
}

// NewFetch begins it, with what the other replica is asked.
func NewFetch(m *Member, ids []orderstate.MessageID) (*Fetch, *pb.FetchRequest) {
	req := &pb.FetchRequest{Group: m.group}
	for _, id := range ids {
		req.Messages = append(req.Messages, &pb.MessageID{Session: uint64(id.Session), SeqNum: uint64(id.SeqNum)})
	}
	return &Fetch{m: m}, req
}

// Take logs messages that have come. It says when that is enough: the rest is asked for again, if
// this backup may still hold it.
func (f *Fetch) Take(messages []*pb.LoggedMessage) (enough bool, err error) {
	f.m.mu.Lock()
	defer f.m.mu.Unlock()
	if logs := f.m.role.logs(); logs != nil {
		var what orderstate.Moved
		for _, p := range messages {
			if f.bytes += len(p.GetMessage()); err == nil {
				var logged orderstate.Moved
				logged, err = logs.logMessage(&f.parts, p)
				what = what.With(logged)
			}
		}
		f.m.after(moved{Moved: what})
	}
	return f.bytes > wire.MaxMessage, err
}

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
