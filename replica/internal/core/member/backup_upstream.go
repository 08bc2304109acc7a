package member

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/traffic"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// Upstream is a backup's end of the replication stream. Four goroutines use it: one receives, one
// sends, one fetches missing requests, and one races.
type Upstream struct {
	Primary election.Replica
	Hello   *pb.ReplicateHello
	m       *State
	ctx     context.Context // ends with Close
	end     context.CancelCauseFunc

	// The member's mu guards the fields up to collectUpTo.
	cancel     context.CancelCauseFunc
	lastRecv   time.Duration  // run time; initially when the stream was opened
	meter      *traffic.Meter // of the connection to the primary; nil until SetMeter
	connected  bool           // a message has arrived on this stream
	serving    bool           // the primary has sent digests, so it has started serving
	incoming   messageAssembler
	sentQuota  int           // see takeStateQuota
	turnTime   time.Duration // the primary's cumulative execution time
	stamp      time.Duration // the primary's newest stamp
	stampedAt  time.Duration // when that arrived
	readLease  time.Duration // granted for that stamp, or 0
	epoch      uint64        // the primary's; 0 until its epoch start has arrived
	promptedAt time.Duration // when a stamp last triggered a message to the primary

	reportStamp  time.Duration // the primary's stamp on its last OutageReport
	reportSentAt time.Duration // the same time on this replica's clock

	lag             lagMeter
	spooled         spoolProgress
	replayDue       chan struct{} // capacity 1
	wantsPauseUntil time.Duration // see requestPause
	mayPause        bool
	races           races

	due    chan struct{}        // capacity 1; signalled when an acknowledgement is due
	acked  orderstate.OrderNum  // last acknowledgement sent
	asked  orderstate.OrderNum  // the primary wants immediate acknowledgements up to this entry
	round  orderstate.ReadRound // the newest read round received
	attach map[orderstate.Session]bool
	detach map[orderstate.Session]uint64 // unsent detach requests: the request number for each session

	// The entries in (collectAfter, collectUpTo] need no acknowledgement to their clients.
	collectAfter, collectUpTo orderstate.OrderNum

	// Owned by the receiving goroutine.
	backup *backup           // nil while a joiner has no state
	spool  *checkpoint.Queue // the messages that a joiner has yet to apply

	lastEntry orderstate.OrderNum // the highest that the stream has carried; guarded by the member's mu

	// Owned by the fetching goroutine.
	missingSince map[orderstate.MessageID]time.Duration
	fetched      map[orderstate.MessageID]bool // requests fetched in the previous round
}

func newUpstream(m *State, cancelStream context.CancelCauseFunc) *Upstream {
	ctx, end := context.WithCancelCause(m.ctx)
	return &Upstream{
		m: m, backup: m.backup(), replayDue: make(chan struct{}, 1), cancel: cancelStream, lastRecv: m.runTime(),
		ctx: ctx, end: end, races: races{requested: make(chan struct{}, 1)},
		spool: checkpoint.NewQueue(m.SpoolDir, m.Memory.BacklogSpoolLimit(), &m.Memory.Transfer),
		due:   make(chan struct{}, 1), attach: map[orderstate.Session]bool{}, detach: map[orderstate.Session]uint64{},
	}
}

// NewUpstream prepares a stream to the known primary. The caller must call Close on the result.
func (m *State) NewUpstream(cancelStream context.CancelCauseFunc) (*Upstream, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r, ok := m.view.Locate(m.knownPrimary)
	if m.knownPrimary == m.Self {
		return nil, ErrHandedOver
	}
	if !ok {
		return nil, errors.New("replica: the primary is not registered")
	}
	bk := m.backup()
	m.upstream = newUpstream(m, cancelStream)
	m.upstream.Primary = r

	// Keep the last stream's estimate, so that reconnecting does not hide a backlog.
	if bk != nil {
		m.upstream.lag.lag = bk.lag
	}
	m.upstream.Hello = &pb.ReplicateHello{
		Group: m.view.Group.ID, Replica: m.Self.Name, Incarnation: m.Self.Incarnation,
		Epoch: uint64(m.role.epoch()), Joining: bk == nil || !bk.inSync, Versions: m.Versions,
		StoreVersion: m.storeVersion(), NeedsPrimaryDonor: m.Quarantine.Pending(),
		ChecksumsFrom: m.checksumsFrom(), ProcessId: m.ProcessID, Release: m.Release,
		Wall: m.Wall().UnixMicro(), Standing: uint32(m.standing()), StateQuota: m.upstream.takeStateQuota(),
	}
	return m.upstream, nil
}

