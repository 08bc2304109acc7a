package member

import "time"

// Intervals that do not depend on the failure timeout. Package timeouts has the others.
const (
	PollInterval    = 100 * time.Millisecond // between checks of a condition that has no signal
	RetryInterval   = 50 * time.Millisecond  // pause before a failed operation is retried
	timerSlack      = time.Millisecond       // makes a timer for a deadline fire after it
	slowWriteDelay  = 5 * time.Millisecond   // calls then stop waiting for a journal write, if they may
	FetchDelay      = 20 * time.Millisecond  // wait for a missing request before fetching it
	maxFetchDelay   = 10 * FetchDelay        // the same wait if the request is in transit
	relayTimeout    = 15 * time.Second       // exceeds the 10 s between a relayed client's direct sends
	idleStableDelay = 5 * time.Second        // an idle relayed client then receives the stable point
	// completedInterval limits how often a client's reports of finished calls free small replies.
	completedInterval   = 20 * time.Millisecond
	streamDrainTimeout  = 10 * time.Second // non-resumable streams that block a join this long are aborted
	maxTickAge          = 8 * time.Second  // stream outputs need a tick newer than this
	sessionPollInterval = time.Second      // how often a stream rechecks for its session
	checkpointInterval  = 10 * time.Second // maximum age of a passive backup's checkpoint
	checkpointReplay    = time.Second      // maximum estimated replay time of a passive backup
)

// Size limits, in addition to Config.Memory.
const (
	pendingSourceOrderMax = 64      // unsent order entries that trigger a send at Reflected (FIG. 7)
	maxUnackedFrames      = 1 << 10 // client frames that trigger an acknowledgement
	maxUnackedEntries     = 512     // entries that trigger a backup's acknowledgement
	maxUnackedBytes       = 1 << 20 // with a larger log, a backup acknowledges every entry immediately
	maxLog                = 1 << 18 // entries of the log
	// maxOutstanding limits both a session's unordered requests and its unacknowledged replies.
	maxOutstanding     = 1 << 13
	maxReportedClients = 1 << 20  // clamps a count that a peer reports
	maxOpenings        = 256      // sessions being opened concurrently
	MaxQueueBytes      = 64 << 20 // send queue of one backup, capped at a quarter of the memory limit
	FetchBatch         = 1024     // requests per fetch
	// A passive backup fetches a new checkpoint when its log reaches either of these sizes.
	checkpointTurns = 1 << 14
	checkpointBytes = 64 << 20
)
