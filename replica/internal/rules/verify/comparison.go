package verify

import (
	"fmt"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Comparison detects nondeterminism by comparing this replica's output digests with a peer's.
//
// The peer sends running sums, which may already differ because of an earlier mismatch. Only a
// change in their difference indicates a new mismatch.
type Comparison struct {
	// Unlocated is a mismatch of the sums whose entry is not known yet, or nil. Locating it needs
	// the other replica's sum at each entry.
	Unlocated *Mismatch

	otherBuild bool // the peer may encode the same messages differently

	joiner  bool                // the state came from a donor, which may already have differed from the peer
	upTo    orderstate.OrderNum // the last compared entry, or 0
	offset  Digest              // the peer's sum minus the local sum at upTo
	pending *peerSums           // held until this replica has executed the same entries
	newest  peerSums            // the single sum that follows pending, if any
}

// peerSums are a peer's running sums for consecutive entries that end at last.
type peerSums struct {
	last orderstate.OrderNum
	sums []uint64
}

// Mismatch describes an entry whose output differs between two replicas.
type Mismatch struct {
	// First and Last bound the entry's order number. They are equal if it is known exactly.
	First, Last orderstate.OrderNum
	Method      string // empty if unknown, or if the entry ran no method
	Detail      string // the part of the output that differs
	// Significant is set if messages or status codes differ, not only error texts or metadata.
	Significant bool
	// Replayed is set if the verification of a replay found the mismatch.
	Replayed bool
	// OtherMethods lists the methods of further mismatches that the same comparison found.
	OtherMethods []string
}

func (d *Mismatch) String() string {
	if d.Last > d.First {
		return fmt.Sprintf("mismatch between entries %d and %d: %s", d.First, d.Last, d.Detail)
	}
	return fmt.Sprintf("mismatch at entry %d, method %q: %s", d.First, d.Method, d.Detail)
}

// WithRows returns a copy of d that names the rows which differ from the primary's.
func (d Mismatch) WithRows(rows string) *Mismatch {
	if !strings.Contains(d.Detail, rowsDiffer) {
		d.Detail += rowsDiffer + rows
	}
	return &d
}

const rowsDiffer = "; the state differed in "

func newMismatch(first, last orderstate.OrderNum, delta Digest) *Mismatch {
	return &Mismatch{First: first, Last: last, Detail: delta.describe(), Significant: delta.significant()}
}

// merge combines d, which may be nil, with a later mismatch. The result describes the first
// significant mismatch, or else the first. A mismatch is significant if messages or status codes
// differ, not only error texts or metadata. The methods of the other mismatches go to OtherMethods.
func (d *Mismatch) merge(later *Mismatch) *Mismatch {
	switch {
	case d == nil:
		return later
	case later.Significant && !d.Significant:
		d, later = later, d
		d.OtherMethods = later.OtherMethods
	}

	if later.Method != d.Method && !slices.Contains(d.OtherMethods, later.Method) {
		d.OtherMethods = append(d.OtherMethods, later.Method)
	}
	return d
}

// NewComparison starts a comparison with a peer. A mismatch older than the kept sums is reported
// only if this replica is joining, because it can then fetch the correct state at once.
func NewComparison(joiner bool) *Comparison { return &Comparison{joiner: joiner} }

// NewComparisonAfter starts a comparison with a peer that has the same sum at entry k.
func NewComparisonAfter(k orderstate.OrderNum) *Comparison { return &Comparison{upTo: k} }

// Receive stores a peer's running digest sums, which end at entry last, for FindMismatch. Sums that
// still await comparison are replaced only by a list of several sums. A single one waits behind
// them, because an idle peer does not send its last sum again.
func (c *Comparison) Receive(last orderstate.OrderNum, sums []uint64) error {
	if len(sums) == 0 {
		return nil
	}

	// There is at most one sum per entry, and one for the empty log.
	if len(sums) > MaxDigests || uint64(len(sums)) > uint64(last)+1 {
		return fmt.Errorf("replica: invalid digests: %d sums for entries up to %d", len(sums), last)
	}

	if c.pending == nil || len(sums) > 1 {
		c.pending = &peerSums{last, sums}
		c.newest = peerSums{}
	} else {
		c.newest = peerSums{last, sums}
	}
	return nil
}

// UpTo returns the last compared entry, or 0.
func (c *Comparison) UpTo() orderstate.OrderNum { return c.upTo }

// FindMismatch checks that this replica's handlers have produced the same output as a peer's. Each
// replica keeps a running sum of the digests of its entries. The peer normally sends only its
// latest sum, and on request the sum at each recent entry.
//
// It returns nil if there is no new mismatch after c.upTo, the last compared entry. It also does so
// if it cannot tell yet which entry differs, and then sets c.Unlocated.
func (c *Comparison) FindMismatch(local *Sums) *Mismatch {
	// The peer's sums, which end at entry t.last, wait until this replica has executed that entry.
	t := c.pending
	if t == nil || local.Last() < t.last {
		return nil
	}

	// A sum that has arrived during that wait (newest) is compared by the next call.
	c.pending = nil
	if c.newest.sums != nil {
		c.pending = new(c.newest)
		c.newest = peerSums{}
	}

	ours, ok := local.At(t.last)
	if !ok || t.last < c.upTo {
		return nil // the local sum is not kept, or the entry was already compared
	}

	// An earlier mismatch stays in the running sums. There is a new one only if their difference
	// has changed since the last comparison (c.offset).
	offset := c.difference(DecodeDigest(t.sums[len(t.sums)-1]), ours)
	if offset == c.offset {
		c.upTo = t.last
		c.Unlocated = nil
		return nil
	}

	// One sum cannot show which entry differs. The caller must ask the peer for its earlier sums.
	if len(t.sums) == 1 {
		c.Unlocated = newMismatch(c.upTo+1, t.last, c.difference(offset, c.offset))
		return nil
	}

	found := c.locate(t, local)
	c.upTo = t.last
	c.offset = offset
	c.Unlocated = nil
	return found
}

// locate finds the entries whose output differs from a peer's, and returns them as one merged
// mismatch, or nil. t and local hold each replica's running sum of output digests at its recent
// entries. c.upTo is the last entry that was compared before, or 0 in the first comparison, and
// c.offset is the difference of the sums there.
func (c *Comparison) locate(t *peerSums, local *Sums) *Mismatch {
	// Align both lists at since, the oldest entry from c.upTo on for which both replicas have a
	// sum.
	first, own := local.upTo(t.last)
	since := max(c.upTo, first, t.last+1-orderstate.OrderNum(len(t.sums)))
	other := t.sums[len(t.sums)-1-int(t.last-since):]
	own = own[since-first:]

	// A difference that already exists at since can be located only within a range of entries.
	var found *Mismatch
	delta := c.difference(DecodeDigest(other[0]).Minus(own[0].sum), c.offset)

	// Other builds may have executed the entries before the first comparison. Keep only the part of
	// the digest that does not depend on how a build encodes messages.
	if c.upTo == 0 {
		delta = delta.portable()
	}

	// In the first comparison, an older difference is only the baseline for later ones. A joiner
	// does report it: its donor may have diverged, and it can fetch the correct state at once.
	isBaseline := c.upTo == 0 && !c.joiner
	if delta != (Digest{}) && !isBaseline {
		found = newMismatch(c.upTo+1, since, delta)
	}

	// The digest of each later entry is the difference of two consecutive sums.
	for i := range own[1:] {
		theirs := DecodeDigest(other[i+1]).Minus(DecodeDigest(other[i]))
		if delta := c.difference(own[i+1].sum.Minus(own[i].sum), theirs); delta != (Digest{}) {
			k := since + orderstate.OrderNum(i) + 1
			d := newMismatch(k, k, delta)
			if m := own[i+1].method; m != nil {
				d.Method = *m
			}
			found = found.merge(d)
		}
	}
	return found
}

// difference returns a minus b, without the part in which the two replicas may differ. Another
// build may encode equal messages differently, so only the bits that do not depend on the encoding
// count then.
func (c *Comparison) difference(a, b Digest) Digest {
	if c.otherBuild {
		return a.Minus(b).portable()
	}
	return a.Minus(b)
}

// describe names the parts of the output that a difference of two digests involves.
func (d Digest) describe() string {
	// One sum covers all of these, so the digests cannot show which of them differs.
	const messages = "messages (replies, rows, side effects or nested requests)"
	switch {
	case d.Rest == 0:
		return messages
	case d.Messages == 0:
		return "status or metadata"
	default:
		return messages + ", and status or metadata"
	}
}
