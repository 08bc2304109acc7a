package node

import (
	"context"
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
)

// The primary enforces the quota on the state as its own release stores it. It cannot measure the
// additional indexes of another release, so a replica that has some checks them itself.

// measuredState is the size of a checkpoint's tables with this release's indexes.
type measuredState struct {
	bytes  int
	schema *pb.Schema
}

// hasAdditionalIndexes reports whether this release has indexes that the latest primary lacks.
// Before the first welcome, any index may turn out to be additional.
func (in *incarnation) hasAdditionalIndexes() bool {
	return len(in.n.app.Catalog().IndexesExcept(in.welcome.Load().GetIndexes())) > 0
}

// checkIndexes returns an error if a state of the given size in bytes exceeds this replica's quota,
// and an additional index contributes to that. record marks the tables that have rows.
func (in *incarnation) checkIndexes(size int, record *pb.Schema) error {
	limit := in.n.config.stateQuota()
	if limit == 0 || size <= limit {
		return nil
	}

	for _, x := range in.n.app.Catalog().IndexesExcept(in.welcome.Load().GetIndexes()) {
		hasRows := func(t *pb.TableSchema) bool { return t.GetName() == x.Table && t.GetHasRows() }
		if slices.ContainsFunc(record.GetTables(), hasRows) {
			return fmt.Errorf("with the additional %v the state needs %d bytes, but this replica's state quota is "+
				"%d; give the replicas more memory, run the primary's release, or delete rows", x, size, limit)
		}
	}
	return nil
}

// checkStagedIndexes calls checkIndexes for a joiner's checkpoint, before its restore could exhaust
// the memory. Only indexes that the primary's release lacks need the check, because the primary's
// quota covers the others.
func (in *incarnation) checkStagedIndexes(ctx context.Context, timer *transfer.StallTimer, s *transfer.Staged) error {
	if !in.hasAdditionalIndexes() {
		return nil
	}

	c, err := s.Checkpoint()
	if err != nil {
		return err
	}
	size, err := in.n.app.MeasureState(timer.Reader(ctx, c.State()))
	if err != nil {
		return err
	}
	return in.checkIndexes(size+int(in.welcome.Load().GetRecordBytes()), c.Header.GetSchema())
}

// checkBackupIndexes calls checkIndexes for the state of an in-sync backup, which may have
// restarted from its journal, or have joined when the state was smaller. The primary's quota covers
// only its own indexes, which it lists in its welcome message. in.held is the size of a checkpoint
// that a cold backup has yet to restore.
func (in *incarnation) checkBackupIndexes() error {
	if in.welcome.Load() == nil || !in.hasAdditionalIndexes() || in.m.ServingPrimary() != nil {
		return nil
	}
	if held := in.held.Load(); held != nil {
		return in.checkIndexes(held.bytes+int(in.welcome.Load().GetRecordBytes()), held.schema)
	}
	return in.checkIndexes(in.machine.State().Bytes, in.machine.Schema())
}

// measureHeld measures the checkpoint that a cold backup holds in place of a state. The size is
// needed only if this release has indexes that the primary lacks, and that its quota therefore does
// not cover.
func (in *incarnation) measureHeld(ctx context.Context, timer *transfer.StallTimer, c *checkpoint.Checkpoint) error {
	if !in.hasAdditionalIndexes() {
		return nil
	}

	size, err := in.n.app.MeasureState(timer.Reader(ctx, c.State()))
	if err != nil {
		return err
	}
	in.held.Store(&measuredState{size, c.Header.GetSchema()})
	return nil
}
