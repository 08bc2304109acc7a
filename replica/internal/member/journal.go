package member

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// keeper writes to the replica's journal what it comes to hold, whatever its role: the order as it
// grows, with its messages, and where the epochs start. Whoever reads that, from the cut on, holds
// the same. Acknowledgements wait for what the journal has (D3).
//
// What has come is written in one record: when somebody waits for it, and else a little later.
// While the journal has one that isn't durable, more isn't written. So what waits for a slow disk
// is in the log, which is bounded, and has no copy here.
type keeper struct {
	*common
	journal journal.Journal // nil: nothing is kept
	due     chan struct{}   // capacity 1: there is something to write
	closed  bool            // the next incarnation may write by now

	written progress
	durable progress
	waits   bool          // somebody waits for what isn't written
	since   time.Duration // when the last record was written; 0: it is durable
	held    int           // bytes of the log then

	number uint64              // of the last record
	cutAt  orderstate.OrderNum // the journal's cut is as of this turn, or a later one
	logged int                 // bytes of the records after it

	checksummed orderstate.OrderNum // the journal has the known checksums up to this entry

	quarantine evidence // as last written
	generation int      // incremented when the state is replaced, which invalidates checkpoints in progress
}

// position returns the current end of the journal.
func (k *keeper) position() Mark {
	return Mark{Number: k.number, Last: k.written.last, logged: k.logged, generation: k.generation}
}

// progress is how far the order, and the starts of epochs, have come.
type progress struct {
	epoch orderstate.Epoch
	last  orderstate.OrderNum
}

func newKeeper(c *common) keeper {
	j := c.Journal
	if j == nil || j.Durability() == journal.InMemory {
		return keeper{}
	}
	return keeper{common: c, journal: j, due: make(chan struct{}, 1)}
}

// outlastsPower says whether what was acknowledged is there after a power cut.
func (k *keeper) outlastsPower() bool {
	return k.journal != nil && k.journal.Durability() == journal.Sync
}

// begins: the journal begins with the state that a backup has.
func (k *keeper) begins(b *orderstate.Backup) {
	k.startAt(b.History())
	if k.journal != nil {
		b.Durable(0, b.Last())
		k.checksummed = k.Machine.Checksums.Last()
	}
}

// startAt notes that the journal already holds all of h.
func (k *keeper) startAt(h *orderstate.History) {
	k.written.last, k.durable.last, k.cutAt, k.logged = h.Last(), h.Last(), h.CutAt(), h.Logged()
}

// lacks says whether a history has more than was written, and may be.
func (k *keeper) lacks(h *orderstate.History) bool {
	return k.journal != nil && !k.closed && h != nil && (h.Last() > k.written.last || k.begun(h))
}

// begun says whether an epoch has started since.
func (k *keeper) begun(h *orderstate.History) bool {
	starts := h.Starts()
	return len(starts) > 0 && starts[len(starts)-1].Epoch > k.written.epoch
}

// keeps looks at what is held. For the start of an epoch the gate waits, here and at the others.
// What nobody else is to hold would die with this process.
func (k *keeper) keeps(h *orderstate.History, alone bool) {
	switch {
	case !k.lacks(h):
		if k.hasChecksums() {
			signal(k.due)
		}
	case k.waits || alone || k.begun(h) || h.Logged() > k.held+lazyAckBytes:
		k.wants(h)
	default:
		signal(k.due)
	}
}

// wants is called when somebody waits for what is held.
func (k *keeper) wants(h *orderstate.History) {
	if k.waits = k.lacks(h); k.waits && k.since == 0 {
		k.writes(h)
	}
}

