package etcdapi

import (
	"bytes"
	"context"
	"crypto/sha256"
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

// In this package a key is one of etcd's, and the key of a table's row is called its name.
var (
	// versions holds every change of a key, named by its revision and its position in that
	// revision. A version whose field Version is 0 records a deletion.
	versions      = understudy.NewTable[*mvccpb.KeyValue]("versions")
	versionsByKey = understudy.NewIndex(versions, 0, "key", "-mod_revision")

	// heads holds the head of each key: its newest version, without the value. A range can thus be
	// counted without visiting older versions or decoding values.
	heads        = understudy.NewTable[*mvccpb.KeyValue]("heads")
	headsByKey   = understudy.NewIndex(heads, 0, "key")
	headsByLease = understudy.NewIndex(heads, 0, "lease", "key")

	revisions = understudy.NewTable[*wrapperspb.Int64Value]("revisions")
)

// The rows of the table revisions.
const (
	newestRow    = "newest"    // the revision of the last write
	compactedRow = "compacted" // the oldest revision that clients may read
	prunedRow    = "pruned"    // the last revision that prune has visited
)

func loadRevision(ctx context.Context, row understudy.Path) int64 {
	revision, _ := revisions.Get(ctx, row)
	return revision.Value
}

// newestRevision returns the store's revision. As in etcd, that of an empty store is 1.
func newestRevision(ctx context.Context) int64 {
	return max(1, loadRevision(ctx, newestRow))
}

func headerAt(revision int64) *pb.ResponseHeader {
	return &pb.ResponseHeader{Revision: revision}
}

// headName hashes the key, because a key may be longer than the name of a row.
func headName(key []byte) understudy.Path {
	sum := sha256.Sum256(key)
	return understudy.Key(sum[:])
}

func isDeletion(version *mvccpb.KeyValue) bool {
	return version.Version == 0
}

// lookUp returns the version that key had at a revision, or nil if the key did not exist then.
func lookUp(ctx context.Context, key []byte, revision int64) *mvccpb.KeyValue {
	for _, version := range versionsByKey.Scan(ctx, "", understudy.Equal(key), understudy.After(revision, "")) {
		if !isDeletion(version) {
			return version
		}
		break
	}
	return nil
}

// A keyRange selects the keys from start up to, but not including, end. An empty end selects only
// start, and the end noEnd selects all keys from start.
type keyRange struct {
	start, end []byte
}

const noEnd = "\x00"

func (r keyRange) contains(key []byte) bool {
	switch string(r.end) {
	case "":
		return bytes.Equal(key, r.start)
	case noEnd:
		return bytes.Compare(key, r.start) >= 0
	default:
		return bytes.Compare(key, r.start) >= 0 && bytes.Compare(key, r.end) < 0
	}
}

// scan yields the keys that existed at a revision, in ascending order. A result may lack its value;
// see withValue.
func (r keyRange) scan(ctx context.Context, revision int64) iter.Seq[*mvccpb.KeyValue] {
	return func(yield func(*mvccpb.KeyValue) bool) {
		if len(r.end) == 0 {
			if version := lookUp(ctx, r.start, revision); version != nil {
				yield(version)
			}
			return
		}

		for _, head := range headsByKey.Scan(ctx, "", understudy.After(r.start, "")) {
			if !r.contains(head.Key) {
				return
			}

			version := head
			if head.ModRevision > revision {
				version = lookUp(ctx, head.Key, revision)
			}
			existed := version != nil && !isDeletion(version)
			if existed && !yield(version) {
				return
			}
		}
	}
}

// withValue completes a result of scan.
func withValue(ctx context.Context, version *mvccpb.KeyValue) *mvccpb.KeyValue {
	if len(version.Value) > 0 {
		return version
	}
	return lookUp(ctx, version.Key, version.ModRevision)
}

// A txn gives all changes of one call the same revision. It needs no commit or rollback, because
// the library keeps a handler's writes only if the handler succeeds.
type txn struct {
	base    int64 // the store's revision before the call
	changes int
}

func begin(ctx context.Context) *txn {
	return &txn{base: newestRevision(ctx)}
}

// revision returns the store's revision, including the changes so far.
func (t *txn) revision() int64 {
	if t.changes == 0 {
		return t.base
	}
	return t.base + 1
}

// record stores a new version of a key. It takes ownership of version.
func (t *txn) record(ctx context.Context, version *mvccpb.KeyValue) {
	t.changes++
	revisions.Put(ctx, newestRow, wrapperspb.Int64(t.revision()))

	version.ModRevision = t.revision()
	versions.Put(ctx, understudy.Key(t.revision(), t.changes), version)

	version.Value = nil
	heads.Put(ctx, headName(version.Key), version)
}

func (t *txn) recordDeletion(ctx context.Context, key []byte) {
	t.record(ctx, &mvccpb.KeyValue{Key: key})
}
