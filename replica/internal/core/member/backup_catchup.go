package member

import (
	"math"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A joiner appends the primary's messages to a spool, and the primary compacts the entries that the
// joiner has received. Neither side's memory therefore depends on the duration of the transfer.
// Once the joiner has a state, it moves messages from the spool to its log as fast as it executes
// them. It accepts clients, and its acknowledgements count, only after it has caught up.

// spoolBatch limits how many spooled messages a joiner applies before it reads its stream again.
const spoolBatch = 16

// spoolProgress describes what a joiner has spooled.
type spoolProgress struct {
	base          orderstate.OrderNum // the spool starts after this entry
	received      orderstate.OrderNum // the last entry
	receivedBytes uint64              // total size of the requests
	unread        int64               // bytes
}

// appendToSpool spools a message and schedules its receipt.
func (u *Upstream) appendToSpool(resp *pb.ReplicateResponse) error {
	resp.Stamp = 0 // a delayed echo would distort the round-trip time
	record, err := proto.Marshal(resp)
	if err == nil {
		err = u.spool.Push(record)
	}
	if err != nil {
		return err
	}

	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	u.recordRecv()
	u.spooled.unread = u.spool.Size()
	u.lag.head = max(u.lag.head, orderstate.OrderNum(resp.GetExecuted()))

	// Record what the spool now holds. The receipt lets the primary compact those entries.
	if w := resp.GetWelcome(); w != nil {
		u.spooled.base = orderstate.OrderNum(w.GetRetainedAbove())
	}
	for _, m := range resp.GetMessages() {
		u.spooled.receivedBytes += uint64(len(m.GetMessage()))
	}
	for _, run := range resp.GetSourceOrderInfo() { // requests precede their order entries
		u.spooled.received = orderstate.OrderNum(run.GetFirst() + uint64(run.GetCount()) - 1)
		u.scheduleAck()
	}
	return nil
}

// ReplayDue returns a channel that is signalled when ReplaySpool may be able to continue.
func (u *Upstream) ReplayDue() <-chan struct{} { return u.replayDue }

// ReplaySpool applies a batch of spooled messages if the log has space for them. Only the receiving
// goroutine may call it.
func (u *Upstream) ReplaySpool() error {
	for n := 0; n < spoolBatch && u.backup != nil && u.advanceCatchUp(); n++ {
		record, err := u.spool.Pop()
		if err != nil {
			return err
		}
		resp := new(pb.ReplicateResponse)
		if err := proto.Unmarshal(record, resp); err != nil {
			return err
		}
		if err := u.backup.handleResponse(u, resp); err != nil {
			return err
		}
	}
	return nil
}

// advanceCatchUp reports whether the next spooled message may be applied. It ends the catch-up once
// the spool is empty and the remaining backlog is short.
func (u *Upstream) advanceCatchUp() bool {
	bk := u.backup
	m := u.m
	m.mu.Lock()
	defer m.mu.Unlock()
	u.spooled.unread = u.spool.Size()
	u.measureLag(bk)
	switch {
	case !bk.catchingUp:
	case u.spooled.unread == 0:
		if !u.isLagging() {
			bk.catchingUp = false
			u.scheduleAck()
			m.notify(changes{state: true})
		}
	case bk.hasLogSpace():
		return true
	case m.standby.isIdle():
		// A passive joiner must execute a backlog that does not fit in its log. It cannot adopt a
		// newer checkpoint, because that requires the log to reach the checkpoint first.
		m.standby.awake = true
		m.notify(changes{runnable: true})
	}
	return false
}

// hasLogSpace reports whether a joiner's log is less than half full, or can shrink only after
// further messages from the primary.
func (bk *backup) hasLogSpace() bool {
	h := bk.history()
	return !bk.m.logExceeds(h, budget.LogLong) || h.CompactedTo() >= bk.stable()
}

// logExceeds reports whether the log has reached a level in entries or in bytes.
func (cm *common) logExceeds(h *orderstate.History, level budget.LogLevel) bool {
	return int(h.Last()-h.CompactedTo()) >= level.Of(maxLog) || h.Logged() >= level.Of(cm.Memory.LogLimit())
}

// lagMeter estimates how long a backup needs for its backlog. It measures rounds, as in section
// 4.2.1 of the Raft dissertation: a round ends when the backup reaches the entry that the primary
// had executed at the start of the round.
type lagMeter struct {
	head   orderstate.OrderNum // the last entry that the primary is known to have executed
	target orderstate.OrderNum // ends the current round; 0 before the first one
	began  time.Duration
	lag    time.Duration // the longer of the previous round and the current one
}

// observe updates the lag, given the last entry that the backup has executed.
func (l *lagMeter) observe(now time.Duration, done orderstate.OrderNum) {
	switch {
	case done >= l.head: // no backlog
		l.target = l.head
		l.began = now
		l.lag = 0
	case l.target == 0: // the first round begins
		l.target = l.head
		l.began = now
	case done >= l.target: // a round ends, and the next begins
		l.target, l.began, l.lag = l.head, now, now-l.began
	default: // an unfinished round counts too, or a stalled backup would show no lag
		l.lag = max(l.lag, now-l.began)
	}
}

// unknownLag is a joiner's lag until it has completed a round.
const unknownLag = time.Duration(math.MaxInt64)

// measureLag updates the estimate of how far the backup is behind the primary. A passive backup is
// not expected to execute, so its logged entries count as done, except during Snapshot or Restore.
func (u *Upstream) measureLag(bk *backup) {
	done := u.m.Executor.Executed()
	if u.m.standby.isIdle() && !u.m.isPaused() {
		done = bk.state.Last()
	}
	if u.connected {
		u.lag.observe(u.m.Clock(), done)
	}
}

// isLagging reports whether the backlog would delay a takeover by more than the failure timeout.
func (u *Upstream) isLagging() bool { return u.lag.lag > u.m.Timeouts().Failure() }

// fillFromLog queues about one chunk of the log for a joiner that is catching up. The sender calls
// it for each message, so a slow joiner cannot overflow its queue.
func (bs *BackupStream) fillFromLog() {
	pr := bs.Primary
	h := pr.history()
	run := orderstate.Run{Envelope: orderstate.Envelope{Epoch: pr.Epoch, EpochFirst: pr.state.First()}}
	for _, o := range h.Above(max(bs.sent, h.CompactedTo())) {
		run.Entries = append(run.Entries, o.OrderInfo)
		bs.sent = o.OrderNum
		pr.Backups.sendMessage(bs, o.Message())
		// A backup discards a request that arrives before the entry that opens its session, and
		// this joiner could not fetch it again.
		isFull := len(run.Entries) == wire.MaxRun || bs.out.size >= wire.ChunkSize || bs.isBacklogged()
		if o.Kind == orderstate.Open || isFull {
			break
		}
	}
	if len(run.Entries) > 0 {
		run.First = run.Entries[0].OrderNum
		run.Count = len(run.Entries)
		bs.enqueueRun(wire.RunToProto(pr.m.seal.Close(run), false)) // also schedules the next message
	}
}
