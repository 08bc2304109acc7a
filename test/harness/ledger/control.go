package ledger

import (
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// Process and Link are the parent's and the child's end of the control pipes. A child sends an
// empty event as soon as it starts.
type (
	Process = process.Child[Command, Event]
	Link    = process.Link[Command, Event]
)

// A Command is a request to a child process, which replies with one Event.
type Command struct {
	Do     string            `json:"do"`
	Count  uint64            `json:"count,omitempty"`
	Load   *Load             `json:"load,omitempty"`
	Routes map[string]string `json:"routes,omitempty"`
	Offset time.Duration     `json:"off,omitempty"`
	Disk   *Disk             `json:"disk,omitempty"`
}

func (c Command) String() string { return c.Do }

// Values of Command.Do.
const (
	DoClock    = "clock"     // offset the wall clock by Offset; needs the steppedclock build tag
	DoHalfOpen = "half-open" // make all outgoing connections to replicas half-open

	// Replica commands:
	DoDump     = "dump"     // return the state
	DoDigest   = "digest"   // return the state without its entries
	DoDisk     = "disk"     // inject the faults in Disk; needs the disturbed build tag
	DoExecuted = "executed" // wait until Count turns have executed, and return the status
	// Client commands:
	DoLoad     = "load"     // start callers
	DoAccepted = "accepted" // wait until Count calls have succeeded in total
	DoDrain    = "drain"    // stop the callers and wait for calls in flight
	DoRoute    = "route"    // redirect dials according to Routes; an empty target fails the dial
	DoStats    = "stats"
)

// Disk describes faults that affect every write to a replica's disk. The zero value is healthy.
type Disk struct {
	Delay time.Duration `json:"delay,omitempty"` // added latency
	Hangs bool          `json:"hangs,omitempty"` // writes block until the fault is cleared
	Fails bool          `json:"fails,omitempty"` // writes return an I/O error
}

// Load describes a client's workload.
type Load struct {
	Callers  int           `json:"callers"`
	Pause    time.Duration `json:"pause"`    // between the calls of one caller
	Deadline time.Duration `json:"deadline"` // per call
	Padding  int           `json:"padding"`  // extra bytes per request
	PadEvery int           `json:"every"`    // if set, only one call in this many has the padding
	Reads    bool          `json:"reads"`    // the callers call Length instead of Append
	Calls    int           `json:"calls"`    // per caller; 0 means until DoDrain
	Chats    int           `json:"chats"`    // number of chat streams, which run until DoDrain
	Transfer int           `json:"transfer"` // if set, one call in this many is followed by Client.Transfer
	Timer    time.Duration `json:"timer"`    // if set, each call schedules an entry of TimerClient after this delay
}

// Payload returns the padding argument for Client.Append.
func (l Load) Payload() string {
	if l.Timer > 0 {
		return timerPrefix + l.Timer.String()
	}
	return strings.Repeat("x", l.Padding)
}

// An Event is a reply to a Command, or a notification.
type Event struct {
	Addr     string            `json:"addr,omitempty"`     // a replica's listening address
	Status   *replica.Status   `json:"status,omitempty"`   // a replica's new status
	Failover *replica.Failover `json:"failover,omitempty"` // a replica has taken over
	Heap     uint64            `json:"heap,omitempty"`     // live heap bytes, in the reply to DoExecuted
	Dump     *Dump             `json:"dump,omitempty"`
	Call     *Call             `json:"call,omitempty"` // a call completed, or a sent chat line was echoed
	Read     *Call             `json:"read,omitempty"` // a call of Length completed; Position is its result
	Received *Received         `json:"received,omitempty"`
	Calls    uint64            `json:"calls,omitempty"` // number of calls that a client has started
	Stats    *transport.Stats  `json:"stats,omitempty"`
}

// A Call records a completed call. Times come from process.Now and are comparable across processes.
type Call struct {
	Call     uint64        `json:"n"`
	Start    time.Duration `json:"s"`
	End      time.Duration `json:"e"`
	Position uint64        `json:"p,omitempty"`
	Code     codes.Code    `json:"c,omitempty"`
	Text     string        `json:"t,omitempty"`
	IsChat   bool          `json:"d,omitempty"` // a chat line rather than a unary call
}

// Received records the delivery of a chat line to one member.
type Received struct {
	Member uint64        `json:"m"` // 1-based index of the client's chat stream
	At     time.Duration `json:"t"`
	Line   Line          `json:"l"`
}
