package member

import "time"

// The times of the protocol that a member keeps, as docs/concepts.md lists them.
const (
	Authority   = time.Second            // A (R10)
	margin      = Authority / 10         // A's tolerance
	Heartbeat   = 100 * time.Millisecond // how often replicas say that they live
	Silence     = 500 * time.Millisecond // without a heartbeat: suspect
	joinSilence = 10 * Silence           // a joiner's patience
	Reconnect   = 50 * time.Millisecond  // a backup whose stream broke has this long to come back
	FetchAfter  = 20 * time.Millisecond  // ordered and not held for this long, nor on its way: fetch it
	fetchAnyway = 10 * FetchAfter        // on its way or not
	passesFor   = 15 * time.Second       // who calls seldom sends a frame to all every 10 s (R17)
	stableAfter = 5 * time.Second        // who calls seldom, and stops, hears then what is stable (R17)
	// how often at most a stream's word that calls have ended takes effect at once; it does lazily
	endedEvery       = 20 * time.Millisecond
	reconcileTimeout = 3 * time.Second  // R12.2
	sessionTimeout   = 30 * time.Second // a session without a stream for this long expires
	streamsAlone     = 3 * time.Second  // a session without a stream for so long loses its streaming calls (S10)
	streamsJoin      = 10 * time.Second // a joiner waits so long for streaming calls that can't be entered again
	tickLasts        = 8 * time.Second  // what streaming calls say wait for a younger tick of their source (S11)
	sessionGrace     = 10 * time.Second // but none expires so soon after a takeover
	lookAgain        = time.Second      // how often a stream looks whether its session is known by now
	TransferSilence  = 10 * time.Second // a transfer of which nothing comes for so long has failed
	// while the log is nearly full, a member has so long to acknowledge what is ordered
	fullSilence = time.Second
	// who executes nothing for so long, while another replica has got further, leaves
	executeSilence   = 5 * time.Second
	RecoverWait      = 10 * time.Second // an heir lets others come back, before it goes on without them (D6)
	checkpointEvery  = 10 * time.Second // a passive backup takes a newer state at least so often (R16)
	checkpointReplay = time.Second      // and sooner if the primary's turns since have taken so long
)

// The times of the pre-vote.
const (
	// WitnessTimeout is the minimum wait of a backup that has no witnesses. By then a live primary
	// has evicted it, or a better connected backup has been elected.
	WitnessTimeout = 3 * Silence
	maxWitnessAge  = 2 * Silence // a client's reply counts for this long after the probe was sent
	// withdrawInterval is how long pre-votes fail before a backup withdraws its registration. By
	// then the registration of a dead primary has normally expired.
	withdrawInterval = 2 * WitnessTimeout
)

// What a member bounds, besides its memory (Config.Memory).
const (
	pendingSourceOrderMax = 64      // FIG. 7, R4, below Direct
	lazyFrames            = 1 << 10 // a source hears of its frames at least this often (frames), too
	lazyAck               = 64      // a backup acknowledges at least this often (entries)
	lazyAckBytes          = 1 << 20 // and all that it holds, while its log has messages of more bytes
	maxLog                = 1 << 18 // entries of the log
	// turns that a journal may have behind its cut, before it begins with another one; twice as
	// many at the primary
	cutTurns = 1 << 16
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
