package verify

import (
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Release is the build that accepted the entries from First on.
type Release struct {
	First   orderstate.OrderNum
	Build   uint64
	Version string
	Library string // the version of Understudy
}

// maxReleases is the number of changes of release that a replica remembers.
const maxReleases = 16

// Replay judges replayed entries. It and the ChecksumLog describe the primaries' execution, never
// this replica's replay, so a faulty release cannot vouch for itself.
type Replay struct {
	Build   uint64 // this replica's
	Library string // likewise

	releases []Release        // ascending by first entry
	epoch    orderstate.Epoch // the newest epoch whose start Supersede has seen
}

// Reset discards the releases. The replica continues from a checkpoint in the given epoch.
func (p *Replay) Reset(epoch orderstate.Epoch) {
	p.releases = nil
	p.epoch = epoch
}

// Releases returns the known releases in log order. The result is valid until the next change.
func (p *Replay) Releases() []Release { return p.releases }

// AddRelease records a release, which replaces those of the same and later entries.
func (p *Replay) AddRelease(r Release) {
	all := p.releases
	for len(all) > 0 && all[len(all)-1].First >= r.First {
		all = all[:len(all)-1]
	}
	if len(all) == 0 || all[len(all)-1].Build != r.Build {
		all = append(all, r)
	}
	p.releases = all[max(0, len(all)-maxReleases):]
}

// OtherRelease returns a release other than this replica's that accepted an entry in (after, upTo].
func (p *Replay) OtherRelease(after, upTo orderstate.OrderNum) (Release, bool) {
	for _, r := range slices.Backward(p.releases) {
		if after < upTo && r.First <= upTo {
			if r.Build != p.Build {
				return r, true
			}
			upTo = max(r.First, 1) - 1 // continue with the entries before this release
		}
	}
	return Release{}, false
}

// Supersede removes the checksums of entries that the new ones among starts have replaced. A backup
// can receive a checksum and lose the primary before it receives the entry.
func (p *Replay) Supersede(starts []orderstate.Start, checksums *ChecksumLog) {
	known := p.epoch
	for _, s := range slices.Backward(starts) {
		if s.Epoch <= known {
			return
		}
		checksums.Truncate(s.First - 1)
		p.epoch = max(p.epoch, s.Epoch)
	}
}

// Compact drops the releases and checksums that concern only entries up to k.
func (p *Replay) Compact(k orderstate.OrderNum, checksums *ChecksumLog) {
	checksums.Compact(k)
	for len(p.releases) > 1 && p.releases[1].First <= k {
		p.releases = p.releases[1:]
	}
}

// Replayed is a replayed entry with the facts that Judge needs.
type Replayed struct {
	Result
	Want        uint64              // the primary's checksum, or NoChecksum
	Executed    orderstate.OrderNum // the last entry that the replica has executed
	FromJournal bool                // the entry was ordered before the replica started
	LiveFollows bool                // the primary that accepted the entry will send its digest
	HasTables   bool                // the checksums cover all writes
}

// Judge compares the checksum of a replayed entry's output (r.Checksum) with the one that the
// primary recorded when it executed the entry (r.Want). A verdict with a mismatch quarantines the
// replica, and the zero verdict accepts the entry. reordered reports a difference that is
// tolerated: the same release has produced the same bytes in another order.
func (p *Replay) Judge(r Replayed) (v Verdict, reordered bool) {
	// r.Unresumed describes a streaming handler that a replica could not resume from a checkpoint,
	// and that may thus have run in only one of the two executions. If it wrote, the states differ.
	// Equal checksums rule that out only if the service uses tables, whose writes they cover.
	if r.Unresumed != "" && r.Defect == "" {
		mayHaveWritten := mayHaveStreamWrites(r.Want) || mayHaveStreamWrites(r.Checksum)
		hasSameWrites := r.HasTables && equivalent(r.Want, r.Checksum)
		if mayHaveWritten && !hasSameWrites {
			d := &Mismatch{First: r.OrderNum, Last: r.OrderNum, Method: r.Method, Significant: true, Replayed: true,
				Detail: "acknowledged writes may be missing, because " + r.Unresumed}
			return Verdict{Mismatch: d, UpTo: r.Executed, Replace: true}, false
		}
		if r.HasTables { // at most the messages differ, of a stream that will be aborted
			return Verdict{}, false
		}
	}

	// What is tolerated depends on whether that primary ran another release than this replica.
	release, other := p.OtherRelease(r.OrderNum-1, r.OrderNum)
	what := "messages, rows or status code"
	switch {
	case r.Defect != "": // the replay could not apply the entry, for example for lack of a migration
		what = r.Defect
	case r.Want == r.Checksum:
		return Verdict{}, false
	case r.Want == NoChecksum:
		// The primary failed before sending the checksum, but may have acknowledged the call.
		// Reporting every such entry would turn most crashes during an upgrade into an outage, so
		// report it only if the call fails here and another release originally ran it. With
		// LiveFollows, that primary is running and will send a digest, which decides instead.
		if !other || !r.Failed || r.LiveFollows {
			return Verdict{}, false
		}
		what = "this release rejects a request that may have succeeded"
	case other && equivalent(r.Want, r.Checksum):
		// Releases may encode the same message differently.
		return Verdict{}, false
	case !other && Reordered(r.Want, r.Checksum):
		// The handler has probably listed a map, whose order varies between executions.
		return Verdict{}, true
	}

	v = r.mismatchVerdict(what, release, other)

	// The handlers may be correct. A graceful stop leaves a checkpoint, and nothing to replay.
	if other && r.FromJournal && release.Library != p.Library {
		v.Mismatch.Detail += "; the entry was logged with another version of Understudy; " +
			"start that build again, stop it gracefully, and then upgrade"
	}
	return v, false
}

// mismatchVerdict returns the verdict on an entry whose replay differs from the primary's execution
// in the way that what describes: the replica must replace its state. other is set if that primary
// ran another release than this replica, namely release.
func (r Replayed) mismatchVerdict(what string, release Release, other bool) Verdict {
	if other {
		what += fmt.Sprintf(" (accepted by version %q, build %x)", release.Version, release.Build)
	}

	// A replay begins with a Restore. One that merges leaves the effects of the entries to replay.
	if mayBeRestore := !r.HasTables && !other && r.Defect == ""; mayBeRestore {
		what += "; with replica.State, check that Restore replaces the whole state"
	}
	if r.Rows != nil && r.Rows.String() != "" {
		what += fmt.Sprint("; the replay wrote ", r.Rows)
	}
	d := &Mismatch{
		First: r.OrderNum, Last: r.OrderNum, Method: r.Method, Detail: what, Significant: true, Replayed: true,
	}

	// Incompatible keeps the replica quarantined even with a new state. That needs a certain
	// difference: from the primary's checksum (Want), or an entry that could not be applied
	// (Defect). It also needs a recent request, because one from the journal may be of a kind that
	// clients no longer send.
	proven := r.Want != NoChecksum || r.Defect != ""
	return Verdict{Mismatch: d, UpTo: r.Executed, Replace: true, Incompatible: other && proven && !r.FromJournal}
}
