package budget

// This file names the fractions of the memory limit. Those of a user's share are in package
// admission. Each replica applies them by itself, so a release may change them.

// LogLimit returns how many bytes the log may use now. The log leaves three eighths of the limit to
// the calls in progress, and yields to what clients and a transfer hold.
func (b *Budget) LogLimit() int {
	return max(b.minPart(), b.limit/8*5-b.ClientBytes()-b.Transfer.Bytes())
}

// CallerLimit returns how many bytes callers may hold now.
func (b *Budget) CallerLimit() int {
	return max(b.minPart(), min(b.MaxCallerLimit(), b.limit-b.Log.Bytes()-b.Transfer.Bytes()))
}

// minPart returns what the log and the callers each may always use. A call needs both, so the group
// would stop if one could take all of the memory.
func (b *Budget) minPart() int { return b.limit / 8 }

// MaxCallerLimit returns the CallerLimit while the log is short: all but the log's minimum.
func (b *Budget) MaxCallerLimit() int { return 7 * b.minPart() }

// ReplyLimit returns the capacity for stored replies. They outlast a crashed client, so they must
// leave room for calls.
func (b *Budget) ReplyLimit() int { return b.limit / 8 * 5 }

// DecodedRequestLimit returns how many bytes decoding may add to one request. A larger one would
// hardly ever fit a share, so its caller gets an error that asks for no retry.
func (b *Budget) DecodedRequestLimit() int { return b.limit / 2 }

// UnattributedLimit returns how many bytes arriving RPCs, unordered requests and the log may each
// hold before they are charged to users. So little harms no user, and calls avoid the bookkeeping.
func (b *Budget) UnattributedLimit() int { return b.limit / 64 }

// ReclaimStep returns by how many bytes streams may grow above MaxCallerLimit before the next
// reclaim. Several steps fit below the limit, and a burst does not reclaim for each message.
func (b *Budget) ReclaimStep() int { return max(b.limit/32, 1) }

// LargeMessageSize returns the size above which the copies of a stream's messages can exceed its
// user's share, although its client reads them and the user holds nothing else.
func (b *Budget) LargeMessageSize() int { return b.limit / 8 }

// RetryBufferLimit returns how many bytes of requests one client may have in flight. A backup holds
// their copies until they are ordered, so they must fit a user's backlog there.
func (b *Budget) RetryBufferLimit() int { return b.limit / 8 }

// BackupQueueLimit returns how many bytes may be queued for one backup. Two backups that have
// stopped receiving leave half of the memory.
func (b *Budget) BackupQueueLimit() int { return b.limit / 4 }

// maxSpoolMemory caps the memory of a spool. Beyond it, a file adds little to a transfer's time.
const maxSpoolMemory = 16 << 20

// CheckpointSpoolLimit returns how many bytes of a received checkpoint stay in memory, so that a
// small state needs no file.
func (b *Budget) CheckpointSpoolLimit() int { return min(b.limit/8, maxSpoolMemory) }

// BacklogSpoolLimit returns how many bytes of a joiner's backlog stay in memory. It is small,
// because the joiner holds a checkpoint at the same time.
func (b *Budget) BacklogSpoolLimit() int { return min(b.limit/16, maxSpoolMemory) }

// JournalLimit returns how many bytes of entries a replica with a small state writes to its journal
// between two checkpoints. They stay below LogLong, so a restart can hold them in its log.
func JournalLimit(memoryLimit int) int { return memoryLimit / 4 }

// EffectLimit returns how many bytes the results of side effects may use in all open turns. It
// leaves log space for the entries that end those turns.
func (b *Budget) EffectLimit() int { return b.LogLimit() / 2 }

// A LogLevel is a part of the log's limit, in sixteenths. As the log fills, a replica takes ever
// more costly steps to keep calls from waiting for space.
type LogLevel int

const (
	// LogShort is where the primary stops throttling for a joiner. It is far below LogGrowing, so
	// that the throttle does not oscillate.
	LogShort LogLevel = 1
	// LogGrowing starts the steps that discard nothing: the primary throttles for a joiner, a
	// passive backup fetches a checkpoint, and a recovery leaves old entries in the journal.
	LogGrowing LogLevel = 4
	// LogLong ends or pauses the work that can be repeated, such as a join or a resynchronisation.
	// The users with most of the log begin to wait.
	LogLong LogLevel = 8
	// LogNearlyFull is where the primary evicts a backup that lags. The remaining space lets calls
	// continue while etcd records the eviction.
	LogNearlyFull LogLevel = 12
)

// Of returns the level's part of a limit, which is in bytes or in entries.
func (l LogLevel) Of(limit int) int {
	return limit/16*int(l) + limit%16*int(l)/16 // does not overflow for an unbounded limit
}
