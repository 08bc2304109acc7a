package wire

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"sync"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	macSize = 16
	// digestSize is the length of an entry's truncated message digest. A forgery takes 2⁴⁷ online
	// attempts on average.
	digestSize = 6
	// MaxRun is the maximum length of a run, a batch of consecutive order entries.
	MaxRun = format.MaxRun
	// minEntry is the minimum size of a packed entry: flags, time, digest.
	minEntry = 2 + digestSize
	// maxEntry is the maximum size: flags, sub-kind, session, seqNum, epoch, time, timeout, quota
	// and digest.
	maxEntry = 3 + 4*binary.MaxVarintLen64 + binary.MaxVarintLen32 + digestSize
)

// MaxEntries returns an upper bound on the order entries that Seal.Close fits in the given size.
func MaxEntries(bytes int) int { return (bytes - macSize) / minEntry }

// MinEntries returns how many order entries Seal.Close always fits in the given size.
func MinEntries(bytes int) int { return (bytes - macSize) / maxEntry }

// ErrForged means that order entries were modified in transit or belong to another group.
var ErrForged = errors.New("wire: order entries failed authentication")

// ErrUnknownControl means that a run contains a control entry that this release does not support.
var ErrUnknownControl = fmt.Errorf("wire: a control entry has an unknown kind: %w", format.ErrNewer)

// Seal computes and verifies the MACs of one group. It is safe for concurrent use.
type Seal struct {
	macs sync.Pool
}

// NewSeal returns a Seal keyed with a copy of the group secret.
func NewSeal(secret []byte) *Seal {
	key := append([]byte(nil), secret...)
	return &Seal{macs: sync.Pool{New: func() any { return &mac{h: hmac.New(sha256.New, key)} }}}
}

type mac struct {
	h   hash.Hash
	buf []byte
	sum [sha256.Size]byte
}

// Domain separators prevent a MAC from being reused for another purpose.
const (
	domainRun          = 'r'
	domainMessage      = 'm'
	domainOpening      = 'o'
	domainToken        = 't'
	domainStoreVersion = 's'
)

// Digest returns a MAC that binds a message ID to the method and payload to execute.
func (s *Seal) Digest(id orderstate.MessageID, answeredUpTo orderstate.SeqNum, method string, payload []byte) uint64 {
	m := s.macs.Get().(*mac)
	defer s.macs.Put(m)
	b := append(m.buf[:0], domainMessage)
	b = binary.AppendUvarint(b, uint64(id.Session))
	b = binary.AppendUvarint(b, uint64(id.SeqNum))
	b = binary.AppendUvarint(b, uint64(answeredUpTo))
	b = binary.AppendUvarint(b, uint64(len(method)))
	b = append(b, method...)
	return m.digest(b, payload)
}

// DigestOpening returns the MAC of a client's nonce, for the log entry that opens its session.
func (s *Seal) DigestOpening(n orderstate.Nonce) uint64 {
	m := s.macs.Get().(*mac)
	defer s.macs.Put(m)
	return m.digest(append(m.buf[:0], domainOpening), n[:])
}

// Token returns the nonzero credential that authenticates a session's requests. Only the replicas
// and the session's client know it.
func (s *Seal) Token(session orderstate.Session, n orderstate.Nonce) uint64 {
	m := s.macs.Get().(*mac)
	defer s.macs.Put(m)
	return max(m.digest(binary.AppendUvarint(append(m.buf[:0], domainToken), uint64(session)), n[:]), 1)
}

func (m *mac) digest(b, payload []byte) uint64 {
	m.h.Reset()
	m.h.Write(b)
	m.h.Write(payload)
	m.buf = b
	sum := m.h.Sum(m.sum[:0])
	return binary.BigEndian.Uint64(sum) >> (64 - 8*digestSize)
}

