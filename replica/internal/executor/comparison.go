package executor

import (
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Comparison is of what this replica's turns have said with what another's have, which tells it the
// sums of its digests. It isn't safe for concurrent use.
//
// The sums may be apart by what was found before, or by what came before the two were compared: so
// one turn's digest counts, which is what it has added to the sum.
type Comparison struct {
	// Unlocated is a mismatch of the sums whose entry is not known yet, or nil. Locating it needs
	// the other replica's sum at each entry.
	Unlocated *Mismatch

	own     *Digests
	joiner  bool                // the state was another replica's, which may have differed already
	upTo    orderstate.OrderNum // the turns up to here are compared; 0: none is
	offset  Digest              // the other's sum there less this one's
	pending *peerSums           // waits until its turns are over here
}

// told are another replica's sums: up to the turn last, and up to each that came before.
type peerSums struct {
	last orderstate.OrderNum
	sums []uint64
}

// Difference is a turn that has said something else at another replica.
type Mismatch struct {
	// The turn's place. If it isn't known any more, it is from First to Last.
	First, Last orderstate.OrderNum
	Method      string // empty: it isn't known, or the turn was no method's
	Detail      string // has differed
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

func newMismatch(first, last orderstate.OrderNum, delta Digest) *Mismatch {
	return &Mismatch{First: first, Last: last, Detail: delta.describe(), Significant: delta.significant()}
}

// merge combines d, which may be nil, with a later mismatch. The result describes the first
// significant mismatch, or else the first.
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

// Compare begins to compare with another replica. What has differed before that isn't known any
// more counts for who joins only: it can get the right state at once.
func (d *Digests) Compare(joiner bool) *Comparison { return &Comparison{own: d, joiner: joiner} }

// CompareAfter begins to compare with a replica that has the same sum at entry k.
func (d *Digests) CompareAfter(k orderstate.OrderNum) *Comparison {
	return &Comparison{own: d, upTo: k}
}

// Hears takes what the other replica has told. Until its turns are over here, what comes next is
// left out, unless it says more.
func (c *Comparison) Receive(last orderstate.OrderNum, sums []uint64) error {
	if len(sums) == 0 {
		return nil
	}
	if len(sums) > MaxDigests || uint64(len(sums)) > uint64(last)+1 {
		return fmt.Errorf("replica: %d digests of turns up to %d can't be", len(sums), last)
	}
	if c.pending == nil || len(sums) > 1 {
		c.pending = &peerSums{last, sums}
	}
	return nil
}

// UpTo is the last turn that is compared; 0: none is.
func (c *Comparison) UpTo() orderstate.OrderNum { return c.upTo }

// Finds returns the next turn that has differed; nil if none has that is known yet.
func (c *Comparison) FindMismatch() *Mismatch {
	t := c.pending
	if t == nil || c.own.Last() < t.last {
		return nil
	}
	c.pending = nil
	ours, ok := c.own.sum(t.last)
	if !ok || t.last < c.upTo {
		return nil // this replica has joined later, or knows more already
	}
	offset := decodeDigest(t.sums[len(t.sums)-1]).minus(ours)
	if offset == c.offset {
		c.upTo, c.Unlocated = t.last, nil
		return nil
	}
	if len(t.sums) == 1 {
		c.Unlocated = newMismatch(c.upTo+1, t.last, offset.minus(c.offset))
		return nil
	}
	first, own := c.own.upTo(t.last)
	since := max(c.upTo, first, t.last+1-orderstate.OrderNum(len(t.sums)))
	other := t.sums[len(t.sums)-1-int(t.last-since):]
	own = own[since-first:]
	var found *Mismatch
	if delta := decodeDigest(other[0]).minus(own[0].sum).minus(c.offset); delta != (Digest{}) && (c.upTo > 0 || c.joiner) {
		found = newMismatch(c.upTo+1, since, delta)
	}
	c.upTo, c.offset, c.Unlocated = t.last, offset, nil
	for i := range own[1:] {
		theirs := decodeDigest(other[i+1]).minus(decodeDigest(other[i]))
		if ours := own[i+1].sum.minus(own[i].sum); ours != theirs {
			k := since + orderstate.OrderNum(i) + 1
			d := newMismatch(k, k, ours.minus(theirs))
			if m := own[i+1].method; m != nil {
				d.Method = *m
			}
			found = found.merge(d)
		}
	}
	return found
}

// what names that in which two digests differ.
func (d Digest) describe() string {
	switch {
	case d.rest == 0:
		return "messages"
	case d.messages == 0:
		return "status or metadata"
	default:
		return "messages, and status or metadata"
	}
}
