package etcdapi

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

const pruningName = "pruning"

// pruning deletes the rows that a compaction has made unreadable.
var pruning = understudy.NewTimer(pruningName)

// pruneBatch is the number of versions after which prune lets other calls run.
const pruneBatch = 256

func (kvService) Compact(ctx context.Context, req *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	newest := newestRevision(ctx)
	if req.Revision > newest {
		return nil, rpctypes.ErrGRPCFutureRev
	}
	if req.Revision <= loadRevision(ctx, compactedRow) {
		return nil, rpctypes.ErrGRPCCompacted
	}

	revisions.Put(ctx, compactedRow, wrapperspb.Int64(req.Revision))
	pruning.Set(ctx, "", understudy.Now(ctx))
	return &pb.CompactionResponse{Header: headerAt(newest)}, nil
}

// prune visits one batch of revisions, and sets its timer again if more remain.
func prune(ctx context.Context, _ understudy.Path) error {
	compacted := loadRevision(ctx, compactedRow)
	pruned := loadRevision(ctx, prunedRow)

	for visited := 0; pruned < compacted && visited < pruneBatch; {
		pruned++
		for _, version := range versions.Scan(ctx, understudy.Key(pruned)) {
			deleteOlderVersions(ctx, version)
			visited++
		}

		// A watch may still start at the compacted revision, and must then see its deletions.
		forgetDeletions(ctx, pruned-1)
	}

	revisions.Put(ctx, prunedRow, wrapperspb.Int64(pruned))
	if pruned < compacted {
		pruning.Set(ctx, "", understudy.Now(ctx))
	}
	return nil
}

func deleteOlderVersions(ctx context.Context, version *mvccpb.KeyValue) {
	older := understudy.After(version.ModRevision)
	for name := range versionsByKey.ScanKeys(ctx, "", understudy.Equal(version.Key), older) {
		versions.Delete(ctx, name)
	}
}

// forgetDeletions removes the deletions of a revision, whose older versions must be gone.
func forgetDeletions(ctx context.Context, revision int64) {
	for name, version := range versions.Scan(ctx, understudy.Key(revision)) {
		if !isDeletion(version) {
			continue
		}
		versions.Delete(ctx, name)

		// If the key was created again, its head belongs to the newer version.
		head, _ := heads.Get(ctx, headName(version.Key))
		if head.ModRevision == revision {
			heads.Delete(ctx, headName(version.Key))
		}
	}
}
