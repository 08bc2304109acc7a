package journal

import "time"

// StatsReporter is an optional interface of a [Journal] that provides metrics.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type StatsReporter interface {
	// Stats may be called concurrently with any method, and after Close.
	Stats() Stats
}

// Stats describes a journal's use of its disk.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Stats struct {
	Bytes     int64         // size of all files, including reserved space and copies that were set aside
	FreeBytes int64         // available on the file system
	Syncs     int64         // completed syncs of the log since the journal was opened
	SyncTime  time.Duration // their total duration
}
