package main

import (
	"encoding/json"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// rowTimes has the time in a row of the library's own tables, whose value has it in microseconds.
// The fields are text in the format of RFC 3339, because a time.Time fails to encode after 9999.
type rowTimes struct {
	DueAt     string `json:"dueAt,omitempty"`     // when a timer fires
	DeadSince string `json:"deadSince,omitempty"` // instead, if the timer is a dead letter
	PostedAt  string `json:"postedAt,omitempty"`  // when a handler made a one-way call
}

// timesOf returns the times in the row of a timer or of a one-way call, in readable form. It
// returns the zero value for a row of any other table.
func timesOf(table string, value []byte) (times rowTimes) {
	format := func(us int64) string { return time.UnixMicro(us).UTC().Format(time.RFC3339Nano) }
	// An outbox holds the one-way calls that await delivery. A call without a time shows none.
	if tables.IsOutboxTable(table) {
		if call := new(pb.OneWayCall); proto.Unmarshal(value, call) == nil && call.GetPostedAt() != 0 {
			times.PostedAt = format(call.GetPostedAt())
		}
	}
	if !tables.IsTimerTable(table) {
		return times
	}

	timer := new(pb.Timer)
	switch {
	case proto.Unmarshal(value, timer) != nil: // the row reports that error
	// A timer that has failed finally is a dead letter. It is never due, so its field DueUs holds
	// the time at which it became one.
	case timer.GetDead():
		times.DeadSince = format(timer.GetDueUs())
	default:
		times.DueAt = format(timer.GetDueUs())
	}
	return times
}

// withTextKeys converts the keys in a timer's JSON from base64 to text. If one is not UTF-8, it
// renames the field to keysBase64 instead.
func withTextKeys(timer json.RawMessage) json.RawMessage {
	var fields map[string]json.RawMessage
	var keys [][]byte
	// The keys are those that the timer's handler locks. JSON omits the field if there are none,
	// which fails the second Unmarshal.
	if json.Unmarshal(timer, &fields) != nil || json.Unmarshal(fields["keys"], &keys) != nil {
		return timer
	}
	var text []string
	for _, key := range keys {
		text = append(text, string(key))
	}
	// The separator keeps the invalid ends of two keys from forming one valid character.
	if utf8.ValidString(strings.Join(text, "/")) {
		fields["keys"], _ = json.Marshal(text)
	} else {
		fields["keysBase64"] = fields["keys"]
		delete(fields, "keys")
	}
	timer, _ = json.Marshal(fields) // the values are valid JSON
	return timer
}

// cutKeys takes a timer's JSON from withTextKeys, and returns it without the field "keys", together
// with those keys. If it has none, cutKeys returns it unchanged.
func cutKeys(timer json.RawMessage) (rest json.RawMessage, keys []string) {
	var fields map[string]json.RawMessage
	if json.Unmarshal(timer, &fields) != nil || json.Unmarshal(fields["keys"], &keys) != nil {
		return timer, nil
	}
	delete(fields, "keys")
	rest, _ = json.Marshal(fields) // the values are valid JSON
	return rest, keys
}
