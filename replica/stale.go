package replica

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/cut"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// errJournalAhead prevents a joiner from appending the group's log to a different history.
var errJournalAhead = errors.New("replica: the journal has entries that the group does not have")

// divergence is the result of comparing a journal with the history of the group.
type divergence struct {
	last    orderstate.OrderNum // the journal's last entry
	entries uint64              // how many entries the group is known not to have
	unknown error               // why the comparison was inconclusive, or nil
}

// compareJournal compares the journal with the history of the primary that sent start.
func (in journaling) compareJournal(p *patience, start *pb.EpochStart) (divergence, error) {
	if !in.r.hasJournal() {
		return divergence{}, nil
	}
	past, err := in.past()
	if err != nil || past.IsEmpty() {
		return divergence{}, err
	}
	own, last, unreadable := readEpochs(p, past)
	d := divergence{last: last, unknown: unreadable}
	if unreadable == nil {
		d.entries, d.unknown = orderstate.CountDiverged(own, last, wire.StartsFromProto(start.GetEarlier()))
	}
	return d, nil
}

// readEpochs returns the starts of the epochs that ordered a journal's entries, and the order
// number of the last entry.
func readEpochs(p *patience, past journal.Past) (starts []orderstate.Start, last orderstate.OrderNum, err error) {
	if past.Cut != nil {
		file, err := past.Cut()
		if err != nil {
			return nil, 0, err
		}
		defer file.Close()
		checkpoint, err := cut.Open(movingFile{file, p}, file.Size())
		if err != nil {
			return nil, 0, err
		}
		h := checkpoint.History
		starts, last = wire.StartsFromProto(h.GetStarts()), orderstate.OrderNum(h.GetExecuted())
	}
	for b, err := range past.Records {
		var record pb.Kept
		if err == nil {
			err = proto.Unmarshal(b, &record)
		}
		if err != nil {
			return nil, 0, err
		}
		p.moved()
		for _, run := range record.GetOrder() {
			s := orderstate.Start{
				Epoch: orderstate.Epoch(run.GetEpoch()), First: orderstate.OrderNum(run.GetEpochFirst()),
			}
			if len(starts) == 0 || starts[len(starts)-1] != s {
				starts = append(starts, s)
			}
			last = max(last, orderstate.OrderNum(run.GetFirst()+uint64(run.GetCount())-1))
		}
	}
	return starts, last, nil
}

// setAsideIfAhead preserves the journal unless the group is known to have all its entries. It must
// succeed before the journal is overwritten.
func (in journaling) setAsideIfAhead(d divergence) error {
	if d.entries == 0 && d.unknown == nil {
		return nil
	}
	var location string
	var failure error // ends only this attempt to join: the journal itself is intact
	if err := in.onDisk(func() error {
		location, failure = in.r.config.journal.SetAside(d.entries)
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
	default:
		in.log.Error("journal is ahead of the group and was set aside",
			"location", location, "entries", d.entries, "last", d.last,
			"remedy", "if writes are missing, restore them with replica.RecoverFrom; otherwise delete the copy")
	}
	return nil
}
