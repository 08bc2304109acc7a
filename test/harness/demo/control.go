package demo

import (
	"encoding/json"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
)

// child is a replica or client process, controlled through its stdin and stdout.
type child = process.Child[command, event]

// command is a request to a child process, which replies with one event.
type command struct {
	Do         string      `json:"do"`
	FaultTimes []time.Time `json:"fault_times,omitempty"` // argument of doGaps
}

func (c command) String() string { return c.Do }

// Values of command.Do.
const (
	doStatus   = "status"   // replica: return the status
	doDump     = "dump"     // replica: return the service state
	doStart    = "start"    // client: start the load
	doStats    = "stats"    // client: return the call counts so far
	doStop     = "stop"     // client: stop the load and return the tally
	doGaps     = "gaps"     // client: return the slowest call for each of FaultTimes
	doHandover = "handover" // primary: hand over to a backup
)

// event is a child's reply to a command, or an unsolicited notification. At most one field is set.
type event struct {
	Status   *Status         `json:"status,omitempty"`
	Failover *failover       `json:"failover,omitempty"`
	Dump     json.RawMessage `json:"dump,omitempty"`
	Stats    *stats          `json:"stats,omitempty"`
	Tally    *Tally          `json:"tally,omitempty"`
	Gaps     []timedCall     `json:"gaps,omitempty"`
}

// Status is the part of a replica's status that the demo uses.
type Status struct {
	Role       replica.Role `json:"role"`
	Primary    string       `json:"primary"`
	Epoch      uint64       `json:"epoch"`
	InSync     []string     `json:"in_sync"`
	Executed   uint64       `json:"executed"`
	Stable     uint64       `json:"stable"`
	Compared   uint64       `json:"compared"`   // executions compared with the primary's
	Mismatches uint64       `json:"mismatches"` // comparisons that failed
	Migrating  bool         `json:"migrating"`  // whether a declared migration is not done

	NotReadyReason string `json:"not_ready_reason,omitempty"`
}

// failover is a new primary's report of its takeover, with wall-clock times.
type failover struct {
	From      string    `json:"from"`
	To        string    `json:"to"`
	Epoch     uint64    `json:"epoch"`
	Suspected time.Time `json:"suspected"` // when the old primary's failure was detected
	Elected   time.Time `json:"elected"`   // when the new primary was elected
	Serving   time.Time `json:"serving"`   // when it started serving
}

// stats holds the client's cumulative call counts at time At.
type stats struct {
	At     time.Time `json:"at"`
	Calls  int       `json:"calls"`
	Failed int       `json:"failed"`
}
