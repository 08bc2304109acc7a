package executor

import (
	"cmp"
	"hash/maphash"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// maxTimerErrors is the number of timers in one generation of timerErrors. A text has at most 512
// bytes, so both generations take less than 10 MiB.
const maxTimerErrors = 8000

// timerErrors remembers the last errors of the timers that have failed most recently, for an
// operator. The texts are not replicated, because they may quote a secret, and releases may word
// them differently. The zero value is ready for concurrent use.
type timerErrors struct {
	mu sync.Mutex // guards the fields below

	// When current is full it replaces previous, so the errors of ended timers need no deletion.
	current, previous map[uint64]timerError // by timerHash

	latest map[string]TimerFailure // by table, of which each declared timer has one
}

// A TimerFailure describes one failed attempt of a timer or a task.
type TimerFailure struct {
	At      time.Time
	Key     string
	Text    string // the start of the error, or else the name of its status code
	HasText bool   // Text is not the name of the code
}

type timerError struct {
	attempts uint32 // of the timer after this failure
	text     string
}

var timerSeed = maphash.MakeSeed()

// timerHash identifies t, the timer of a row, and not an earlier one with the same key. Unlike a
// key, it has a fixed size.
func timerHash(row tables.Row, t *pb.Timer) uint64 {
	type identity struct {
		table, key string
		id         uint64
	}
	return maphash.Comparable(timerSeed, identity{row.Table, row.Key, t.GetId()})
}

// record stores err as the cause of the latest failure of t, the timer of a row.
func (e *timerErrors) record(row tables.Row, t *pb.Timer, err error) {
	text := status.Convert(err).Message()
	if text == tables.AttemptFailed { // only the replica that made the attempt has the cause
		text = ""
	}
	last := timerError{attempts: t.GetAttempts(), text: logs.Truncate(logs.ShortenURLs(text))}

	e.mu.Lock()
	defer e.mu.Unlock()
	if e.current == nil || len(e.current) == maxTimerErrors {
		e.previous = e.current
		e.current = map[uint64]timerError{}
	}
	e.current[timerHash(row, t)] = last

	if e.latest == nil {
		e.latest = map[string]TimerFailure{}
	}
	e.latest[row.Table] = TimerFailure{
		At: time.UnixMicro(t.GetSetUs()).UTC(), Key: row.Key, Text: cmp.Or(last.text, status.Code(err).String()),
		HasText: last.text != "",
	}
}

// find returns the text of the latest failure of t, the timer of a row, or "".
func (e *timerErrors) find(row tables.Row, t *pb.Timer) string {
	hash := timerHash(row, t)
	e.mu.Lock()
	defer e.mu.Unlock()
	last, ok := e.current[hash]
	if !ok {
		last = e.previous[hash]
	}

	// This replica may have missed a later attempt, for example while another shard had the timer.
	if last.attempts < t.GetAttempts() {
		return ""
	}
	return last.text
}

// LastTimerError returns the start of the text of the last error of t, the timer of a row. It
// returns "" if this replica has not seen that text, or has forgotten it.
func (m *Machine) LastTimerError(row tables.Row, t *pb.Timer) string {
	return m.timerErrors.find(row, t)
}

// LastFailure returns the latest failure that this replica has seen among the timers of a table,
// or the zero value.
func (m *Machine) LastFailure(table string) TimerFailure {
	m.timerErrors.mu.Lock()
	defer m.timerErrors.mu.Unlock()
	return m.timerErrors.latest[table]
}
