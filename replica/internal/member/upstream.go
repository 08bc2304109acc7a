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
	Hello   *pb.ReplicateHello
	m       *Member

	// The member's mu guards the fields up to detach.
	cancel    context.CancelCauseFunc
	lastRecv  time.Duration // when the primary was last heard, or the stream begun
	connected bool          // it was heard on this stream
	serving   bool          // the primary has sent digests, so it has started serving
	incoming  messageAssembler
	turnTime  time.Duration // how long the primary says that its turns have taken

	due    chan struct{}       // capacity 1: an acknowledgement is
	acked  orderstate.OrderNum // told to the primary
	asked  orderstate.OrderNum // the primary waits for what is held up to here: each step is acknowledged at once
	attach map[orderstate.Session]bool
	detach map[orderstate.Session]uint64 // as which number

	// of who reads
	backup *backup // nil: a joiner that has no state yet
	buffer joinBuffer

	// of who fetches
	missingSince map[orderstate.MessageID]time.Duration // when it was seen first that a message is lacked
	fetched      map[orderstate.MessageID]bool          // the last time
}

func newUpstream(m *Member, cancelStream context.CancelCauseFunc) *Upstream {
	return &Upstream{
		m: m, backup: m.backup(), buffer: joinBuffer{memory: m.Memory}, cancel: cancelStream, lastRecv: m.Clock(),
		due: make(chan struct{}, 1), attach: map[orderstate.Session]bool{}, detach: map[orderstate.Session]uint64{},
	}
}

// Upstream begins a stream to the primary that is known. cut ends the stream; Leave must follow.
func (m *Member) NewUpstream(cancelStream context.CancelCauseFunc) (*Upstream, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r, ok := registered(m.view, m.knownPrimary)
	if m.knownPrimary == m.Self {
		return nil, ErrHandedOver
	}
	if !ok {
		return nil, errors.New("replica: the primary isn't registered")
	}
	bk := m.backup()
	m.upstream = newUpstream(m, cancelStream)
	m.upstream.Primary = r
	m.upstream.Hello = &pb.ReplicateHello{
		Group: m.view.Group.ID, Replica: m.Self.Name, Incarnation: m.Self.Incarnation,
		Epoch: uint64(m.role.epoch()), Joining: bk == nil || !bk.inSync, Versions: m.Versions,
		Level: pb.Level(m.level() + 1), StoreVersion: m.storeVersion(), DigestMismatch: m.Quarantine.Pending(),
		ChecksumsFrom: m.checksumsFrom(), ProcessId: m.ProcessID,
	}
	return m.upstream, nil
}

// Opened begins anew with the primary: there no session is attached but those that are told from
// now on.
func (u *Upstream) ReportSessions() {
	if u.backup != nil {
		u.m.mu.Lock()
		defer u.m.mu.Unlock()
		u.backup.reportSessions()
	}
}

// Leave notes that the stream has ended.
func (u *Upstream) Close() {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	if bk := u.m.backup(); bk != nil {
		bk.reportUnlocated()
		if bk.resync != nil {
			bk.resync.cancel(errResyncInterrupted)
		}
	}
	u.m.upstream = nil
	u.buffer.drop()
}

// IsSilent says whether the primary isn't heard for too long. A joiner is patient while the store
// names no other primary: it can't be elected, and a transfer that begins again takes the longer,
// the busier everyone is.
func (u *Upstream) TimedOut() bool {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	limit := HeartbeatTimeout
	if bk := u.m.backup(); (bk == nil || !bk.inSync) && u.m.view.Primary == u.m.knownPrimary {
		limit = joinHeartbeatTimeout
	}
	return u.m.Clock()-u.lastRecv > limit
}

// Take takes one message of the primary. A joiner keeps it until it has its state.
func (u *Upstream) Receive(resp *pb.ReplicateResponse) error {
	if u.backup != nil {
		return u.backup.handleResponse(u, resp)
	}
	u.m.mu.Lock()
	u.recordRecv(u.m.Clock())
	u.m.mu.Unlock()
	return u.buffer.add(resp)
}

