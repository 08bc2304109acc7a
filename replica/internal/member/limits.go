package member

import "time"

// The times of the protocol that a member keeps, as docs/concepts.md lists them.
const (
	LeaseDuration        = time.Second            // A (R10)
	leaseMargin          = LeaseDuration / 10     // A's tolerance
	HeartbeatInterval    = 100 * time.Millisecond // how often replicas say that they live
	HeartbeatTimeout     = 500 * time.Millisecond // without a heartbeat: suspect
	joinHeartbeatTimeout = 10 * HeartbeatTimeout  // a joiner's patience
	ReconnectTimeout     = 50 * time.Millisecond  // a backup whose stream broke has this long to come back
	FetchDelay           = 20 * time.Millisecond  // ordered and not held for this long, nor on its way: fetch it
	maxFetchDelay        = 10 * FetchDelay        // on its way or not
	relayTimeout         = 15 * time.Second       // who calls seldom sends a frame to all every 10 s (R17)
	idleStableDelay      = 5 * time.Second        // who calls seldom, and stops, hears then what is stable (R17)
	// how often at most a stream's word that calls have ended takes effect at once; it does lazily
	completedInterval   = 20 * time.Millisecond
	reconcileTimeout    = 3 * time.Second  // R12.2
	sessionTimeout      = 30 * time.Second // a session without a stream for this long expires
	orphanStreamTimeout = 3 * time.Second  // a session without a stream for so long loses its streaming calls (S10)
	streamDrainTimeout  = 10 * time.Second // a joiner waits so long for streaming calls that can't be entered again
	maxTickAge          = 8 * time.Second  // what streaming calls say wait for a younger tick of their source (S11)
	sessionGrace        = 10 * time.Second // but none expires so soon after a takeover
	sessionPollInterval = time.Second      // how often a stream looks whether its session is known by now
	TransferTimeout     = 10 * time.Second // a transfer of which nothing comes for so long has failed
	// while the log is nearly full, a member has so long to acknowledge what is ordered
	fullLogAckTimeout = time.Second
	// who executes nothing for so long, while another replica has got further, leaves
	stallTimeout       = 5 * time.Second
	RecoveryTimeout    = 10 * time.Second // an heir lets others come back, before it goes on without them (D6)
	checkpointInterval = 10 * time.Second // a passive backup takes a newer state at least so often (R16)
	checkpointReplay   = time.Second      // and sooner if the primary's turns since have taken so long
)

// The times of the pre-vote.
const (
	// WitnessTimeout is the minimum wait of a backup that has no witnesses. By then a live primary
	// has evicted it, or a better connected backup has been elected.
	WitnessTimeout = 3 * HeartbeatTimeout
	maxWitnessAge  = 2 * HeartbeatTimeout // a client's reply counts for this long after the probe was sent
	// withdrawInterval is how long pre-votes fail before a backup withdraws its registration. By
	// then the registration of a dead primary has normally expired.
	withdrawInterval = 2 * WitnessTimeout
)

// What a member bounds, besides its memory (Config.Memory).
const (
	pendingSourceOrderMax = 64      // FIG. 7, R4, below Direct
	maxUnackedFrames      = 1 << 10 // a source hears of its frames at least this often (frames), too
	maxUnackedEntries     = 64      // a backup acknowledges at least this often (entries)
	maxUnackedBytes       = 1 << 20 // and all that it holds, while its log has messages of more bytes
	maxLog                = 1 << 18 // entries of the log
	// turns that a journal may have behind its cut, before it begins with another one; twice as
	// many at the primary
	journalCheckpointTurns = 1 << 16
	// messages of one session that nobody has ordered, and replies that its source hasn't declared
	// to have, each
	maxOutstanding = 1 << 13
	maxSessions    = 10_000   // of a group; and streams that wait for theirs, at a replica
	maxStreams     = 10_000   // streaming calls of a group
	maxOpenings    = 256      // under way at once
	MaxQueueBytes  = 64 << 20 // bytes queued for a follower, or a quarter of the memory; then it is cut (R6)
	FetchBatch     = 1024     // messages that are asked for at once
	// what a passive backup logs behind its state, before it takes a newer one (R16)
	checkpointTurns = 1 << 14
	checkpointBytes = 64 << 20
)
