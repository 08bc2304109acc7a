package node

import (
	"fmt"
	"io"
	"iter"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// replayFile implements replay.File. It has no member: a restore would complete the unfinished
// calls, and thereby repeat their side effects.
type replayFile struct {
	*executor.Tracer
	file     *snapshot.File
	seal     *wire.Seal
	protocol uint32 // the newest one that this build knows
}

// openReplayFile implements replay.Hooks.OpenFile.
func (n *Node) openReplayFile(s *grpc.Server, r *io.SectionReader) (replay.File, error) {
	if _, err := n.Server.Check(s); err != nil {
		return nil, err
	}

	file, err := snapshot.Open(r)
	if err != nil {
		return nil, err
	}
	secret := file.Header.GetSecret()
	if len(secret) != secretSize {
		return nil, snapshot.ErrCorrupt
	}

	c, err := checkpoint.Open(file.Checkpoint, file.Checkpoint.Size())
	if err != nil {
		return nil, err
	}
	err = format.CheckProtocol("the checkpoint has protocol", c.Header.GetProtocol(), n.config.Protocol)
	if err != nil {
		return nil, err
	}

	tracer, err := executor.NewTracer(n.app, file.Header, c)
	if err != nil {
		return nil, err
	}
	return &replayFile{Tracer: tracer, file: file, seal: wire.NewSeal(secret), protocol: n.config.Protocol}, nil
}

// Steps implements replay.File.
func (f *replayFile) Steps() iter.Seq2[replay.Step, error] {
	return func(yield func(replay.Step, error) bool) {
		if err := f.execute(func(s replay.Step) bool { return yield(s, nil) }); err != nil {
			yield(replay.Step{}, err)
		}
	}
}

// Continue implements replay.File.
func (f *replayFile) Continue(record *pb.JournalRecord, skipped []string) iter.Seq2[replay.Step, error] {
	return func(yield func(replay.Step, error) bool) {
		var entries []executor.Entry
		err := format.CheckProtocol("the log has protocol", record.GetProtocol(), f.protocol)
		if err == nil {
			entries, err = f.nextEntries(wal.Record{JournalRecord: record})
		}
		if err != nil {
			yield(replay.Step{Entry: uint64(f.Executed()) + 1}, err)
			return
		}

		f.AddSkips(skipped)
		f.AddChecksums(record.GetChecksums())
		for _, e := range entries {
			step, err := f.StepEncoded(e)
			if !yield(step, err) || err != nil {
				return
			}
		}
	}
}

// Save implements replay.File.
func (f *replayFile) Save(w io.Writer) error {
	protocol, err := f.protocolState()
	if err != nil {
		return err
	}
	state, err := f.Snapshot(protocol)
	if err != nil {
		return err
	}
	return snapshot.Write(w, f.file.Header, state.Write, nil)
}

// protocolState returns the epochs and the sessions at the end of the file. The tracer does not
// track them, so this reads the log again, as a recovery would.
func (f *replayFile) protocolState() (executor.ProtocolState, error) {
	h, err := f.History(f.file.CheckpointHeader)
	if err != nil {
		return executor.ProtocolState{}, err
	}
	backup, err := orderstate.RecoverBackup(h, 0, false)
	if err != nil {
		return executor.ProtocolState{}, err
	}

	for record, err := range f.records {
		var entries wal.Entries
		if err == nil {
			entries, err = record.Open(f.seal)
		}
		if err == nil {
			err = backup.Replay(entries.Starts, entries.Order, entries.Messages)
		}
		if err != nil {
			return executor.ProtocolState{}, err
		}
		backup.SkipStable(backup.Last())
	}

	last := h.Last()
	if last != f.Executed() {
		return executor.ProtocolState{}, fmt.Errorf("the state is at entry %d, but the file ends at %d",
			f.Executed(), last)
	}
	return executor.ProtocolState{Executed: last, Stable: last, Synced: last, LastTime: h.LastTime(),
		Starts: h.Starts(), Sessions: h.SessionStates(last)}, nil
}

// execute executes the entries until yield returns false.
func (f *replayFile) execute(yield func(replay.Step) bool) error {
	// The checksum of an entry can be in any later record. A second reader runs ahead to find it,
	// so that the log need not fit in memory.
	ahead, stop := iter.Pull2(f.records)
	defer stop()

	for record, err := range f.records {
		if err != nil {
			return err
		}
		entries, err := f.nextEntries(record)
		if err != nil {
			return err
		}

		for _, e := range entries {
			if err := f.readChecksums(ahead, e.OrderNum); err != nil {
				return err
			}
			step, err := f.Step(e)
			if err != nil {
				return fmt.Errorf("entry %d: %w", e.OrderNum, err)
			}
			if !yield(step) {
				return nil
			}
		}
	}
	return nil
}

// records iterates over the decoded records of the file.
func (f *replayFile) records(yield func(wal.Record, error) bool) {
	for b, err := range f.file.Records {
		var record wal.Record
		if err == nil {
			record, err = wal.Decode(b)
		}
		if err == nil {
			err = format.CheckProtocol("the log has protocol", record.GetProtocol(), f.protocol)
		}
		if !yield(record, err) {
			return
		}
	}
}

// readChecksums adds the checksums of further records, until they reach entry k or the file ends.
func (f *replayFile) readChecksums(next func() (wal.Record, error, bool), k orderstate.OrderNum) error {
	for f.Checksummed() < k {
		record, err, ok := next()
		if err != nil || !ok {
			return err
		}
		f.AddChecksums(record.GetChecksums())
	}
	return nil
}

// nextEntries authenticates a record, and returns those of its entries that are not executed yet.
func (f *replayFile) nextEntries(record wal.Record) ([]executor.Entry, error) {
	opened, err := record.Open(f.seal)
	if err != nil {
		return nil, err
	}
	messages := map[orderstate.MessageID]orderstate.Message{}
	for _, m := range opened.Messages {
		messages[m.MessageID] = m
	}

	var entries []executor.Entry
	next := f.Executed() + 1
	for _, o := range opened.Order {
		if o.OrderNum < next { // a journal's records can overlap its checkpoint and each other
			continue
		}
		if o.OrderNum > next {
			return nil, fmt.Errorf("%w: it lacks entry %d", snapshot.ErrCorrupt, next)
		}

		e := executor.Entry{Ordered: o}
		if o.Kind.HasMessage() {
			message, ok := messages[o.Message()]
			if !ok || message.Digest != o.Digest {
				return nil, fmt.Errorf("%w: it lacks the message of entry %d", snapshot.ErrCorrupt, next)
			}
			e.Logged = message
		}
		entries = append(entries, e)
		next++
	}
	return entries, nil
}
