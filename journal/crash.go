package journal

// MaxCrashRecord is the maximum size of a crash record, in bytes.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
const MaxCrashRecord = 120

// CrashRecorder is an optional interface of a [Journal]. A replica uses it to record which entry it
// is executing, so that after a restart it can name an entry that keeps killing the process.
// Without it crash loops are not detected. Its methods may be called concurrently.
//
// The record is only a diagnostic, so failures are not reported.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type CrashRecorder interface {
	// SetCrashRecord replaces the record by at most [MaxCrashRecord] bytes. Once it returns, the
	// record survives a process crash. It need not survive a power loss, and should not wait for
	// the disk: a replay may call it twice for each entry.
	SetCrashRecord(record []byte)
	// CrashRecord returns the record. It is empty if there is none or it is corrupt.
	CrashRecord() []byte
}
