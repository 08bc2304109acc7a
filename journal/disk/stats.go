package disk

import (
	"time"

	"github.com/understudy-rpc/understudy/journal"
)

// Stats implements journal.StatsReporter. It lists the directory, and omits what it cannot read.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Stats() journal.Stats {
	usage, _ := j.dir.fs.GetDiskUsage(j.dir.path)
	return journal.Stats{
		Bytes: j.dir.size(), FreeBytes: int64(usage.AvailBytes),
		Syncs: j.log.syncs.Load(), SyncTime: time.Duration(j.log.syncTime.Load()),
	}
}

// size returns the total bytes of the files in d and its subdirectories. It skips what it cannot
// read.
func (d directory) size() (bytes int64) {
	names, _ := d.fs.List(d.path)
	for _, name := range names {
		switch info, err := d.fs.Stat(d.join(name)); {
		case err != nil: // a compaction may have removed the file
		case info.IsDir():
			bytes += directory{d.fs, d.join(name)}.size()
		default:
			bytes += info.Size()
		}
	}
	return bytes
}