// ReportSessions queues the state of every session. Call it once the stream is open.
func (u *Upstream) ReportSessions() {
	if u.backup != nil {
		u.m.mu.Lock()
		defer u.m.mu.Unlock()
		u.backup.reportSessions()
	}
}

// Close unregisters the stream after it has ended.
func (u *Upstream) Close() {
	_ = u.spool.Close() // its contents are no longer needed
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	if bk := u.m.backup(); bk != nil {
		if d := bk.live.Disconnected(u.m.Quarantine.Evidence()); d != nil {
			bk.reportMismatch(d)
		}
		bk.lag = u.lag.lag
	}
	u.end(errResyncInterrupted)
	u.m.upstream = nil
}

// CheckTimeout reports whether the primary's heartbeat has timed out, and if not, when to check
// again. A joiner has a longer timeout while the primary is unchanged: it cannot be elected, and
// restarting a transfer adds load.
func (u *Upstream) CheckTimeout() (timedOut bool, next time.Duration) {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()

	limit := u.m.Timeouts().Failure()
	bk := u.m.backup()
	isJoiner := bk == nil || !bk.inSync
	if isJoiner && u.m.view.Primary == u.m.knownPrimary {
		limit = u.m.Timeouts().Stall()
	}

	left := limit - u.silence()
	next = u.m.UntilNextPeriod()

	// The next check is normally at the start of the next period. To save wakeups, skip the periods
	// before the timeout, unless the backup may have to act earlier: a joiner's longer limit ends
	// when the primary changes, and a primary that is cut off from etcd may have to be replaced
	// although its heartbeats arrive.
	maySkipPeriods := limit == u.m.Timeouts().Failure() && !u.m.contact.IsPrimaryCutOff()
	if maySkipPeriods && left > next {
		next += (left - next).Truncate(u.m.period()) // the last period that begins before the timeout
	}
	return left < 0, min(left+timerSlack, next)
}

// Receive processes a message from the primary. A joiner spools it until it has caught up.
func (u *Upstream) Receive(resp *pb.ReplicateResponse) error {
	u.m.receiveTimeline(resp.GetTimeline())
	u.m.receiveTime(resp)
	u.receiveOutages(resp)
	if u.backup != nil && !u.backup.catchingUp {
		return u.backup.handleResponse(u, resp)
	}
	if err := u.appendToSpool(resp); err != nil {
		return err
	}
	return u.ReplaySpool()
}

// Join turns a joiner into a backup and starts replaying the spool. state is the unrestored
// checkpoint of a passive backup, and nil otherwise. prefix may be nil too.
func (u *Upstream) Join(
	b *orderstate.Backup, prefix *Prefix, state Staged, absent map[orderstate.Session]time.Duration,
	w *pb.ReplicateWelcome, start *pb.EpochStart,
) error {
	m := u.m
	u.backup = newBackup(m, b, start)
	m.mu.Lock()
	now := m.runTime()
	for s, since := range absent { // no stream is bound before there is a state
		m.clients.absent[s] = now - min(since, u.m.Timeouts().Session())
	}

	m.group = w.GetGroup()
	m.secret = w.GetSecret()
	m.seal = wire.NewSeal(w.GetSecret())
	m.ObserveStoreVersion(w.GetStoreVersion())
	m.role = u.backup
	u.backup.catchingUp = true
	u.lag.lag = unknownLag
	if b.Last() == b.History().CompactedTo() { // the state is a checkpoint, without entries from a journal
		m.resetChecksums(b.History(), b.Epoch())
	}

	m.recovered.Store(uint64(b.Last()))
	m.prefix = prefix
	m.startBackupJournal(b)

	// A replica with a pending mismatch joins from the primary's checkpoint.
	m.Quarantine.Use(func(q *verify.Quarantine) { q.Replaced(noLimit) })
	m.saveQuarantine(true)

	m.standby.reset(prefix.checkpointBefore(b.History()), state)
	m.notify(changes{state: true})
	m.mu.Unlock()
	defer u.scheduleAck()
	return u.ReplaySpool()
}