// tag is the MAC over a run's envelope and packed entries.
func (m *mac) tag(e orderstate.Envelope, packed []byte) []byte {
	b := append(m.buf[:0], domainRun)
	b = binary.AppendUvarint(b, uint64(e.Epoch))
	b = binary.AppendUvarint(b, uint64(e.EpochFirst))
	b = binary.AppendUvarint(b, uint64(e.First))
	b = binary.AppendUvarint(b, uint64(e.Count))
	m.h.Reset()
	m.h.Write(b)
	m.h.Write(packed)
	m.buf = b
	return m.h.Sum(m.sum[:0])[:macSize]
}

// Close packs a run of order entries and appends a MAC. It is the inverse of Open.
func (s *Seal) Close(r orderstate.Run) orderstate.Announcement {
	m := s.macs.Get().(*mac)
	defer s.macs.Put(m)
	packed := pack(make([]byte, 0, len(r.Entries)*(minEntry+2)+macSize+16), r)
	return orderstate.Announcement{Envelope: r.Envelope, Sealed: append(packed, m.tag(r.Envelope, packed)...)}
}

// Open verifies and unpacks an announcement. It returns ErrForged if the MAC does not match.
func (s *Seal) Open(a orderstate.Announcement) (orderstate.Run, error) {
	if len(a.Sealed) < macSize {
		return orderstate.Run{}, fmt.Errorf("%w: run %v has %d bytes", ErrForged, a.Envelope, len(a.Sealed))
	}
	packed := a.Sealed[:len(a.Sealed)-macSize]
	tag := a.Sealed[len(a.Sealed)-macSize:]
	m := s.macs.Get().(*mac)
	ok := hmac.Equal(tag, m.tag(a.Envelope, packed))
	s.macs.Put(m)
	if !ok {
		return orderstate.Run{}, ErrForged
	}
	return unpack(a.Envelope, packed)
}

// A packed entry consists of:
//
//	flags     the kind (2 bits), flagKnown, flagNext, flagFirst, flagTimeout, flagQuota and
//	          flagOutcome
//	sub-kind  control entries only: 1 abort, 2 barrier, 3 effect result, 4 resume
//	session   an index into the run's session table if flagKnown, else a session to add to it
//	seqNum    omitted if flagNext: it follows the session's previous one
//	First     omitted if flagFirst: it equals the run's epoch
//	Time      microseconds since the previous entry
//	TimeoutMs only if flagTimeout
//	Quota     1 byte, only if flagQuota
//	Digest    6 bytes
//
// All numbers are varints. The session table is a ring of tableSize slots.
const (
	flagKind    = 3
	kindControl = 3 // a sub-kind from 1 to lastControl follows
	lastControl = byte(orderstate.Resume-orderstate.Abort) + 1
	flagKnown   = 1 << 2
	flagNext    = 1 << 3
	flagFirst   = 1 << 4
	flagTimeout = 1 << 5
	flagQuota   = 1 << 6
	flagOutcome = 1 << 7 // since protocol 4
	tableSize   = format.RunSessions
)

type table struct {
	sessions [tableSize]orderstate.Session
	last     [tableSize]orderstate.SeqNum
	n        int
}

func (t *table) find(s orderstate.Session) (int, bool) {
	for i := range min(t.n, tableSize) {
		if t.sessions[i] == s {
			return i, true
		}
	}
	return 0, false
}

func (t *table) add(s orderstate.Session) int {
	i := t.n % tableSize
	t.n++
	t.sessions[i] = s
	t.last[i] = 0
	return i
}

