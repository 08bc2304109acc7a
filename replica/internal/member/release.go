package member

import (
	"context"
	"errors"
	"sync"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// leaving is what is to be sent to a session's source, and depends on the order up to k.
type pendingOutput struct {
	*Primary
	session             orderstate.Session
	k                   orderstate.OrderNum
	stable, needsStable bool
}

// releaseKind identifies the point at which an output is checked.
type releaseKind uint8

const (
	rpcReply releaseKind = iota
	muxReply             // before it is queued
	muxBatch             // the queued replies, when they are sent
	streamOutput
	readOnlyOutput // of a read-only streaming call
)

// errPending is returned by release for an output that may be released later.
var errPending = errors.New("replica: the reply cannot be released yet")

// release decides whether an output may be sent to its client now. Every reply and stream output
// passes through it. It returns nil, errPending, or the rejection to send instead. The caller must
// hold the member's mutex.
func (o pendingOutput) release(kind releaseKind) error {
	switch {
	case o.Primary == nil || o.isOver():
		return ErrNotPrimary
	case kind != muxBatch && !o.isSafe():
		return errPending
	case kind == muxReply:
		return nil // the lease is checked once per batch
	}
	now, streams := o.m.Clock(), kind == streamOutput || kind == readOnlyOutput
	switch {
	case now >= o.leaseExpiry: // the lease has expired, and may be renewed
		return errPending
	case streams && !o.m.clients.hasFreshTick(o.session, now): // the client measures the lease from its last tick
		return errPending
	case kind == readOnlyOutput && (!o.serving || !o.state.Attached(o.session)): // a successor could be serving
		return errPending
	case kind == rpcReply && o.needsStable && !o.state.Attached(o.session): // a takeover would not wait for the reader
		return errRetryOrdered
	}
	return nil
}

// may says whether it may be sent (R11). What must be durable is, here, too (D3).
func (o pendingOutput) isSafe() bool {
	return o.isReplicated() && (!o.stable || o.m.writer.isDurable(o.k))
}

// isHeld says whether the others let it. At Stable, a member that can't hear the session can't
// acknowledge to its source either (R1b): so the reply waits until all members have acknowledged
// here, and says so by its stable point. So does what a read-only method has seen at Stable, which
// nobody acknowledges to its source. Nothing leaves once a turn has strayed.
func (o pendingOutput) isReplicated() bool {
	p := o.state
	return !o.m.effectAbandoned && p.CanReply(o.session, o.k) && o.Tracker.floorAllows(o.k, o.stable) &&
		(!o.stable || p.Stable() >= o.k || !o.needsStable && p.Attached(o.session))
}

// awaitRelease waits for a final decision of release. Meanwhile req, which is nil for a stream
// output, counts against its session's quota.
func (o pendingOutput) awaitRelease(ctx context.Context, kind releaseKind, req *Request) (decision error) {
	decided := func() bool {
		decision = o.release(kind)
		return !errors.Is(decision, errPending)
	}
	if decided() {
		return decision
	}
	if req != nil {
		o.m.clients.chargeQuota(req)
		// Request no acknowledgements from backups while only the local journal is behind.
		if o.m.awaitDisk(ctx, func() bool { return decided() || !o.isReplicated() }) != nil {
			return WaitError(ctx)
		}
	}
	if o.m.awaitProgress(ctx, decided) != nil {
		return WaitError(ctx)
	}
	return decision
}

// Reply waits until a reply may leave, and makes its header: FIG. 8's first loop, with R2, R5 and
// R10. The header has its place and its code already; the source has said to hold the order up to
// heldUpTo. It waits while the primary's authority has run out (etcd is away), and refuses when the
// primary was deposed: then nothing leaves.
func (r *Request) Reply(ctx context.Context, heldUpTo orderstate.OrderNum, h *wire.Header) error {
	pr, m := r.primary, r.primary.m
	m.mu.Lock()
	err := pendingOutput{pr, r.Session, h.OrderNum, r.stable, r.SeqNum == 0}.awaitRelease(ctx, rpcReply, r)
	m.clients.releaseQuota(r)
	if err != nil {
		m.mu.Unlock()
		return err
	}
	h.SetLeaseRemaining(pr.leaseExpiry - r.received)
	client := m.clients.bySession[r.Session]
	run, scratch := pr.prepareHeader(r.Session, client, heldUpTo, h)
	m.mu.Unlock()
	pr.sealHeader(client, run, h)
	entryPool.Put(scratch)
	return nil
}

// announces is FIG. 8's first loop for what leaves to a source, whose header has its place: what
// the source doesn't hold is announced in it, once closes has sealed the run, whose entries are
// scratch.
func (pr *Primary) prepareHeader(
	s orderstate.Session, client *ClientStream, heldUpTo orderstate.OrderNum, h *wire.Header,
) (run orderstate.Run, scratch *[]orderstate.OrderInfo) {
	p, k := pr.state, h.OrderNum
	h.SourceEpoch, h.FirstOrderNum, h.Stable, h.RequiredSet = p.Epoch(), p.First(), p.Stable(), p.RequiredVersion()
	scratch = entryPool.Get().(*[]orderstate.OrderInfo)
	if client != nil {
		client.lastOrder, client.stableSent = max(client.lastOrder, k), p.Stable()
		heldUpTo = max(heldUpTo, client.announced) // R5: the stream has it, or soon will
	}
	run = p.Multicast(s, heldUpTo, k, *scratch)
	if run.Count > 0 {
		*scratch = run.Entries
	}
	if run.Count > wire.MaxEntries(maxHeaderRunBytes) { // don't seal it first
		run = client.overflow(run)
	}
	return run, scratch
}

// closes seals a run into the header, or what fits there (R5). It takes mu.
func (pr *Primary) sealHeader(client *ClientStream, run orderstate.Run, h *wire.Header) {
	if run.Count == 0 {
		return
	}
	announcement := pr.m.seal.Close(run)
	if len(announcement.Sealed) > maxHeaderRunBytes {
		pr.m.mu.Lock()
		run = client.overflow(run)
		pr.m.mu.Unlock()
		announcement = pr.m.seal.Close(run)
	}
	h.Announce(announcement)
	if h.Size() > wire.MaxHeader {
		h.SourceOrderInfo = nil // never fails a call: the source asks on its stream (R1)
	}
}

// entries are those of a run until it is sealed.
var entryPool = sync.Pool{New: func() any { return new([]orderstate.OrderInfo) }}

// inHeader is how many bytes a run may have in a reply's header, of which 160 are for the rest.
const maxHeaderRunBytes = wire.MaxHeader - 160

// overflow queues of a run what can't go on the reply, and returns the newest entries, which fit in
// a header whatever they are (R5). Without a stream the source asks for the rest, once it has one
// (R1).
func (cs *ClientStream) overflow(r orderstate.Run) (newest orderstate.Run) {
	older, newest := splitRun(r, max(r.Count-wire.MinEntries(maxHeaderRunBytes), 0))
	if cs != nil {
		cs.announce(older)
	}
	return newest
}
