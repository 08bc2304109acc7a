package member

import (
	"context"
	"errors"
	"sync"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// leaving is what is to be sent to a session's source, and depends on the order up to k.
type leaving struct {
	*Leading
	session       orderstate.Session
	k             orderstate.OrderNum
	stable, reads bool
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
func (r leaving) release(kind releaseKind) error {
	switch {
	case r.Leading == nil || r.over():
		return ErrNotPrimary
	case kind != muxBatch && !r.may():
		return errPending
	case kind == muxReply:
		return nil // the lease is checked once per batch
	}
	now, streams := r.m.Clock(), kind == streamOutput || kind == readOnlyOutput
	switch {
	case now >= r.authority: // the lease has expired, and may be renewed
		return errPending
	case streams && !r.m.sources.ticked(r.session, now): // the client measures the lease from its last tick
		return errPending
	case kind == readOnlyOutput && (!r.gate || !r.primary.Attached(r.session)): // a successor could be serving
		return errPending
	case kind == rpcReply && r.reads && !r.primary.Attached(r.session): // a takeover would not wait for the reader
		return errOrderIt
	}
	return nil
}

// may says whether it may be sent (R11). What must be durable is, here, too (D3).
func (r leaving) may() bool { return r.isHeld() && (!r.stable || r.m.keeper.has(r.k)) }

// isHeld says whether the others let it. At Stable, a member that can't hear the session can't
// acknowledge to its source either (R1b): so the reply waits until all members have acknowledged
// here, and says so by its stable point. So does what a read-only method has seen at Stable, which
// nobody acknowledges to its source. Nothing leaves once a turn has strayed.
func (r leaving) isHeld() bool {
	p := r.primary
	return !r.m.strays && p.MayLeave(r.session, r.k) && r.Roster.floorAllows(r.k, r.stable) &&
		(!r.stable || p.Stable() >= r.k || !r.reads && p.Attached(r.session))
}

// awaitRelease waits for a final decision of release. Meanwhile req, which is nil for a stream
// output, counts against its session's quota.
func (r leaving) awaitRelease(ctx context.Context, kind releaseKind, req *Request) (decision error) {
	decided := func() bool {
		decision = r.release(kind)
		return !errors.Is(decision, errPending)
	}
	if decided() {
		return decision
	}
	if req != nil {
		r.m.sources.waitsOn(req)
		// Request no acknowledgements from backups while only the local journal is behind.
		if r.m.awaitDisk(ctx, func() bool { return decided() || !r.isHeld() }) != nil {
			return GaveUp(ctx)
		}
	}
	if r.m.awaitProgress(ctx, decided) != nil {
		return GaveUp(ctx)
	}
	return decision
}

// Reply waits until a reply may leave, and makes its header: FIG. 8's first loop, with R2, R5 and
// R10. The header has its place and its code already; the source has said to hold the order up to
// heldUpTo. It waits while the primary's authority has run out (etcd is away), and refuses when the
// primary was deposed: then nothing leaves.
func (r *Request) Reply(ctx context.Context, heldUpTo orderstate.OrderNum, h *wire.Header) error {
	l, m := r.leads, r.leads.m
	m.mu.Lock()
	err := leaving{l, r.Session, h.OrderNum, r.stable, r.SeqNum == 0}.awaitRelease(ctx, rpcReply, r)
	m.sources.goesOn(r)
	if err != nil {
		m.mu.Unlock()
		return err
	}
	h.SetAuthority(l.authority - r.received)
	source := m.sources.bySession[r.Session]
	run, scratch := l.announces(r.Session, source, heldUpTo, h)
	m.mu.Unlock()
	l.closes(source, run, h)
	entries.Put(scratch)
	return nil
}

// announces is FIG. 8's first loop for what leaves to a source, whose header has its place: what
// the source doesn't hold is announced in it, once closes has sealed the run, whose entries are
// scratch.
func (l *Leading) announces(
	s orderstate.Session, source *Attachment, heldUpTo orderstate.OrderNum, h *wire.Header,
) (run orderstate.Run, scratch *[]orderstate.OrderInfo) {
	p, k := l.primary, h.OrderNum
	h.SourceEpoch, h.FirstOrderNum, h.Stable, h.RequiredSet = p.Epoch(), p.First(), p.Stable(), p.Number()
	scratch = entries.Get().(*[]orderstate.OrderInfo)
	if source != nil {
		source.lastOrder, source.stableTold = max(source.lastOrder, k), p.Stable()
		heldUpTo = max(heldUpTo, source.announced) // R5: the stream has it, or soon will
	}
	run = p.Multicast(s, heldUpTo, k, *scratch)
	if run.Count > 0 {
		*scratch = run.Entries
	}
	if run.Count > wire.MostEntries(inHeader) { // don't seal it first
		run = source.overflow(run)
	}
	return run, scratch
}

// closes seals a run into the header, or what fits there (R5). It takes mu.
func (l *Leading) closes(source *Attachment, run orderstate.Run, h *wire.Header) {
	if run.Count == 0 {
		return
	}
	announcement := l.m.seal.Close(run)
	if len(announcement.Sealed) > inHeader {
		l.m.mu.Lock()
		run = source.overflow(run)
		l.m.mu.Unlock()
		announcement = l.m.seal.Close(run)
	}
	h.Announce(announcement)
	if h.Size() > wire.MaxHeader {
		h.SourceOrderInfo = nil // never fails a call: the source asks on its stream (R1)
	}
}

// entries are those of a run until it is sealed.
var entries = sync.Pool{New: func() any { return new([]orderstate.OrderInfo) }}

// inHeader is how many bytes a run may have in a reply's header, of which 160 are for the rest.
const inHeader = wire.MaxHeader - 160

// overflow queues of a run what can't go on the reply, and returns the newest entries, which fit in
// a header whatever they are (R5). Without a stream the source asks for the rest, once it has one
// (R1).
func (a *Attachment) overflow(r orderstate.Run) (newest orderstate.Run) {
	older, newest := split(r, max(r.Count-wire.FewestEntries(inHeader), 0))
	if a != nil {
		a.announce(older)
	}
	return newest
}
