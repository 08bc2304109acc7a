package member

import "time"

// Protocol timeouts. See docs/reference/limits-and-timeouts.md.
const (
	LeaseDuration        = time.Second        // how long a primary may reply after starting to read etcd
	leaseMargin          = LeaseDuration / 10 // allowance for clock drift
	HeartbeatInterval    = 100 * time.Millisecond
	HeartbeatTimeout     = 500 * time.Millisecond // a peer is suspected after this long without a message
	joinHeartbeatTimeout = 10 * HeartbeatTimeout  // applies between a joiner and the primary
	ReconnectTimeout     = 50 * time.Millisecond  // time for a backup to reopen a broken stream
	FetchDelay           = 20 * time.Millisecond  // wait for a missing request before fetching it
	maxFetchDelay        = 10 * FetchDelay        // the same wait if the request is in transit
	relayTimeout         = 15 * time.Second       // exceeds the 10 s between a low-rate client's direct sends
	idleStableDelay      = 5 * time.Second        // an idle low-rate client then receives the stable point
	// completedInterval limits how often a client's reports of finished calls free logged replies.
	completedInterval   = 20 * time.Millisecond
	reconcileTimeout    = 3 * time.Second  // a takeover's wait for a connected client
	sessionTimeout      = 30 * time.Second // a session without a stream for this long expires
	orphanStreamTimeout = 3 * time.Second  // streaming calls of a disconnected client are then aborted
	streamDrainTimeout  = 10 * time.Second // non-resumable streams that block a join this long are aborted
	maxTickAge          = 8 * time.Second  // stream outputs need a client heartbeat newer than this
	sessionGrace        = 10 * time.Second // minimum time to reconnect after a takeover
	sessionPollInterval = time.Second      // how often a stream rechecks for its session
	TransferTimeout     = 10 * time.Second // a state transfer fails after this long without progress
	// fullLogAckTimeout is how long a backup may delay acknowledgements when the log is nearly
	// full.
	fullLogAckTimeout = time.Second
	// stallTimeout is how long a replica may execute nothing while another replica is ahead.
	stallTimeout       = 5 * time.Second
	RecoveryTimeout    = 10 * time.Second // a recovering replica's wait for its peers to restart
	checkpointInterval = 10 * time.Second // maximum age of a passive backup's checkpoint
	checkpointReplay   = time.Second      // maximum estimated replay time of a passive backup
)

// Pre-vote timeouts.
const (
	// WitnessTimeout is a backup's minimum wait to campaign if no client confirms the primary's
	// failure. By then a live primary has evicted it, or a better connected backup has won.
	WitnessTimeout = 3 * HeartbeatTimeout
	maxWitnessAge  = 2 * HeartbeatTimeout // a client's reply counts for this long after the probe was sent
	// withdrawInterval is how long pre-votes fail before a backup withdraws its registration. By
	// then the registration of a dead primary has normally expired.
	withdrawInterval = 2 * WitnessTimeout
)

// Size limits, in addition to Config.Memory.
const (
	pendingSourceOrderMax = 64      // unsent order entries that trigger a send at Reflected (FIG. 7)
	maxUnackedFrames      = 1 << 10 // client frames that trigger an acknowledgement
	maxUnackedEntries     = 64      // entries that trigger a backup's acknowledgement
	maxUnackedBytes       = 1 << 20 // with a larger log, a backup acknowledges every entry immediately
	maxLog                = 1 << 18 // entries of the log
	// journalCheckpointTurns entries trigger a checkpoint; twice as many at the primary.
	journalCheckpointTurns = 1 << 16
	// maxOutstanding limits both a session's unordered requests and its unacknowledged replies.
	maxOutstanding = 1 << 13
	maxSessions    = 10_000   // per group; also limits the streams that wait for a session
	maxStreams     = 10_000   // streaming calls of a group
	maxOpenings    = 256      // sessions being opened concurrently
	MaxQueueBytes  = 64 << 20 // send queue of one backup, capped at a quarter of the memory limit
	FetchBatch     = 1024     // requests per fetch
	// A passive backup fetches a new checkpoint when its log reaches either of these sizes.
	checkpointTurns = 1 << 14
	checkpointBytes = 64 << 20
)
