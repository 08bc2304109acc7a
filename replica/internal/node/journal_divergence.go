package node

import (
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// errJournalAhead prevents a joiner from appending the group's log to a different history.
var errJournalAhead = errors.New("replica: the journal has entries that the group does not have")

// divergence is the result of comparing a journal with the history of the group.
type divergence struct {
	last    orderstate.OrderNum // the journal's last entry
	entries uint64              // how many entries the group is known not to have
	stable  bool                // some of those were stable, so that an ordinary failover cannot have dropped them
	unknown error               // why the comparison was inconclusive, or nil
}

// compareJournal compares a journal with the history of the primary that sent start.
func compareJournal(log *wal.Log, start *pb.EpochStart) (d divergence) {
	d.unknown = log.Err
	if d.unknown == nil && !log.IsEmpty() {
		d.last = log.Last
		d.entries, d.unknown = orderstate.CountDiverged(log.Starts, log.Last, wire.StartsFromProto(start.GetEarlier()))
		d.stable = log.Stable > log.Last-orderstate.OrderNum(d.entries)
	}
	return d
}

// setAsideIfAhead preserves the journal unless the group is known to have all its entries. It must
// succeed before the journal is overwritten, and must follow checkJoin. d counts the entries that
// the group lacks, and records whether any of them was stable or why the comparison has failed.
func (in *incarnation) setAsideIfAhead(d divergence) error {
	if d.entries == 0 && d.unknown == nil {
		return nil
	}

	var location string
	var failure error // ends only this attempt to join: the journal itself is intact
	if err := journalIO(in.ctx, func() error {
		location, failure = in.n.config.Journal.SetAside(d.entries)
		return nil
	}); err != nil {
		return err
	}

	switch {
	case failure != nil:
		return fmt.Errorf("replica: cannot set aside a journal that is ahead of the group: %w; "+
			"free disk space, or stop the replica and move its directory", failure)
	case d.unknown != nil:
		in.log.Warn("journal cannot be compared with the group and was set aside",
			"location", location, "last", d.last, "err", d.unknown)
	case !d.stable:
		in.log.Warn("journal ends with entries that may have been in flight at a failover, and was set aside",
			"location", location, "entries", d.entries, "last", d.last)
	default:
		in.log.Error("journal is ahead of the group and was set aside",
			"location", location, "entries", d.entries, "last", d.last,
			"remedy", "an operator or disk.Async has permitted the loss; "+
				"to undo it, pass the copy to understudyctl snapshot restore")
	}
	return nil
}