// Join makes a joiner a backup of the group that has welcomed it, with the state that it has
// restored, or, if it is passive, has in a spool; and takes what the primary has sent since.
func (u *Upstream) Join(
	b *orderstate.Backup, state State, absent map[orderstate.Session]time.Duration, w *pb.ReplicateWelcome,
	start *pb.EpochStart,
) error {
	m := u.m
	u.backup = newBackup(m, b, start)
	m.mu.Lock()
	now := m.Clock()
	for s, since := range absent { // no stream is bound before there is a state
		m.clients.absent[s] = now - min(since, sessionTimeout)
	}
	m.group, m.secret, m.seal = w.GetGroup(), w.GetSecret(), wire.NewSeal(w.GetSecret())
	m.ObserveStoreVersion(w.GetStoreVersion())
	m.role = u.backup
	if b.Last() == b.History().CompactedTo() { // the state is a checkpoint, without entries from a journal
		m.resetChecksums(b.History(), b.Epoch())
	}
	m.replay.recovered.Store(uint64(b.Last()))
	m.writer.initBackup(b)
	m.Quarantine.replaced(noLimit) // a replica with a pending mismatch joins from the primary's checkpoint
	m.saveQuarantine(true)
	m.standby.reset(b.History().CompactedTo(), state)
	m.notify(changes{state: true})
	m.mu.Unlock()
	for _, resp := range u.buffer.responses {
		if err := u.backup.handleResponse(u, resp); err != nil {
			return err
		}
	}
	u.buffer.drop()
	u.scheduleAck()
	return nil
}

// Due tells when there is something to say before the next heartbeat.
func (u *Upstream) Due() <-chan struct{} { return u.due }

// Next is what a follower says now; nil when it is none any more.
func (u *Upstream) Next() *pb.ReplicateRequest {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	switch role := u.m.role.(type) {
	case joining:
		return &pb.ReplicateRequest{}
	case *backup:
		return role.nextRequest(u)
	}
	return nil
}

// Listen ends the streams of sources on which nothing has come for too long, and hears those again
// whose time is over. It is done with each heartbeat.
func (u *Upstream) Tick() {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	if bk := u.m.backup(); bk != nil {
		bk.closeStalledStreams()
		bk.expirePenalties()
		bk.resync.abortIfBacklogged()
	}
}

// AwaitLate waits until messages are lacked that are ordered, and returns those that are late from
// their source, and have to be fetched (¶47): none, if all may be on their way.
func (u *Upstream) AwaitLate(ctx context.Context) ([]orderstate.MessageID, error) {
	bk, m := u.backup, u.m
	select {
	case <-bk.missing:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if ctx.Err() != nil { // the backup may be the primary's tail by now
		return nil, ctx.Err()
	}
	missing := bk.state.Missing(FetchBatch)
	if len(missing) > 0 {
		signal(bk.missing) // look again, until they have come
		if bk.isFull() && m.Executor.Executed() < bk.state.Last() {
			return nil, nil // it has enough to do
		}
	}
	now, before := m.Clock(), u.missingSince
	u.missingSince = make(map[orderstate.MessageID]time.Duration, len(missing))
	for _, id := range missing {
		u.missingSince[id] = now
		if at, ok := before[id]; ok {
			u.missingSince[id] = at
		}
	}
	late := slices.DeleteFunc(missing, func(id orderstate.MessageID) bool { return !bk.shouldFetch(id, u.missingSince[id], now) })
	bk.recordFetches(late, u.fetched)
	u.fetched = make(map[orderstate.MessageID]bool, len(late))
	for _, id := range late {
		u.fetched[id] = true
	}
	return late, nil
}

// keptBack is what a joiner hears from the primary while it restores its snapshot. It has half of
// the memory, as has what the primary keeps for a joiner.
type joinBuffer struct {
	memory    *budget.Budget
	responses []*pb.ReplicateResponse
	bytes     int
	heartbeat bool // the last one is nothing else
}

func (b *joinBuffer) drop() {
	b.memory.Transfer.Add(-b.bytes)
	*b = joinBuffer{memory: b.memory}
}

func (b *joinBuffer) add(resp *pb.ReplicateResponse) error {
	heartbeat := resp.GetWelcome() == nil && resp.GetEpochStart() == nil && !resp.GetInSync() &&
		len(resp.GetSourceOrderInfo())+len(resp.GetMessages())+len(resp.GetDetached())+
			len(resp.GetOpenStreams()) == 0 && resp.GetChecksums() == nil
	if heartbeat && b.heartbeat { // the newer one says all that this one did
		b.responses[len(b.responses)-1] = resp
		return nil
	}
	b.heartbeat = heartbeat
	b.responses = append(b.responses, resp)
	size := proto.Size(resp)
	b.bytes += size
	b.memory.Transfer.Add(size)
	if b.bytes > b.memory.Limit()/2 {
		return errJoinBufferFull
	}
	return nil
}

var errJoinBufferFull = errors.New("replica: more was ordered than a joiner may keep while it restores its snapshot")

// IsInSync takes from a view whether this backup is in-sync: its primary may have written that, and
// died before it said so (R13).
func (m *Member) UpdateInSync(view election.State) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	bk := m.backup()
	if bk != nil {
		bk.inSync = view.IsInSync(m.Self)
	}
	return bk != nil && bk.inSync
}