// writes writes what has come since it was called last, or as much of it as a record may have.
func (k *keeper) writes(h *orderstate.History) {
	record := new(pb.Kept)
	if k.begun(h) {
		if errors.As(context.Cause(k.ctx), new(*orderstate.DivergedError)) {
			// The new epoch supersedes entries of this journal. With its start recorded, they
			// could no longer be recovered.
			k.closed = true
			return
		}
		starts := h.Starts()
		for starts[0].Epoch <= k.written.epoch {
			starts = starts[1:]
		}
		record.Starts, record.Mark = wire.StartsToProto(starts), k.mark()
		k.written.epoch = starts[len(starts)-1].Epoch
	}
	grown := h.Above(k.written.last)
	k.written.last = h.Last()
	if fits := fitting(h, grown); fits < len(grown) {
		grown = grown[:fits]
		k.written.last = grown[fits-1].OrderNum
	}
	k.waits, k.held = k.lacks(h), h.Logged()
	var err error
	if record.Order, err = k.runsOf(h, grown); err != nil {
		k.end(err)
		return
	}
	k.dropSuperseded(h)
	record.Checksums = k.nextChecksums(&k.checksummed, k.written.last)
	parts := encodeKept(record, h, grown)
	for _, part := range parts {
		k.logged += len(part)
	}
	k.since = max(k.Clock(), 1)
	k.number = k.journal.Append(parts...)
	k.journal.Sync()
}

// fitting is how many entries fit in a record with their messages: one at least.
func fitting(h *orderstate.History, entries []orderstate.Ordered) int {
	bytes := 0
	for i, o := range entries {
		msg, _ := h.Has(o.Message())
		if bytes += msg.Size; bytes > mostInRecord && i > 0 {
			return i
		}
	}
	return len(entries)
}

// encodeKept encodes a record with the messages of entries, in parts, so that a large message isn't
// copied.
func encodeKept(record *pb.Kept, h *orderstate.History, entries []orderstate.Ordered) [][]byte {
	size := proto.Size(record)
	for _, o := range entries {
		if msg, ok := h.Has(o.Message()); ok {
			size += max(0, min(msg.Size-entryOverhead, inPlace)) + keptOverhead
		}
	}
	options := proto.MarshalOptions{}
	b, _ := options.MarshalAppend(make([]byte, 0, size), record) // it has no text that could be malformed
	var parts [][]byte
	var p pb.LoggedMessage
	for _, o := range entries {
		msg, ok := h.Has(o.Message())
		if !ok || !o.Kind.HasMessage() {
			continue
		}
		wraps(&p, msg)
		body := p.Message
		p.Message = nil
		size := proto.Size(&p) + protowire.SizeTag(messageBytes) + protowire.SizeBytes(len(body))
		b = protowire.AppendTag(b, keptMessages, protowire.BytesType)
		b = protowire.AppendVarint(b, uint64(size))
		b, _ = options.MarshalAppend(b, &p) // a method's name has come as a string of protobuf, or of HTTP/2
		b = protowire.AppendTag(b, messageBytes, protowire.BytesType)
		b = protowire.AppendVarint(b, uint64(len(body)))
		if len(body) <= inPlace {
			b = append(b, body...)
			continue
		}
		parts, b = append(parts, b, body), nil
	}
	return append(parts, b)
}

const (
	mostInRecord               = 1 << 20  // bytes of messages; one may have more
	keptMessages, messageBytes = 4, 5     // fields of pb.Kept and pb.LoggedMessage
	inPlace                    = 16 << 10 // bytes of a message that are copied
	keptOverhead               = 64       // what a message takes there besides, about
)

// has says whether what a reply at Stable depends on is in the journal, if it must be.
func (k *keeper) has(last orderstate.OrderNum) bool {
	return k.journal == nil || k.durable.last >= last
}

// settles takes the number up to which records are durable. It says how far that was before, and
// whether it is further now.
func (k *keeper) settles(upTo uint64) (before progress, any bool) {
	if before = k.durable; k.since == 0 || upTo < k.number {
		return before, false
	}
	k.since, k.durable = 0, k.written
	return before, true
}

// isSlow says whether the disk takes longer than it should.
func (k *keeper) isSlow() bool { return k.since != 0 && k.Clock()-k.since > Heartbeat }

// hangs says whether the disk has taken nothing for too long.
func (k *keeper) hangs() bool { return k.since != 0 && k.Clock()-k.since > executeSilence }