// Due returns a channel that is signalled when a message is due before the next heartbeat.
func (u *Upstream) Due() <-chan struct{} { return u.due }

// Next returns the next message to the primary, or nil if the member is no longer a backup.
func (u *Upstream) Next() *pb.ReplicateRequest {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	switch role := u.m.role.(type) {
	case joining:
		return &pb.ReplicateRequest{Received: uint64(u.spooled.received), ReceivedBytes: u.spooled.receivedBytes,
			Standing: uint32(u.m.standing()), Receiving: u.isReceiving()}
	case *backup:
		return role.nextRequest(u)
	}
	return nil
}

// RunPeriodicChecks closes stalled client streams, reattaches sessions whose suspension for late
// requests has ended, and aborts a resync if the log is half full. Call it once per heartbeat. It
// reports whether a heartbeat is due, because the primary's own have not triggered one.
func (u *Upstream) RunPeriodicChecks() (heartbeatDue bool) {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	if bk := u.m.backup(); bk != nil {
		bk.closeStalledStreams()
		bk.expirePenalties(false)
		u.measureLag(bk)
		bk.resync.abortIfBacklogged()
	}
	return u.m.Clock()-u.promptedAt >= u.m.Timeouts().Heartbeat()
}

// AwaitLate waits until this backup has order entries whose requests it lacks, and returns the
// requests to fetch from the primary now (¶47). The result is empty if all of them may still be in
// transit from their clients. The fetching goroutine calls it in a loop.
func (u *Upstream) AwaitLate(ctx context.Context) ([]orderstate.MessageID, error) {
	bk := u.backup
	m := u.m
	select {
	case <-bk.missing:
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	// If the stream has ended meanwhile, this replica may have taken over, and bk.state is then no
	// longer valid.
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}

	missing := bk.state.Missing(FetchBatch)
	if len(missing) > 0 {
		signal(bk.missing) // recheck until they have arrived
		if bk.isFull() && m.Executor.Executed() < bk.state.Last() {
			return nil, nil // the log has no room for them until the backlog is executed
		}
	}

	// Keep the time at which each request was first missed, and forget those that have arrived.
	now := m.Clock()
	before := u.missingSince
	u.missingSince = make(map[orderstate.MessageID]time.Duration, len(missing))
	for _, id := range missing {
		u.missingSince[id] = now
		if at, ok := before[id]; ok {
			u.missingSince[id] = at
		}
	}

	late := slices.DeleteFunc(missing, func(id orderstate.MessageID) bool {
		if k := bk.state.PendingOutcome(id); k != 0 {
			return !u.shouldFetchOutcome(k, now-u.missingSince[id])
		}
		return !bk.shouldFetch(id, u.missingSince[id], now)
	})

	// recordFetches detaches a session that causes too many fetches. Remember these IDs, so that a
	// request that is still missing at the next call does not count twice.
	bk.recordFetches(late, u.fetched)
	u.fetched = make(map[orderstate.MessageID]bool, len(late))
	for _, id := range late {
		u.fetched[id] = true
	}
	return late, nil
}

// shouldFetchOutcome is like backup.shouldFetch for entry k, whose message has an outcome and has
// been missing for the given time.
func (u *Upstream) shouldFetchOutcome(k orderstate.OrderNum, missing time.Duration) bool {
	// The stream has that message before the entry, so a late copy from the client has replaced it.
	if k <= u.lastEntry {
		return true
	}

	// The entry has overtaken the stream, through the client. A fetch would send a large outcome
	// over a slow link twice.
	return missing >= maxFetchDelay && !u.isReceiving()
}

// UpdateInSync updates and returns this backup's in-sync status from a view of the store. The
// primary may have added the backup and failed before notifying it.
func (m *State) UpdateInSync(view election.State) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	bk := m.backup()
	if bk != nil {
		bk.inSync = view.IsInSync(m.Self)
	}
	return bk != nil && bk.inSync
}