// Fetch is some messages on their way from another replica that was asked for them.
type Fetch struct {
	m         *Member
	assembler messageAssembler
	bytes     int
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
func (f *Fetch) Receive(messages []*pb.LoggedMessage) (enough bool, err error) {
	f.m.mu.Lock()
	defer f.m.mu.Unlock()
	if logs := f.m.role.asBackup(); logs != nil {
		var ch orderstate.Changes
		for _, p := range messages {
			if f.bytes += len(p.GetMessage()); err == nil {
				var logged orderstate.Changes
				logged, err = logs.logMessage(&f.assembler, p)
				ch = ch.Merge(logged)
			}
		}
		f.m.notify(changes{Changes: ch})
	}
	return f.bytes > wire.MaxMessage, err
}

// isHeard notes that the primary is.
func (u *Upstream) recordRecv(now time.Duration) { u.lastRecv, u.connected = now, true }

// hears says whether the primary is heard. Without a stream it isn't.
func (u *Upstream) isConnected(now time.Duration) bool {
	return u != nil && u.connected && now-u.lastRecv < HeartbeatTimeout
}

// isDue asks for an acknowledgement at once. Without a stream, the next one begins with it.
func (u *Upstream) scheduleAck() {
	if u != nil {
		signal(u.due)
	}
}

// grows asks for an acknowledgement of a longer order if the primary waits for it, or else would
// hear of much at once.
func (u *Upstream) maybeScheduleAck(b *orderstate.Backup) {
	_, held, _ := b.Acknowledgement()
	if u != nil && (u.ackPending() || held >= u.acked+maxUnackedEntries || b.History().Logged() > maxUnackedBytes) {
		signal(u.due)
	}
}

// waitsFor: the primary waits for what is held up to k. It says whether it hasn't been told that.
func (u *Upstream) handleAckRequest(k orderstate.OrderNum) bool {
	if k > u.acked {
		u.asked = max(u.asked, k)
		signal(u.due)
	}
	return k > u.acked
}

// owes says whether the primary waits for more than it was told.
func (u *Upstream) ackPending() bool { return u != nil && u.acked < u.asked }

// attached tells the primary that a session is heard.
func (u *Upstream) queueAttach(s orderstate.Session) {
	if u != nil {
		delete(u.detach, s)
		u.attach[s] = true
		signal(u.due)
	}
}

// detached tells the primary that a session isn't heard any more, with the number of that.
func (u *Upstream) queueDetach(s orderstate.Session, number uint64) {
	if u != nil {
		delete(u.attach, s)
		u.detach[s] = number
		signal(u.due)
	}
}

// tell puts what there is to say of sessions into a message for the primary.
func (u *Upstream) drainSessionChanges(req *pb.ReplicateRequest) {
	for s := range u.attach {
		req.Attach = append(req.Attach, uint64(s))
	}
	for s, number := range u.detach {
		req.Detach = append(req.Detach, &pb.DetachRequest{Session: uint64(s), Number: number})
	}
	clear(u.attach)
	clear(u.detach)
}
