package understudytest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/replay"
)

// A Step is a log entry that [ReplayFile] has executed. It stays valid after the loop continues.
//
// Most calls have one step. A call has a further one for the result of each side effect, nested
// call or primary-only handler, and its last step has the reply and the writes. A streaming call
// has a step for each message from its client.
type Step struct {
	// Entry is the number of the entry, as understudyctl log prints it.
	Entry uint64
	// Call is the entry that started the call. It equals Entry in the call's first step.
	Call uint64
	// Time is when the primary ordered the entry, in UTC.
	Time time.Time
	// Method is "/package.Service/Method", "understudy.timer.NAME", "understudy.ttl" or "migration
	// NAME". It is empty for the library's other entries, such as the opening of a session.
	Method string
	// Keys are the keys of the call. They are nil if it locks the whole state.
	Keys []understudy.Path
	// Principal is the caller, or empty if it is anonymous.
	Principal string

	// Request is the request or the client's stream message, with its generated type. It is nil if
	// there is none, or if the service cannot decode it.
	Request proto.Message
	// Reply is the response of a unary call that has succeeded in this step, and otherwise nil.
	Reply proto.Message
	// Err is the status of a unary call or a timer that has failed in this step.
	Err error
	// Writes are the rows that the step has committed. Timers and outbox calls are rows too, in
	// tables whose names start with "understudy.". For a state that the service manages itself,
	// inspect the instance that the register function has created.
	Writes []Write

	// Difference describes how the output differs from the original, or is empty. The log has only
	// a checksum of the original; replay the original release to see its values.
	Difference string
	// Unverified reports that the file lacks that checksum, so that a difference may be unnoticed.
	// This happens to the last entries of a primary that has failed.
	Unverified bool

	rows context.Context
}

// A Write is the change of one row.
type Write struct {
	Table string
	Key   understudy.Path
	// Before is nil if the row is new, and After is nil if it was deleted.
	Before, After proto.Message
}

func newStep(rows context.Context, s replay.Step) Step {
	step := Step{
		Entry: s.Entry, Call: s.Call, Time: s.Time, Method: s.Method, Principal: s.Principal,
		Request: s.Request, Reply: s.Reply, Err: s.Err, Difference: s.Difference, Unverified: s.Unverified,
		rows: rows,
	}
	for _, key := range s.Keys {
		step.Keys = append(step.Keys, understudy.Path(key))
	}
	for _, w := range s.Writes {
		write := Write{Table: w.Table, Key: understudy.Path(w.Key), Before: w.Before, After: w.After}
		step.Writes = append(step.Writes, write)
	}
	return step
}

// Context returns a context for reading all tables as they were after the step, for example to
// check an invariant. See replica.Replica.ReadContext for its rules.
func (s Step) Context() context.Context { return s.rows }

// String describes the step in several lines. The format may change.
func (s Step) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "entry %d at %s", s.Entry, s.Time.Format(time.RFC3339Nano))
	if s.Method != "" {
		fmt.Fprintf(&b, ": %s", s.Method)
	}
	if s.Principal != "" {
		fmt.Fprintf(&b, " by %q", s.Principal)
	}
	if s.Call != s.Entry {
		fmt.Fprintf(&b, " (continues entry %d)", s.Call)
	}
	if s.Unverified {
		b.WriteString(" (unverified)")
	}

	if s.Request != nil {
		fmt.Fprintf(&b, "\n  request %s", formatMessage(s.Request))
	}
	for _, w := range s.Writes {
		fmt.Fprintf(&b, "\n  write   %v", w)
	}
	if s.Reply != nil {
		fmt.Fprintf(&b, "\n  reply   %s", formatMessage(s.Reply))
	}
	if s.Err != nil {
		fmt.Fprintf(&b, "\n  error   %v", s.Err)
	}
	if s.Difference != "" {
		fmt.Fprintf(&b, "\n  differs %s", s.Difference)
	}
	return b.String()
}

// String describes the change in one line. The format may change.
func (w Write) String() string {
	return fmt.Sprintf("%s[%q]: %s -> %s", w.Table, w.Key, formatMessage(w.Before), formatMessage(w.After))
}

// formatMessage returns m as JSON. It removes the spaces that protojson varies between builds, so
// that a user can compare the output of two releases.
func formatMessage(m proto.Message) string {
	if m == nil {
		return "none"
	}

	var compact bytes.Buffer
	encoded, err := protojson.Marshal(m)
	if err == nil {
		err = json.Compact(&compact, encoded)
	}
	if err != nil { // for example, m has an Any of an unknown type
		return fmt.Sprintf("{%v}", m)
	}
	return compact.String()
}