// Fetch receives missing requests from another replica.
type Fetch struct {
	m         *State
	assembler messageAssembler
	bytes     int
}

// NewFetch returns a Fetch for ids, and the request to send.
func NewFetch(m *State, ids []orderstate.MessageID) (*Fetch, *pb.FetchRequest) {
	req := &pb.FetchRequest{Group: m.group}
	for _, id := range ids {
		req.Messages = append(req.Messages, &pb.MessageID{Session: uint64(id.Session), SeqNum: uint64(id.SeqNum)})
	}
	return &Fetch{m: m}, req
}

// Receive logs fetched requests. It returns true once the fetch has reached its size limit; a later
// fetch requests the remainder if the log has space.
func (f *Fetch) Receive(messages []*pb.LoggedMessage) (enough bool, err error) {
	f.m.mu.Lock()
	defer f.m.mu.Unlock()
	if bk := f.m.role.asBackup(); bk != nil {
		var ch orderstate.Changes
		for _, p := range messages {
			f.bytes += len(p.GetMessage())
			if err == nil {
				var logged orderstate.Changes
				logged, err = bk.logMessage(&f.assembler, p)
				ch = ch.Merge(logged)
			}
		}
		f.m.notify(changes{Changes: ch})
	}
	return f.bytes > wire.MaxMessage, err
}

func (u *Upstream) recordRecv() {
	u.lastRecv = u.m.runTime()
	u.connected = true
}

// SetMeter sets the meter of the stream's connection.
func (u *Upstream) SetMeter(meter *traffic.Meter) {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	u.meter = meter
}

// silence returns the time since the primary's last sign of life. Bulk data is one, because
// heartbeats wait behind the requests and checkpoints on their connection (the slow link rule).
func (u *Upstream) silence() time.Duration {
	return min(u.m.runTime()-u.lastRecv, u.meter.SinceBulk())
}

// isReceiving reports whether bulk data is arriving from the primary.
func (u *Upstream) isReceiving() bool { return u.meter.SinceBulk() < u.m.Timeouts().Keepalive() }

// isConnected reports whether the primary's heartbeats are arriving. u may be nil.
func (u *Upstream) isConnected() bool {
	return u != nil && u.connected && u.silence() < u.m.Timeouts().Failure()
}

// scheduleAck triggers an acknowledgement. u may be nil, because every new stream begins with one.
func (u *Upstream) scheduleAck() {
	if u != nil {
		signal(u.due)
	}
}

// maybeScheduleAck triggers an acknowledgement if the primary is waiting or a threshold is reached.
func (u *Upstream) maybeScheduleAck(b *orderstate.Backup) {
	// There is no stream to a primary.
	if u == nil {
		return
	}

	_, held, _ := b.Acknowledgement()
	if u.ackPending() || held >= u.acked+maxUnackedEntries || b.History().Logged() > maxUnackedBytes {
		signal(u.due)
	}
}

// handleAckRequest records that the primary waits for entry k, and reports whether k is still
// unacknowledged.
func (u *Upstream) handleAckRequest(k orderstate.OrderNum) bool {
	if k > u.acked {
		u.asked = max(u.asked, k)
		signal(u.due)
	}
	return k > u.acked
}

// isCollected reports whether the primary acknowledges entry k to its client. u may be nil.
func (u *Upstream) isCollected(k orderstate.OrderNum) bool {
	return u != nil && u.collectAfter < k && k <= u.collectUpTo
}

// ackPending reports whether the primary is waiting for an acknowledgement.
func (u *Upstream) ackPending() bool { return u != nil && u.acked < u.asked }

func (u *Upstream) queueAttach(s orderstate.Session) {
	if u != nil {
		delete(u.detach, s)
		u.attach[s] = true
		signal(u.due)
	}
}

func (u *Upstream) queueDetach(s orderstate.Session, number uint64) {
	if u != nil {
		delete(u.attach, s)
		u.detach[s] = number
		signal(u.due)
	}
}

// drainSessionChanges moves the queued attach and detach requests into req.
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
