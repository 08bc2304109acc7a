package journal

import (
	"context"
	"log/slog"
	"time"
)

// Archiver is an optional interface of a [Journal] that copies the log to other storage. Module
// github.com/understudy-rpc/understudy/journal/archive implements it.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Archiver interface {
	// Archive copies the log until ctx is done. A replica calls it once, in a goroutine for which
	// it never waits, and ends ctx when it stops serving.
	Archive(ctx context.Context, source ArchiveSource)
	// ArchiveStatus does not block. It may be called concurrently with any method, and after Close.
	ArchiveStatus() ArchiveStatus
}

// ArchiveSource describes a replica to its [Archiver].
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type ArchiveSource struct {
	Log      *slog.Logger
	Versions string // the service's version and its compatible versions, separated by commas
	Build    uint64 // a checksum of the executable and the version
	Schema   []byte // the release's declarations, as an encoded understudy.v1.Schema
	// Role returns the replica's current role. It must not be called from a method of the Journal.
	Role func() ArchiveRole
	// VerifyPrimary reports whether the replica was the primary, and had no successor, when it was
	// called. Role cannot tell, because a successor may serve before the lease ends. VerifyPrimary
	// normally takes one round trip to the backups. It returns false if ctx ends, or if neither
	// they nor etcd answer in time (1 s by default). No method of the Journal may call it.
	VerifyPrimary func(ctx context.Context) bool
	// RequestCheckpoint makes the replica attempt a checkpoint soon. It does not block. The replica
	// limits the rate of such attempts, so repeat the request until the journal has the checkpoint.
	RequestCheckpoint func()
}

// ArchiveRole is the part of a replica's status that determines what its [Archiver] uploads.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type ArchiveRole struct {
	Epoch   uint64
	Primary bool     // it has started to serve in Epoch, but may have been deposed since
	Ready   bool     // it is a primary with a valid lease, or a connected in-sync backup
	Skipped []string // the IDs of the executions that this process has skipped at an operator's request
	// Promoted is the epoch of the latest promotion in the replica's state, or 0 if there is none.
	Promoted uint64
}

// ArchiveStatus is the progress of an [Archiver]. Only a primary reports more than the gaps and
// the failed audits.
type ArchiveStatus struct {
	Timeline string // the name of the current timeline, or empty if it is not known yet
	Uploaded uint64 // the last entry in that timeline
	Bases    int    // its checkpoints; without one it cannot be restored
	// Lag is the age of the oldest entry that is not uploaded, or 0 if there is none. Until the
	// timeline has a base, it is at least the time since this primary opened the timeline. A new
	// primary that cannot read the archive counts from its takeover.
	Lag time.Duration
	// Error is empty unless a request fails, the latest audit has failed, or another writer has
	// used the group's archive within the last hour.
	Error string
	// Gaps counts the timelines that this process has started because it could not continue the
	// previous one. LastGap describes the latest of them, or is empty.
	Gaps    uint64
	LastGap string
	// FailedAudits counts the audits in which this process has found that the archive does not lead
	// to its state. LastFailedAudit describes the latest of them, and outlasts the repair.
	FailedAudits    uint64
	LastFailedAudit string
}