// pack appends the compact encoding of a run's order entries to b. It is the inverse of unpack.
// Each entry begins with a byte that has its kind, and flags for the fields that are omitted or
// abbreviated because they have their usual value.
func pack(b []byte, r orderstate.Run) []byte {
	var t table    // the run's recent sessions, with the last seqNum of each
	var time int64 // of the previous entry; only the difference is stored
	for _, o := range r.Entries {
		// The kind has two bits. All control entries, such as a stream's abort, share the value
		// kindControl, and a second byte tells them apart.
		flags := min(byte(o.Kind), kindControl)
		i, known := t.find(o.Session)
		if known {
			flags |= flagKnown // an index into t replaces the session's number
		} else {
			i = t.add(o.Session)
		}
		if o.SeqNum == t.last[i]+1 {
			flags |= flagNext
		}
		if o.First == r.Epoch { // the entry was first ordered in this epoch, and not inherited
			flags |= flagFirst
		}
		if o.TimeoutMs != 0 {
			flags |= flagTimeout
		}
		if o.Quota != 0 {
			flags |= flagQuota
		}
		if o.HasOutcome {
			flags |= flagOutcome
		}

		b = append(b, flags)
		if o.Kind.IsControl() {
			b = append(b, byte(o.Kind-orderstate.Abort)+1)
		}
		if known {
			b = binary.AppendUvarint(b, uint64(i))
		} else {
			b = binary.AppendUvarint(b, uint64(o.Session))
		}
		if flags&flagNext == 0 {
			b = binary.AppendUvarint(b, uint64(o.SeqNum))
		}
		if flags&flagFirst == 0 {
			b = binary.AppendUvarint(b, uint64(o.First))
		}
		b = binary.AppendVarint(b, o.Time-time)
		if flags&flagTimeout != 0 {
			b = binary.AppendUvarint(b, uint64(o.TimeoutMs))
		}
		if flags&flagQuota != 0 {
			b = append(b, o.Quota)
		}
		b = append(b, byte(o.Digest>>40), byte(o.Digest>>32), byte(o.Digest>>24), byte(o.Digest>>16), byte(o.Digest>>8),
			byte(o.Digest))

		t.last[i] = o.SeqNum
		time = o.Time
	}
	return b
}

// unpack decodes the order entries that pack has encoded in b. e gives their epoch, first orderNum
// and count. Each entry begins with a byte that has its kind, and flags for the fields that are
// omitted or abbreviated because they have their usual value.
func unpack(e orderstate.Envelope, b []byte) (orderstate.Run, error) {
	// Check the count before it determines the size of an allocation.
	if e.Count < 0 || e.Count > MaxRun || e.Count > len(b)/minEntry {
		return orderstate.Run{}, fmt.Errorf("wire: run %v cannot have %d entries in %d bytes", e, e.Count, len(b))
	}

	r := orderstate.Run{Envelope: e, Entries: make([]orderstate.OrderInfo, e.Count)}
	var t table        // the run's recent sessions, with the last seqNum of each
	var time int64     // of the previous entry; only the difference is stored
	rd := reader{b: b} // past the end, it returns zeros and sets rd.short
	for n := range r.Entries {
		flags := rd.byte()
		o := orderstate.OrderInfo{OrderNum: e.First + orderstate.OrderNum(n), Kind: orderstate.Kind(flags & flagKind),
			First: e.Epoch, HasOutcome: flags&flagOutcome != 0}

		// A control entry, such as a stream's abort, has its exact kind in a second byte. An
		// unknown one comes from a newer release; truncated input is reported below instead.
		if o.Kind == kindControl {
			sub := rd.byte()
			isUnknown := sub == 0 || sub > lastControl
			if isUnknown && !rd.short {
				return orderstate.Run{}, fmt.Errorf("kind %d, entry %d of run %v: %w", sub, n, e, ErrUnknownControl)
			}
			o.Kind = orderstate.Abort + orderstate.Kind(sub) - 1
		}

		// A session that has occurred before is stored as its index in t.
		var i int
		if flags&flagKnown != 0 {
			at := rd.uvarint()
			if at >= uint64(min(t.n, tableSize)) {
				return orderstate.Run{}, fmt.Errorf("wire: run %v refers to session index %d of %d", e, at, t.n)
			}
			i = int(at)
			o.Session = t.sessions[i]
		} else {
			o.Session = orderstate.Session(rd.uvarint())
			i = t.add(o.Session)
		}

		if flags&flagNext != 0 {
			o.SeqNum = t.last[i] + 1
		} else {
			o.SeqNum = orderstate.SeqNum(rd.uvarint())
		}
		if flags&flagFirst == 0 { // the entry was first ordered in an earlier epoch
			o.First = orderstate.Epoch(rd.uvarint())
		}
		o.Time = time + rd.varint()
		if flags&flagTimeout != 0 {
			o.TimeoutMs = uint32(rd.uvarint())
		}
		if flags&flagQuota != 0 {
			o.Quota = rd.byte()
		}
		for range digestSize {
			o.Digest = o.Digest<<8 | uint64(rd.byte())
		}

		if rd.short {
			return orderstate.Run{}, fmt.Errorf("wire: run %v is malformed at entry %d", e, n)
		}
		t.last[i] = o.SeqNum
		time = o.Time
		r.Entries[n] = o
	}

	if len(rd.b) != 0 {
		return orderstate.Run{}, fmt.Errorf("wire: run %v has %d trailing bytes", e, len(rd.b))
	}
	return r, nil
}