// SetDurable takes the number up to which the journal's records are durable.
func (m *Member) SetDurable(upTo uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	before, any := m.keeper.settles(upTo)
	if !any || m.ctx.Err() != nil {
		return
	}
	what, now := orderstate.Moved{}, m.keeper.durable
	if l := m.leading(); l != nil {
		what = l.primary.Durable(now.epoch, now.last)
	} else if f := m.role.logs(); f != nil {
		f.backup.Durable(now.epoch, now.last)
		if now.epoch > before.epoch {
			m.upstream.isDue()
		}
		f.holds(before.last, now.last)
	}
	m.after(moved{Moved: what})
}

// JournalDue tells when there is something for the journal that nobody waits for. It may be written a
// little later, with what comes meanwhile.
func (m *Member) JournalDue() <-chan struct{} { return m.keeper.due }

// FlushJournal writes it.
func (m *Member) FlushJournal() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ctx.Err() == nil {
		m.keeper.wants(m.role.history())
		m.keeper.writeChecksums()
	}
}

// errDiskHangs is why a replica leaves whose disk takes nothing.
var errDiskHangs = errors.New("replica: the journal's disk has taken nothing for too long")

// CheckDiskStall ends this life if the disk has taken nothing for so long that the others are better off
// without it (R6).
func (m *Member) CheckDiskStall() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if l := m.leading(); m.keeper.hangs() && (l == nil || !l.Roster.isLast()) {
		m.end(errDiskHangs)
	}
}

// Mark is how far the journal has come: a cut as of the turn Last, or a later one, replaces the
// records up to Number.
type Mark struct {
	Number uint64
	Last   orderstate.OrderNum
	logged int // bytes since the cut before

	generation int // of the state; see keeper
}

// CutDue says whether the journal has enough behind its cut for another one.
func (m *Member) CutDue() (Mark, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k, least := &m.keeper, 1
	if m.leading() != nil { // a Snapshot holds up calls there
		least = 2
	}
	due := k.logged >= least*m.Memory.Bound()/4 || k.written.last >= k.cutAt+orderstate.OrderNum(least*cutTurns)
	return k.position(), due && m.role.stable() > k.cutAt
}

// JournalHas says whether the journal has the entry of a turn behind its cut, with all that came then.
func (m *Member) JournalHas(k orderstate.OrderNum) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.keeper.journal != nil && m.keeper.cutAt < k && k <= m.keeper.written.last
}

// JournalSnapshot gives the state after the turn least, or a later one, for a cut. A passive backup has
// none but those that it takes from others. While a streaming call is open whose handler can't be
// entered again, it gives none, unless the log is at its bound: then the primary breaks such calls
// (S15).
func (m *Member) JournalSnapshot(ctx context.Context, least orderstate.OrderNum) (*executor.Snapshot, error) {
	m.mu.Lock()
	k := &m.keeper
	epoch, full := m.role.epoch(), k.logged >= m.Memory.Bound()/4*3 || k.written.last >= k.cutAt+4*cutTurns
	idles := m.following() != nil && m.standby.idles()
	m.mu.Unlock()
	if idles || m.Quarantine.evidence().state != nil {
		return nil, nil
	}
	if !full {
		if err := m.Machine.Take(ctx); err != nil {
			return nil, err
		}
		method, _ := m.Machine.Stays()
		m.Machine.End()
		if method != "" {
			return nil, nil
		}
	}
	return m.Snapshot(ctx, &pb.SnapshotRequest{Epoch: uint64(epoch), ExecutedAtLeast: uint64(least)},
		func(string) error { return nil })
}

// IsStable says whether the order is known to be stable up to a turn: only then may a cut as of
// that be used (D1).
func (m *Member) IsStable(k orderstate.OrderNum) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.role.stable() >= k
}

// NeedsCheckpoint says whether the journal begins with an earlier cut than one that replaces all up to a
// mark.
func (m *Member) NeedsCheckpoint(at Mark) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return at.Last >= m.keeper.cutAt && at.generation == m.keeper.generation
}

// RecordCheckpoint notes that the journal begins with a cut that replaces all up to a mark.
func (m *Member) RecordCheckpoint(at Mark) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.keeper.cutAt = at.Last
	m.keeper.logged -= at.logged
}