// reader reads varints; short is set when the bytes end early, or a varint is too long.
type reader struct {
	b     []byte
	short bool
}

func (r *reader) byte() byte {
	if len(r.b) == 0 {
		r.short = true
		return 0
	}
	c := r.b[0]
	r.b = r.b[1:]
	return c
}

func (r *reader) uvarint() uint64 {
	v, n := binary.Uvarint(r.b)
	if n <= 0 {
		r.short = true
		r.b = nil
		return 0
	}
	r.b = r.b[n:]
	return v
}

func (r *reader) varint() int64 {
	v, n := binary.Varint(r.b)
	if n <= 0 {
		r.short = true
		r.b = nil
		return 0
	}
	r.b = r.b[n:]
	return v
}

// RunToProto converts a to its wire form. If envelope is set, it omits the sealed entries.
func RunToProto(a orderstate.Announcement, envelope bool) *pb.Run {
	r := &pb.Run{Epoch: uint64(a.Epoch), EpochFirst: uint64(a.EpochFirst), First: uint64(a.First),
		Count: uint32(a.Count)}
	if !envelope {
		r.Sealed = a.Sealed
	}
	return r
}

// RunFromProto converts r and checks its bounds. It does not verify the MAC.
func RunFromProto(r *pb.Run) (orderstate.Announcement, error) {
	a := orderstate.Announcement{
		Envelope: orderstate.Envelope{
			Epoch: orderstate.Epoch(r.GetEpoch()), EpochFirst: orderstate.OrderNum(r.GetEpochFirst()),
			First: orderstate.OrderNum(r.GetFirst()), Count: int(r.GetCount()),
		},
		Sealed: r.GetSealed(),
	}
	return a, checkRun(a)
}

// checkRun validates the bounds of a run from the network, but not its seal. Epochs and order
// numbers start at 1, and a run is never empty.
func checkRun(a orderstate.Announcement) error {
	switch {
	case a.Epoch == 0 || a.EpochFirst == 0 || a.First == 0 || a.Count == 0:
		return fmt.Errorf("wire: run %v has a zero field", a.Envelope)
	case a.Count > MaxRun:
		return fmt.Errorf("wire: run %v has more than %d entries", a.Envelope, MaxRun)
	case a.Last() < a.First:
		return fmt.Errorf("wire: run from %d of %d entries overflows", a.First, a.Count)
	}
	return nil
}

// RunsFromProto applies RunFromProto to each run.
func RunsFromProto(rs []*pb.Run) ([]orderstate.Announcement, error) {
	if len(rs) == 0 {
		return nil, nil
	}
	as := make([]orderstate.Announcement, len(rs))
	for i, r := range rs {
		var err error
		if as[i], err = RunFromProto(r); err != nil {
			return nil, err
		}
	}
	return as, nil
}

// Envelopes returns the epoch and orderNum range of each announcement, without its entries.
func Envelopes(as []orderstate.Announcement) []orderstate.Envelope {
	if len(as) == 0 {
		return nil
	}
	es := make([]orderstate.Envelope, len(as))
	for i, a := range as {
		es[i] = a.Envelope
	}
	return es
}
